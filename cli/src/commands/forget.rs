//! `tenure forget`: removes the run that the store remembers for `--once` and `--once-per`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;

use serde_json::json;
use tenure::Error;
use tenure::blocking::BlockingLocks;
use tenure::once::LastRun;

use crate::exit::{self, ExitError};
use crate::last_run;
use crate::print::{can_ask, confirm, print, print_json, print_to_stderr};
use crate::store::{SelectedStore, StoreArgs};
use crate::text::escape_unprintable;

/// Forget the run of --once or --once-per, to allow another
#[derive(Debug, clap::Args)]
#[command(before_help = "Example: tenure forget nightly-report")]
#[command(max_term_width = 80)]
#[command(
    after_help = "On a terminal, asks first. Exit status: 0 forgotten, or no run is remembered; \
        75 the lock is held, not confirmed, or changed meanwhile; 69 store unavailable, 77 access \
        denied, 64 usage error."
)]
pub(crate) struct ForgetArgs {
    /// Name of the lock
    name: OsString,

    #[command(flatten)]
    store: StoreArgs,

    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

pub(crate) fn forget(args: &ForgetArgs) -> Result<u8, ExitError> {
    let store = SelectedStore::find_without_creating(&args.store)?;
    let name = args.name.as_bytes();
    let run = forget_run(
        &store.connect()?,
        name,
        store.config().store_kind() == "redis",
    )?;
    if args.json {
        let forgotten = run.as_ref().map(last_run::json);
        print_json(&json!({"name": String::from_utf8_lossy(name), "forgotten": forgotten}))?;
        return Ok(exit::SUCCESS);
    }

    let outcome = match (run, store.note_on_default()) {
        (Some(LastRun { at: None, .. }), _) => "removed its record".to_owned(),
        (Some(run), _) => format!("forgot the run {}", last_run::who_and_when(&run)),
        (None, Some(note)) => format!("no run is remembered\n{note}"),
        (None, None) => "no run is remembered".to_owned(),
    };
    print(&format!("`{}`: {outcome}\n", escape_unprintable(name)))?;
    Ok(exit::SUCCESS)
}

/// Returns the run that was forgotten.
fn forget_run(
    locks: &BlockingLocks,
    name: &[u8],
    may_hide_records: bool,
) -> Result<Option<LastRun>, ExitError> {
    let refused = |why: &str| {
        let text = format!("`{}` was not forgotten: {why}", escape_unprintable(name));
        ExitError::new(exit::REFUSED, "refused", text)
    };
    let held = || refused("its lock is held, so the job may be running; see tenure status");

    let run = locks.last_run(name)?;
    if locks.inspect(name)?.is_some() {
        return Err(held());
    }
    // On a cache, a record can still be there after its time, although it is not shown.
    if run.is_none() && !may_hide_records {
        return Ok(None);
    }
    if let Some(run) = run.as_ref().filter(|_| can_ask()) {
        print_to_stderr(&last_run::details(run));
        if !confirm("\nThe job can then run again. Type `yes` to forget this run: ") {
            return Err(refused("the answer was not `yes`"));
        }
    }

    // Under the lock, no run can begin and lose the record of its start.
    let _lock = match locks.try_acquire(name) {
        Err(Error::Taken { .. }) => return Err(held()),
        lock => lock?,
    };
    if locks
        .last_run(name)?
        .is_some_and(|latest| Some(latest) != run)
    {
        return Err(refused("the job has run again meanwhile"));
    }
    Ok(locks.forget(name)?.then_some(run).flatten())
}
