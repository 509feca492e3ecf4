//! Records who held which lock and when, for the report of a failed run.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tenure_client::internal::{fence_of, has_hold_limit, has_wait_limit};
use tenure_client::once::Origin;
use tenure_client::{Event, LockContext, ObservedLock, Observer};

/// Unless `TENURE_SEED` is set, a report shows only this many of the latest events, and all faults.
const MAX_LINES: usize = 500;
/// An excerpt shows this many events before and after each fault, and at the end.
#[cfg(feature = "tokio")]
const CONTEXT: usize = 4;

thread_local! {
    /// The timeline of the simulation that this thread created last.
    pub(crate) static LATEST_TIMELINE: RefCell<Option<Timeline>> = const { RefCell::new(None) };
}

#[derive(Clone)]
pub(crate) struct Timeline(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    seed: u64,
    is_complete: bool,
    /// Whether the code under test runs on a tokio whose random choices do not follow the seed.
    has_unseeded_choices: bool,
    /// The faults that are older than `lines`.
    early_faults: String,
    lines: VecDeque<Line>,
    omitted_lines: u64,
    /// The requests that wait or hold, as their clients see them.
    requests: BTreeMap<RequestId, Request>,
    request_count: u64,
    changed_at: Duration,
    has_ended: bool,
}

struct Line {
    text: String,
    is_fault: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RequestId(u64);

struct Request {
    who: String,
    lock: String,
    /// Whether the wait or the hold ends by itself. A hold does so unless it is renewed.
    will_end: bool,
    is_held: bool,
    since: Duration,
    renewed_at: Duration,
}

impl Timeline {
    pub(crate) fn new(seed: u64) -> Timeline {
        let timeline = Timeline(Arc::default());
        timeline.state().seed = seed;
        timeline.state().is_complete = chosen_seed().is_some();
        // The faults that a failure needs can be anywhere in the run.
        #[cfg(feature = "tokio")]
        if super::trial::is_trial() {
            timeline.state().is_complete = true;
        }
        LATEST_TIMELINE.set(Some(timeline.clone()));
        timeline
    }

    #[cfg(feature = "turmoil")]
    pub(crate) fn seed(&self) -> u64 {
        self.state().seed
    }

    pub(crate) fn has_unseeded_choices(&self) -> bool {
        self.state().has_unseeded_choices
    }

    #[cfg(feature = "tokio")]
    #[allow(unexpected_cfgs)]
    pub(crate) fn note_use_of_tokio(&self) {
        self.state().has_unseeded_choices = !cfg!(tokio_unstable);
    }

    /// Returns the observer for a client. `clock` returns `None` once its process is dead.
    pub(crate) fn observer<C>(self, who: String, clock: C) -> Recorder<C> {
        Recorder {
            timeline: self,
            who,
            clock,
        }
    }

    pub(crate) fn note(&self, now: Duration, who: &str, what: &str) {
        self.add_line(now, who, what, false);
    }

    pub(crate) fn note_fault(&self, now: Duration, who: &str, what: &str) {
        self.add_line(now, who, what, true);
    }

    fn add_line(&self, now: Duration, who: &str, what: &str, is_fault: bool) {
        let text = format!("{:10.3} s  {who} {what}\n", now.as_secs_f64());
        let mut state = self.state();
        state.changed_at = now;
        state.lines.push_back(Line { text, is_fault });
        if state.lines.len() > MAX_LINES && !state.is_complete {
            match state.lines.pop_front() {
                Some(line) if line.is_fault => state.early_faults += &line.text,
                _ => state.omitted_lines += 1,
            }
        }
    }

    pub(crate) fn end_process(&self, now: Duration, who: &str, how: &str) {
        self.state()
            .requests
            .retain(|_, request| request.who != who);
        self.note_fault(now, who, how);
    }

    /// Ignores the clients from now on, so that their destructors do not change the report.
    pub(crate) fn end(&self) {
        self.state().has_ended = true;
    }

    /// Returns whether an awaited lock was still renewed `duration` after the last change, and no
    /// request will end by itself.
    pub(crate) fn is_stuck_for(&self, duration: Duration) -> bool {
        let state = self.state();
        let requests = || state.requests.values();
        let is_awaited = |lock: &str| requests().any(|it| !it.is_held && it.lock == lock);
        requests().any(|it| it.renewed_at > state.changed_at + duration && is_awaited(&it.lock))
            && !requests().any(|it| it.will_end)
    }

    pub(crate) fn report(&self) -> String {
        let state = self.state();
        let mut report = format!("Events of seed {}:\n", state.seed);
        report += &state.early_faults;
        if state.omitted_lines > 0 {
            let count = state.omitted_lines;
            report += &format!("  ({count} earlier events are not shown; TENURE_SEED shows all)\n");
        }
        report.extend(state.lines.iter().map(|line| line.text.as_str()));
        report + &state.open_requests()
    }

    /// Like [`report`](Timeline::report), with only the events near a fault or near the end.
    #[cfg(feature = "tokio")]
    pub(crate) fn excerpt(&self) -> String {
        if chosen_seed().is_some() {
            return self.report();
        }
        let state = self.state();
        let count = state.lines.len();
        let is_shown = |at: usize| {
            let near = at.saturating_sub(CONTEXT)..count.min(at + CONTEXT + 1);
            at + CONTEXT >= count || state.lines.range(near).any(|line| line.is_fault)
        };

        let mut report = String::from("Events near the faults, and at the end:\n");
        for (at, line) in state.lines.iter().enumerate() {
            if is_shown(at) {
                report += &line.text;
            } else if at == 0 || is_shown(at - 1) {
                report += "       ...\n";
            }
        }
        report + &state.open_requests()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Describes who holds and who waits.
    fn open_requests(&self) -> String {
        let mut report = String::new();
        if !self.requests.is_empty() {
            report += "At the end:\n";
        }
        for request in self.requests.values() {
            let Request { who, lock, .. } = request;
            let verb = if request.is_held {
                "holds"
            } else {
                "waits for"
            };
            let since = request.since.as_secs_f64();
            report += &format!("  {who} {verb} `{lock}` (since {since:.3} s)\n");
        }
        report
    }
}

/// Writes the events of one client into the timeline.
pub(crate) struct Recorder<C> {
    timeline: Timeline,
    who: String,
    clock: C,
}

impl<C: Fn() -> Option<Duration>> Recorder<C> {
    fn now(&self) -> Option<Duration> {
        let now = (self.clock)()?;
        if self.timeline.state().has_ended {
            return None;
        }
        Some(now)
    }

    fn record(&self, event: &Event<'_>) -> Option<()> {
        let lock = event.lock()?;

        // The outcome of `once` changes no request, so it only adds a line.
        if let Event::Once { origin, error, .. } = event {
            let what = match origin {
                Some(Origin::Ran) => format!("has run `{lock}`, and stored the result"),
                Some(Origin::Stored) => format!("finds that `{lock}` has already run"),
                Some(_) => format!("has run `{lock}`, but not stored the result"),
                None if error.is_some() => format!("finds that `{lock}` has run without a result"),
                None => format!("has not completed `{lock}`"),
            };
            self.timeline.note(self.now()?, &self.who, &what);
            return Some(());
        }

        let id = lock.context::<RequestId>()?;
        let now = self.now()?;
        let mut state = self.timeline.state();
        let request = state.requests.get_mut(id)?;
        let what = match event {
            Event::Renewed { .. } => {
                request.renewed_at = now;
                request.will_end = has_hold_limit(&lock);
                return None;
            }
            Event::Acquired { .. } => match fence_of(&lock) {
                Some(fence) => format!("acquires `{lock}` with fence {fence}"),
                None => format!("acquires `{lock}`"),
            },
            Event::HeldByOther { .. } => format!("finds `{lock}` taken"),
            Event::Failed { error, .. } => format!("does not get `{lock}`: {error}"),
            Event::Cancelled { .. } => format!("stops waiting for `{lock}`"),
            Event::Lost { lost, .. } => format!("loses `{lock}`: {lost}"),
            Event::Released { .. } => format!("releases `{lock}`"),
            Event::Dropped { .. } => format!("drops `{lock}`"),
            Event::Abandoned { .. } => format!("abandons `{lock}`"),
            _ => return None,
        };

        // A hold ends by itself unless it is renewed. Every other event here ends the request.
        if let Event::Acquired { .. } = event {
            request.is_held = true;
            request.since = now;
            request.will_end = true;
        } else {
            state.requests.remove(id);
        }

        // `note` locks the state again.
        drop(state);
        self.timeline.note(now, &self.who, &what);
        Some(())
    }
}

impl<C: Fn() -> Option<Duration> + Send + Sync> Observer for Recorder<C> {
    fn event(&self, event: &Event<'_>) {
        self.record(event);
    }

    fn request_started(&self, lock: &ObservedLock<'_>) -> Option<LockContext> {
        let request = Request {
            who: self.who.clone(),
            lock: lock.to_string(),
            will_end: has_wait_limit(lock),
            is_held: false,
            since: self.now()?,
            renewed_at: Duration::ZERO,
        };
        let mut state = self.timeline.state();
        state.changed_at = request.since;
        state.request_count += 1;
        let id = RequestId(state.request_count);
        state.requests.insert(id, request);
        Some(Arc::new(id))
    }
}

/// Returns the value of `TENURE_SEED`.
pub(crate) fn chosen_seed() -> Option<String> {
    let seed = std::env::var("TENURE_SEED").ok();
    seed.filter(|seed| !seed.is_empty())
}
