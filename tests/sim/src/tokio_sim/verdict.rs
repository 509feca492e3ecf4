//! Decides whether a panic or an error of a service fails the simulation.

use super::{Replica, TokioSim, panics};

/// What a test tolerates, and why it has failed.
#[derive(Clone, Debug, Default)]
pub(super) struct Verdict {
    pub(super) expects_errors: bool,
    pub(super) expects_panics: bool,
    pub(super) first_failure: Option<String>,
}

impl TokioSim {
    /// From now on, a service of [`Replica::start`] may return an error.
    pub fn expect_errors(&self) {
        self.state().verdict.expects_errors = true;
    }

    /// From now on, a task may panic.
    pub fn expect_panics(&self) {
        // Earlier panics still count.
        self.collect_panics("a task");
        self.state().verdict.expects_panics = true;
    }

    /// Attributes the panics since the last call to `who`.
    pub(super) fn collect_panics(&self, who: &str) {
        for panic in panics::take() {
            self.record_failure(who, &format!("panics {panic}"), |it| it.expects_panics);
        }
    }

    /// Returns the first thing that has happened although the test does not expect it.
    pub(super) fn first_failure(&self) -> Option<String> {
        self.collect_panics("a task");
        self.state().verdict.first_failure.clone()
    }

    /// Panics with a report if the test has failed.
    #[track_caller]
    pub(super) fn enforce_verdict(&self) {
        if let Some(failure) = self.first_failure() {
            self.timeline.end();
            panic!("{failure}\n{}", self.report());
        }
    }

    fn record_failure(&self, who: &str, what: &str, is_expected: fn(&Verdict) -> bool) {
        self.timeline.note_fault(self.now(), who, what);
        let verdict = &mut self.state().verdict;
        if !is_expected(verdict) {
            verdict.first_failure.get_or_insert(format!("{who} {what}"));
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
        self.sim
            .record_failure(&self.name, &what, |it| it.expects_panics);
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
}
