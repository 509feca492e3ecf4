//! Decides whether a panic or an error of a service fails the simulation.

use std::any::Any;
use std::cell::Cell;
use std::io::{self, Write};
use std::time::Duration;

use super::{Replica, TokioSim, panics};

thread_local! {
    /// Each test warns once, however many seeds it has.
    static HAS_WARNED: Cell<bool> = const { Cell::new(false) };
}

/// What a [`FaultTest`](super::FaultTest) tolerates, and why it has failed.
#[derive(Clone, Debug, Default)]
pub(super) struct Verdict {
    pub(super) expects_errors: bool,
    pub(super) expects_panics: bool,
    first_failure: Option<String>,
}

impl TokioSim {
    /// Attributes the panics since the last call to `who`.
    pub(super) fn collect_panics(&self, who: &str) {
        for panic in panics::take() {
            self.record_failure(who, &format!("panics {panic}"), |it| it.expects_panics);
        }
    }

    /// Panics with a report if something has happened that the test does not expect.
    #[track_caller]
    pub(super) fn enforce_verdict(&self) {
        self.collect_panics("a task");
        let verdict = self.state().verdict.clone();
        if let Some(failure) = verdict.and_then(|it| it.first_failure) {
            self.timeline.end();
            panic!("{failure}\n{}", self.report());
        }
    }

    /// Warns if faults that are scaled to `lease` could hardly have ended a lock.
    pub(super) fn warn_of_harmless_faults(&self, lease: Duration) {
        let shortest = self.state().server.server.shortest_lease_ms;
        match shortest.map(Duration::from_millis) {
            None => warn(
                "no replica has asked the simulated server for a lock",
                "Let the service use the `Locks` or the host that the test passes to it.",
            ),
            Some(shortest) if shortest >= 2 * lease => warn(
                &format!("the faults are too short for the service's lease of {shortest:?}"),
                &format!("Pass that lease to `FaultTest::new`, or let the service use {lease:?}."),
            ),
            Some(_) => {}
        }
    }

    fn record_failure(&self, who: &str, what: &str, is_expected: fn(&Verdict) -> bool) {
        self.timeline.note_fault(self.now(), who, what);
        match &mut self.state().verdict {
            Some(verdict) if is_expected(verdict) => {}
            Some(verdict) => drop(verdict.first_failure.get_or_insert(format!("{who} {what}"))),
            None => warn(
                &format!("{who} {what}"),
                "This alone does not fail the simulation. With `tenure_sim::FaultTest`, it does.",
            ),
        }
    }
}

impl Replica {
    /// Records a panic of a future that was passed to [`run`](Replica::run).
    pub(super) fn record_own_panic(&self) {
        let what = match panics::take().first() {
            Some(panic) => format!("panics {panic}"),
            None => "panics".to_owned(),
        };
        if self.sim.state().verdict.is_some() {
            self.sim
                .record_failure(&self.name, &what, |it| it.expects_panics);
        } else {
            self.log_fault(&what);
            self.sim.state().has_panicked = true;
        }
    }

    /// Records a failure that no test can expect.
    pub(super) fn record_defect(&self, what: &str) {
        self.sim.record_failure(&self.name, what, |_| false);
    }

    pub(super) fn record_error(&self, error: &str) {
        let what = format!("returns an error: {error}");
        self.sim
            .record_failure(&self.name, &what, |it| it.expects_errors);
    }

    /// Warns if `output` is an error. A service of `start` can return any type, so this recognizes
    /// only the usual ones.
    pub(super) fn warn_of_error(&self, output: &dyn Any) {
        fn error_in<E: ToString + 'static>(output: &dyn Any) -> Option<String> {
            let result = output.downcast_ref::<Result<(), E>>()?;
            result.as_ref().err().map(E::to_string)
        }
        let error = error_in::<tenure_client::Error>(output)
            .or_else(|| error_in::<Box<dyn std::error::Error + Send + Sync>>(output))
            .or_else(|| error_in::<io::Error>(output))
            .or_else(|| error_in::<String>(output));
        if let Some(error) = error {
            self.record_error(&error);
        }
    }
}

fn warn(failure: &str, advice: &str) {
    if !HAS_WARNED.replace(true) {
        // The test harness hides what `eprintln!` prints in a test that passes.
        let _ = writeln!(io::stderr(), "warning: {failure}\n  {advice}");
    }
}
