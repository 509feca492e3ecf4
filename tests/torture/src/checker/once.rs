//! S25 and S26: work that has succeeded, or that has begun with `at_most_once`, does not run again
//! while its record is kept.

use std::collections::BTreeMap;
use std::future::Future;
use std::time::Duration;

use tenure_client::once::{NoResult, Once, Origin};
use tenure_client::{Error, Held, Locks};
use tenure_core::time::Tick;
use tenure_sim::internal::{self, SentCommand, ServerReply};

use super::ledger::Ledger;
use super::wire::LockCommand;
use super::{Assumption, CheckedRequest, Checker};

/// The part of `keep` that a record lasts in true time, although the server's clock drifts.
const KEPT_PART: f64 = 0.9;
/// The server rounds its time down to milliseconds.
const ROUNDING: Duration = Duration::from_millis(2);

/// The calls of `once`, by the ID of their request. This ID is also the result of their work.
#[derive(Default)]
pub(super) struct Calls(BTreeMap<u64, Call>);

struct Call {
    key: String,
    keep: Duration,
    at_most_once: bool,
    began: Tick,
    work: Work,
    start: Option<Written>,
    success: Option<Written>,
    /// Another call has changed the record since, or the server's clock was restored.
    is_superseded: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Work {
    NotStarted,
    /// The work runs, or was interrupted.
    Started,
    Failed,
    Succeeded,
}

/// The first time that the server has written a record.
#[derive(Clone, Copy)]
struct Written {
    at: Tick,
    stamp: u64,
    /// The client relies on the record: it has started the work, or has returned [`Origin::Ran`].
    is_relied_on: bool,
}

/// Stops checking a lock when its work ends. The client keeps the lock until it has written the
/// record.
struct Watch<'a> {
    checker: &'a Checker,
    hold: usize,
}

impl CheckedRequest {
    /// Calls `once` with this request, and checks the call. The output of `work` says whether the
    /// work has succeeded. If not, the error is `None`.
    pub(crate) async fn once(
        self,
        locks: &Locks,
        keep: Duration,
        at_most_once: bool,
        work: impl Future<Output = bool>,
    ) -> Result<Once<u64>, Option<Error>> {
        let checker = self.checker.clone();
        let id = self.id;

        // The wait begins only after the first read. If that finds a result, no request is made.
        self.started(true);
        self.may_be_unreported();

        // The checker knows a request by its lease, so it could not follow a second one for a late
        // write.
        let options = tenure_client::internal::without_late_writes(self.options());
        let began = internal::true_time(&checker.world);
        let name = checker
            .lock()
            .ledger
            .add_call(id, keep, at_most_once, began);
        let request = locks.lock(name).options(if at_most_once {
            options.at_most_once()
        } else {
            options
        });

        let mut has_run = false;
        let checked_work = async |held: Held| {
            has_run = true;
            let checker = &checker;
            let hold = self.add_hold(&held);
            let _watch = Watch { checker, hold };
            checker.check_call(|ledger, now| ledger.start_work(id, now));
            let has_succeeded = work.await;
            checker.lock().ledger.call(id).work = if has_succeeded {
                Work::Succeeded
            } else {
                Work::Failed
            };
            has_succeeded.then_some(id).ok_or(None)
        };

        let result = request.once(keep, checked_work).await;
        checker.check_call(|ledger, _| ledger.end_call(id, &result));
        if let (Err(Some(error)), false) = (&result, has_run) {
            self.failed(error);
        }
        result
    }
}

impl Checker {
    fn check_call(&self, check: impl FnOnce(&mut Ledger, Tick) -> Result<(), String>) {
        self.process_tap();
        let now = internal::true_time(&self.world);
        let result = check(&mut self.lock().ledger, now);
        result.unwrap_or_else(|violation| self.report_violation(violation));
    }
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        let mut guard = self.checker.lock();
        let state = &mut *guard;
        let Some(hold) = state.holds.get_mut(self.hold) else {
            return;
        };
        let handles = hold.stop_checking();
        if let Some(request) = state.ledger.requests.get_mut(&hold.request) {
            request.guard_token = None;
        }
        // Dropping a handle can call the observer, which locks the state.
        drop(guard);
        drop(handles);
    }
}

impl Calls {
    /// Returns whether the client may keep the lock after this call, to write a record or to remove
    /// that of the start. Then only the end of the history checks that the lock becomes free.
    pub(super) fn may_still_write(&self, id: u64) -> bool {
        self.0.get(&id).is_some_and(|call| match call.work {
            Work::Succeeded => !call.success.is_some_and(|it| it.is_relied_on),
            Work::NotStarted | Work::Failed => call.at_most_once,
            Work::Started => false,
        })
    }

    /// Records that the server's clock was set forward, so records may expire early.
    pub(super) fn clock_restored(&mut self) {
        for call in self.0.values_mut() {
            call.is_superseded = true;
        }
    }
}

impl Ledger {
    /// Returns the name of the lock.
    fn add_call(&mut self, id: u64, keep: Duration, at_most_once: bool, began: Tick) -> String {
        let request = &self.requests[&id];
        let call = Call {
            key: request.key.clone(),
            keep,
            at_most_once,
            began,
            work: Work::NotStarted,
            start: None,
            success: None,
            is_superseded: false,
        };
        self.calls.0.insert(id, call);
        request.name.clone()
    }

    fn call(&mut self, id: u64) -> &mut Call {
        self.calls.0.get_mut(&id).expect("the call was added")
    }

    fn start_work(&mut self, id: u64, now: Tick) -> Result<(), String> {
        let call = self.call(id);
        call.work = Work::Started;
        match &mut call.start {
            Some(start) => start.is_relied_on = true,
            None if call.at_most_once => {
                return Err(format!("S26 call {id} runs without a record of its start"));
            }
            None => {}
        }
        self.check_no_record(id, now, "runs")
    }

    /// Checks that the server need not have the record of another call, which would forbid call
    /// `id` to run or to write.
    fn check_no_record(&self, id: u64, now: Tick, action: &str) -> Result<(), String> {
        let own = &self.calls.0[&id];
        // This call may have lost its lock without knowing it.
        if self.excused(id, own.began, now) {
            return Ok(());
        }
        for (other, call) in &self.calls.0 {
            let (rule, written) = match (call.success, call.start, call.work) {
                (Some(success), ..) => ("S25", success),
                (_, Some(start), Work::Started | Work::Succeeded) => ("S26", start),
                _ => continue,
            };
            let is_kept = now + ROUNDING < written.at + call.keep.mul_f64(KEPT_PART);
            if *other == id || call.key != own.key || call.is_superseded || !is_kept {
                continue;
            }
            let survives_promotion = written.is_relied_on && self.is_replicated(*other);
            let may_be_lost = self.broken_since(&call.key, self.requests[other].client, written.at)
                || !survives_promotion && self.promoted_since(written.at);
            if !may_be_lost {
                let at = written.at;
                return Err(format!(
                    "{rule} call {id} {action}, although call {other} has written its record at \
                     {at:?}"
                ));
            }
        }
        Ok(())
    }

    fn end_call(
        &mut self,
        id: u64,
        result: &Result<Once<u64>, Option<Error>>,
    ) -> Result<(), String> {
        let calls = &self.calls.0;
        let own = &calls[&id];
        let mut of_this_name = calls.iter().filter(|(_, call)| call.key == own.key);
        let is_right = match result {
            Ok(once) if once.origin == Origin::Stored => {
                own.work == Work::NotStarted
                    && of_this_name.any(|(id, call)| *id == once.value && call.success.is_some())
            }
            Ok(once) => once.value == id && (once.origin != Origin::Ran || own.success.is_some()),
            Err(Some(Error::NoResult(why))) => {
                *why == NoResult::Interrupted && of_this_name.any(|(_, call)| call.start.is_some())
            }
            Err(None) => own.work == Work::Failed,
            Err(Some(_)) => matches!(own.work, Work::NotStarted | Work::Started),
        };
        if let (Ok(once), Some(success)) = (result, &mut self.call(id).success) {
            success.is_relied_on = once.origin == Origin::Ran;
        }
        if !is_right {
            return Err(format!("S25 call {id} has no reason to return {result:?}"));
        }
        Ok(())
    }
}

/// Checks a command that the server has executed or refused.
pub(super) fn executed(ledger: &mut Ledger, command: &SentCommand, reply: &ServerReply, now: Tick) {
    let parsed = LockCommand::parse(&command.words);
    if let LockCommand::ChangeResult { token, record, .. } = parsed
        && parsed.wrote(reply)
        && let Some(id) = ledger.traffic.request_of(token)
        && let Err(violation) = check_change(ledger, id, record, command.stamp, now)
    {
        let violation = format!("{now:?} {violation}: {command}");
        ledger.violations.push(violation);
    }
}

fn check_change(
    ledger: &mut Ledger,
    id: u64,
    record: Option<(&[u8], u64)>,
    stamp: u64,
    now: Tick,
) -> Result<(), String> {
    let Some(key) = ledger.calls.0.get(&id).map(|call| call.key.clone()) else {
        return Err("S25 a request without `once` changes a record".to_owned());
    };
    let result = ledger.check_no_record(id, now, "changes the record");
    for (other, call) in &mut ledger.calls.0 {
        call.is_superseded |= *other != id && call.key == key && call.work != Work::NotStarted;
    }
    let may_be_late = !ledger.assumed.has(Assumption::A7);
    let call = ledger.call(id);
    let written = Written {
        at: now,
        stamp,
        is_relied_on: false,
    };
    let is_right = match record {
        Some((_, ms)) if u128::from(ms) != call.keep.as_micros().div_ceil(1_000) => false,
        Some((record, _)) if record.starts_with(b"tr1:s:") => {
            call.start.get_or_insert(written);
            let is_late = |success: Written| may_be_late && stamp < success.stamp;
            call.at_most_once && call.success.is_none_or(is_late)
        }
        Some((record, _)) => {
            call.success.get_or_insert(written);
            call.work == Work::Succeeded && record.ends_with(format!("\n{id}").as_bytes())
        }
        None => matches!(call.work, Work::NotStarted | Work::Failed),
    };
    if !is_right {
        return Err(format!("S25 the change does not fit the work of call {id}"));
    }
    result
}
