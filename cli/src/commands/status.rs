//! `tenure status`: shows who holds a lock.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;

use serde_json::Value;

use crate::exit::{self, ExitError};
use crate::last_run;
use crate::lock_status::{Availability, LockStatus};
use crate::print::{print, print_json};
use crate::store::{SelectedStore, StoreArgs};

/// Show who holds a lock, when it expires, and who waits for it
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
    let store = SelectedStore::find_without_creating(&args.store)?;
    let locks = store.connect()?;
    let name = args.name.as_bytes();
    let inspection = locks.inspect(name)?;
    let status = LockStatus {
        name,
        inspection: inspection.as_ref(),
    };
    let run = last_run::read(&locks, name).unwrap_or_else(|error| {
        eprintln!("tenure: warning: cannot read the last run: {error}");
        None
    });
    #[cfg(feature = "postgres")]
    let id = tenure::postgres::session_lock_id(store.config(), name);
    #[cfg(not(feature = "postgres"))]
    let id: Option<i64> = None;
    if args.json {
        let mut fields = status.json();
        // A string, because many programs read JSON numbers with only 53 bits.
        fields.extend(id.map(|id| ("id".to_owned(), id.to_string().into())));
        fields.extend(run.map(|run| ("last_run".to_owned(), last_run::json(&run))));
        print_json(&Value::Object(fields))?;
    } else {
        let id = id.map(|id| format!("Id:      {id}\n")).unwrap_or_default();
        let run = run.as_ref().map(last_run::details).unwrap_or_default();
        print(&format!(
            "{}{id}{run}{}",
            status.details(),
            advice(&status, locks.capabilities().force_release)
        ))?;
    }
    Ok(exit::SUCCESS)
}

/// Returns advice for a user who needs this lock, or an empty string if the lock is free.
fn advice(status: &LockStatus<'_>, can_force: bool) -> &'static str {
    match status.state() {
        Availability::Free => "",
        _ if status.is_overdue() => {
            "\nTo take the lock after watching it for one lease, use `tenure run --wait-overdue`.\n"
        }
        Availability::ReleasedEarly => "\nTo wait for the lock, use `tenure run --wait`.\n",
        Availability::Held if !can_force => {
            "\nTo wait for the lock, use `tenure run --wait`. `tenure release --force` shows how to end the session of its holder.\n"
        }
        Availability::Held => {
            "\nTo wait for the lock, use `tenure run --wait`. If its holder is gone, use `tenure release --force`.\n"
        }
    }
}
