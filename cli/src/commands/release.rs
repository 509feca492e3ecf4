//! `tenure release`: releases another process's lock, either with the owner token or by force.

use std::collections::HashSet;
use std::env;
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::time::SystemTime;

use serde_json::{Value, json};
use tenure::blocking::BlockingLocks;
use tenure::once::LastRun;
use tenure::{Error, Inspection, OwnerToken, Removed};
use tenure_client::internal::{InputLimits, decode_text};

use crate::exit::{self, ExitError};
use crate::last_run;
use crate::lock_status::{Availability, LockStatus, released_lock_json};
use crate::print::{can_ask, confirm, print, print_json, print_message, print_to_stderr};
use crate::store::{SelectedStore, StoreArgs};
use crate::text::{escape_unprintable, readable_label};

/// Release a lock that another process holds
#[derive(Debug, clap::Args)]
#[command(before_help = "Example: tenure release nightly-report --force")]
#[command(max_term_width = 80)]
#[command(
    group = clap::ArgGroup::new("how").required(true).args(["token_env", "token_stdin", "force"])
)]
#[command(
    after_help = "The holder is notified, and keeps working until then. The run of --once or \
        --once-per stays: see tenure forget. Exit status: 0 released, or with --force already free; \
        75 not held with this token, not confirmed, or changed meanwhile; 69 store \
        unavailable, 77 access denied, 64 usage error."
)]
pub(crate) struct ReleaseArgs {
    /// Name of the lock
    name: OsString,

    #[command(flatten)]
    store: StoreArgs,

    /// Read the token from a variable such as TENURE_TOKEN
    #[arg(long, value_name = "VAR")]
    token_env: Option<OsString>,

    /// Read the token from standard input
    #[arg(long)]
    token_stdin: bool,

    /// Release without a token; on a terminal, asks first
    #[arg(long)]
    force: bool,

    /// With --force: succeed for a free lock with a remembered run
    #[arg(long, conflicts_with_all = ["token_env", "token_stdin"])]
    keep_run: bool,

    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

/// The result of a release.
enum ReleaseResult {
    /// `tenure release` has released the lock.
    Released(Removed),
    /// Nobody held the lock.
    AlreadyFree,
    /// Nothing has changed, because the token did not match, the user did not confirm the release,
    /// or the lock is no longer as it was shown.
    NotReleased(Availability),
}

/// The maximum number of bytes to read from standard input. Every valid token is shorter.
const TOKEN_LIMITS: InputLimits = InputLimits {
    kib: 1,
    ..InputLimits::FILE
};

pub(crate) fn release(args: &ReleaseArgs) -> Result<u8, ExitError> {
    // Read the token before connecting, so that an invalid token is reported even if the store
    // cannot be reached.
    let token = if args.force {
        None
    } else {
        Some(read_token(args)?)
    };
    let store = SelectedStore::find_without_creating(&args.store)?;
    let locks = store.connect()?;
    let name = args.name.as_bytes();
    let result = match token {
        Some(token) => release_by_token(&locks, name, &token)?,
        None => release_by_force(&locks, name, args.keep_run)?,
    };
    if args.json {
        print_json(&result.json(name))?;
    } else {
        print(&result.text(name, &store))?;
    }
    if matches!(result, ReleaseResult::NotReleased(_)) {
        let inspection = locks.inspect(name)?;
        let inspection = inspection.as_ref();
        print_to_stderr(&LockStatus { name, inspection }.details());
    }
    Ok(match result {
        ReleaseResult::Released(_) => exit::SUCCESS,
        ReleaseResult::AlreadyFree if args.force => exit::SUCCESS,
        ReleaseResult::AlreadyFree | ReleaseResult::NotReleased(_) => exit::REFUSED,
    })
}

fn release_by_token(
    locks: &BlockingLocks,
    name: &[u8],
    token: &OwnerToken,
) -> Result<ReleaseResult, ExitError> {
    let removed = locks.release_by_token(name, token)?;
    Ok(match removed {
        Some(removed) => ReleaseResult::Released(removed),
        None if locks.inspect(name)?.is_none() => ReleaseResult::AlreadyFree,
        None => ReleaseResult::NotReleased(Availability::Held),
    })
}

fn release_by_force(
    locks: &BlockingLocks,
    name: &[u8],
    keeps_run: bool,
) -> Result<ReleaseResult, ExitError> {
    let inspection = locks.inspect(name)?;
    let status = LockStatus {
        name,
        inspection: inspection.as_ref(),
    };
    let read_run = || match (!keeps_run).then(|| last_run::read(locks, name)) {
        // This user could not forget a run either.
        None | Some(Err(Error::Denied(_) | Error::Misconfigured(_))) => Ok(None),
        Some(run) => run,
    };
    if status.state() == Availability::Free {
        return match read_run()? {
            None => Ok(ReleaseResult::AlreadyFree),
            // A script that expects its job to run again would otherwise skip it in silence.
            Some(run) => Err(ExitError::usage(format!(
                "`{}` is free, but {}. With --keep-run, this is no error",
                escape_unprintable(name),
                kept_run(&run)
            ))),
        };
    }

    print_to_stderr(&status.details());
    if can_ask() {
        let question =
            "\nThe holder keeps working until it is notified. Type `yes` to release the lock: ";
        if !confirm(question) {
            return Ok(ReleaseResult::NotReleased(status.state()));
        }

        // The answer applies only to what was shown, and the user may have taken minutes.
        let latest = locks.inspect(name)?;
        if !holders(latest.as_ref()).is_subset(&holders(status.inspection)) {
            print_message("the holder has changed since the question");
            return Ok(ReleaseResult::NotReleased(Availability::Held));
        }
        if latest.is_none() {
            return Ok(ReleaseResult::AlreadyFree);
        }
    }

    let removed = locks.force_release(name)?;
    // The lock is free, whatever is wrong with the record.
    if let Ok(Some(run)) = read_run() {
        print_message(&kept_run(&run));
    }
    Ok(removed.map_or(ReleaseResult::AlreadyFree, ReleaseResult::Released))
}

fn kept_run(run: &LastRun) -> String {
    let run = last_run::who_and_when(run);
    format!("the run {run} is still remembered; only tenure forget removes it")
}

/// What tells one hold from another.
#[derive(PartialEq, Eq, Hash)]
struct Hold<'a> {
    label: Option<&'a str>,
    since: Option<SystemTime>,
    is_released: bool,
}

fn holders(lock: Option<&Inspection>) -> HashSet<Hold<'_>> {
    let Some(lock) = lock else {
        return HashSet::new();
    };
    let hold = |label, since| Hold {
        label,
        since,
        is_released: lock.released_early,
    };
    let mut holders = HashSet::from([hold(lock.label.as_deref(), lock.since)]);
    for (label, since) in lock.others.iter().zip(&lock.others_since) {
        holders.insert(hold(Some(label), *since));
    }
    holders
}

/// Reads the token from an environment variable or from standard input. Error messages do not
/// contain the token.
fn read_token(args: &ReleaseArgs) -> Result<OwnerToken, ExitError> {
    let text = match &args.token_env {
        Some(variable) => env::var(variable).map_err(|_| {
            let variable = escape_unprintable(variable.as_bytes());
            ExitError::usage(format!("the variable {variable} does not contain a token"))
        })?,
        None => {
            let unreadable = |error| {
                ExitError::usage(format!("standard input does not contain a token: {error}"))
            };
            decode_text(&TOKEN_LIMITS.read(|| Ok(io::stdin())).map_err(unreadable)?)
        }
    };
    OwnerToken::new(text.trim()).ok_or_else(|| {
        ExitError::usage(
            "this is not an owner token; `tenure run` passes the token to its command in \
             TENURE_TOKEN",
        )
    })
}

impl ReleaseResult {
    fn text(&self, name: &[u8], store: &SelectedStore) -> String {
        let name = escape_unprintable(name);
        match self {
            ReleaseResult::Released(removed) => {
                let mut removed = removed.clone();
                removed.label = removed
                    .label
                    .map(|label| readable_label(Some(&label)).into());
                format!("`{name}`: {removed}\n")
            }
            ReleaseResult::AlreadyFree => match store.note_on_default() {
                Some(note) => format!("`{name}` is free\n{note}\n"),
                None => format!("`{name}` is free\n"),
            },
            ReleaseResult::NotReleased(_) => format!("`{name}` was not released\n"),
        }
    }

    fn json(&self, name: &[u8]) -> Value {
        let name = String::from_utf8_lossy(name);
        match self {
            ReleaseResult::Released(removed) => {
                json!({"name": name, "freed": true, "removed": released_lock_json(removed)})
            }
            ReleaseResult::AlreadyFree | ReleaseResult::NotReleased(Availability::Free) => {
                json!({"name": name, "freed": false, "state": "free"})
            }
            ReleaseResult::NotReleased(_) => {
                json!({"name": name, "freed": false, "state": "held"})
            }
        }
    }
}
