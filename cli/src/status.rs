//! `tenure status`: shows who holds a lock.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;

use serde_json::Value;

use crate::args::StoreArgs;
use crate::exit::{self, ExitError};
use crate::lock_status::{Availability, LockStatus};
use crate::print::{print, print_json};
use crate::store::SelectedStore;

/// Show who holds a lock, since when, and when it expires
#[derive(Debug, clap::Args)]
#[command(before_help = "Example: tenure status nightly-report")]
#[command(max_term_width = 80)]
#[command(
    after_help = "The state may have changed by the time you read it. Exit status: 0, held or \
        free; 69 store unavailable, 77 access denied, 64 usage error."
)]
pub(crate) struct StatusArgs {
    /// Name of the lock
    name: OsString,

    #[command(flatten)]
    store: StoreArgs,

    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

pub(crate) fn status(args: &StatusArgs) -> Result<u8, ExitError> {
    let locks = SelectedStore::find(&args.store)?.connect()?;
    let name = args.name.as_bytes();
    let inspection = locks.inspect(name)?;
    let status = LockStatus {
        name,
        inspection: inspection.as_ref(),
    };
    if args.json {
        print_json(&Value::Object(status.json()))?;
    } else {
        print(&format!("{}{}", status.details(), advice(&status)))?;
    }
    Ok(exit::SUCCESS)
}

/// Returns advice for a user who needs this lock, or an empty string if the lock is free.
fn advice(status: &LockStatus<'_>) -> &'static str {
    match status.state() {
        Availability::Free => "",
        Availability::ReleasedEarly => "\nTo wait for the lock, use `tenure run --wait`.\n",
        Availability::Held => {
            "\nTo wait for the lock, use `tenure run --wait`. If its holder is gone, use `tenure release --force`.\n"
        }
    }
}
