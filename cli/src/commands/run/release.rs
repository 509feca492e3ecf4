//! Releases the locks of a run, and reports releases that failed.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::mpsc::Sender;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tenure::blocking::BlockingLock;
use tenure::{Cause, Error, Lost, ReleaseError};

use super::args::RunArgs;
use super::cleanup::CleanupResult;
use super::events::EventLog;
use super::inbox::RunEvent;
use super::messages::Messages;
use crate::output::format_duration;
use crate::text::escape_unprintable;

/// Releases all locks at the same time, so that no release waits for the reply to another one.
/// Sends each result as an event.
pub(super) fn release_all(
    lock: BlockingLock,
    extra_locks: Vec<BlockingLock>,
    sender: &Sender<RunEvent>,
) {
    let name = |lock: &BlockingLock| OsStr::from_bytes(lock.name()).to_owned();
    let report = |name, result| drop(sender.send(RunEvent::Released(name, result)));
    // This thread can then read the reply itself.
    if extra_locks.is_empty() {
        return report(name(&lock), lock.release());
    }
    let release = async |lock: BlockingLock| report(name(&lock), lock.into_async().release().await);
    let releases = FuturesUnordered::from_iter(extra_locks.into_iter().chain([lock]).map(release));
    pollster::block_on(releases.collect::<()>());
}

/// Releases the locks at once, even with `--at-least`. Use this if the command was never started.
pub(super) fn release_all_without_min_hold(lock: BlockingLock, extra_locks: Vec<BlockingLock>) {
    lock.release_unused();
    extra_locks
        .into_iter()
        .for_each(BlockingLock::release_unused);
}

/// Returns for how long the store still keeps a lock. A time limit ends the lock only for its
/// holder.
pub(super) fn rest_of_lease(lock: &BlockingLock) -> Duration {
    match lock.check() {
        Err(Error::Lost(lost)) if is_time_limit(&lost) => lock.stop_window(&lost),
        _ => lock.remaining(),
    }
}

/// Corrects the results of slow releases. `is_within_lease` says whether the client has closed
/// before any lease ended.
pub(super) fn account_for_late_replies(
    cleanup: &mut CleanupResult,
    was_held_to_the_end: bool,
    is_within_lease: bool,
) {
    // The client repeats a release, and closes before the lease ends only if it has got a reply.
    let is_confirmed = cleanup.is_finished && is_within_lease;
    cleanup.is_confirmed = is_confirmed;
    cleanup.released.retain(|_, result| match result {
        Ok(released) => {
            released.confirmed |= is_confirmed;
            true
        }
        // A lease that has expired after the end of the command is no loss.
        Err(ReleaseError::Lost(lost)) => {
            !was_held_to_the_end || !matches!(lost.cause, Cause::Expired { .. })
        }
        Err(_) => true,
    });
}

/// Prints a message for each release that failed, and writes one `released` event for all locks.
pub(super) fn report_release_results(
    args: &RunArgs,
    cleanup: &CleanupResult,
    messages: &Messages,
    event_log: &EventLog,
) {
    let mut all_confirmed = true;
    let mut first_failure = None;
    for name in args.sorted_names() {
        let why = match cleanup.released.get(name) {
            Some(Ok(released)) if released.confirmed => continue,
            // The client releases such a lock too, but reports only the loss.
            Some(Err(ReleaseError::Lost(lost))) if is_time_limit(lost) => {
                all_confirmed &= cleanup.is_confirmed;
                continue;
            }
            Some(Err(error)) => error.to_string(),
            Some(Ok(_)) | None => "the store did not confirm the release".to_owned(),
        };
        let name = escape_unprintable(name.as_bytes());
        let lease = format_duration(args.lease);
        let text = if cleanup.is_finished {
            format!("`{name}` may have stayed taken until its lease ended: {why}")
        } else {
            format!("`{name}` was not released and stays taken for up to {lease}: {why}")
        };
        messages.print(&text);
        first_failure.get_or_insert(why);
    }
    event_log.report("released", |object| match first_failure {
        None => object.with("confirmed", all_confirmed),
        Some(why) => object.with("confirmed", false).with("why", &*why),
    });
}

/// Returns whether the lock has ended because of `--time-limit`.
pub(super) fn is_time_limit(lost: &Lost) -> bool {
    matches!(lost.cause, Cause::TimeLimit)
}
