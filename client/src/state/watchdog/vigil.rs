//! Decides when the watchdog looks at a client, stands in for its driver, and reports a stall.
//! This file reads no clock.

use std::time::Duration;

use tenure_core::time::Tick;

/// How late a driver may be, and then how long it has to follow a nudge. Help that was not needed
/// does no harm.
const TOLERANCE: Duration = Duration::from_millis(50);
/// The longest pause between two looks. A request does not end it, so it must be short enough for
/// a lease of 1 s, whose first renewal is due after 200 ms.
pub(super) const MAX_PAUSE: Duration = Duration::from_millis(250);
/// The pause during a stall while a reply or a connection is missing. A stuck runtime does not say
/// when a socket is ready.
const SOCKET_PAUSE: Duration = Duration::from_millis(5);
/// The time between two reports of a stall. A shorter stall is not reported.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// How a driver is doing. The worst comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::state) enum Beat {
    /// The driver has not run since the watchdog last stood in for it.
    Stalled,
    Late,
    /// Another thread uses the client.
    Unknown,
    /// The driver is late unless it runs within this time.
    OnTime(Duration),
}

impl Beat {
    /// Judges a driver that has to run at `due`.
    pub(in crate::state) fn at(now: Tick, due: Tick) -> Beat {
        match (due + TOLERANCE).saturating_since(now) {
            Duration::ZERO => Beat::Late,
            time_left => Beat::OnTime(time_left),
        }
    }
}

/// What a stalled connection waits for.
pub(in crate::state) struct Demand {
    /// The time until its next deadline.
    pub(in crate::state) due_in: Duration,
    pub(in crate::state) awaits_socket: bool,
}

impl Demand {
    /// Returns when to stand in again. Even a quiet socket is read now and then, for notifications.
    pub(in crate::state) fn pause(self) -> Duration {
        if self.awaits_socket {
            SOCKET_PAUSE
        } else {
            self.due_in.clamp(SOCKET_PAUSE, MAX_PAUSE)
        }
    }
}

/// What the watchdog does at one look.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Look again after this time.
    Wait(Duration),
    /// Nudge the executor, and look again after this time.
    Nudge(Duration),
    /// Do the driver's work. If `report` is set, also report that the stall has lasted so long.
    StandIn { report: Option<Duration> },
}

/// What the watchdog remembers of a client from one look to the next.
pub(super) struct Vigil {
    allows_stand_in: bool,
    was_late: bool,
    /// How long the current stall has lasted.
    stalled_for: Duration,
    has_outlasted_lease: bool,
}

impl Vigil {
    pub(super) fn new(allows_stand_in: bool) -> Vigil {
        Vigil {
            allows_stand_in,
            was_late: false,
            stalled_for: Duration::ZERO,
            has_outlasted_lease: false,
        }
    }

    /// `elapsed` is the time since the last look.
    pub(super) fn decide(&mut self, beat: Beat, elapsed: Duration) -> Action {
        let was_late = self.was_late;
        if beat != Beat::Unknown {
            self.was_late = beat == Beat::Late;
        }
        if matches!(beat, Beat::Late | Beat::OnTime(_)) {
            (self.stalled_for, self.has_outlasted_lease) = (Duration::ZERO, false);
        }
        match beat {
            Beat::Unknown => Action::Wait(SOCKET_PAUSE),
            Beat::OnTime(time_left) => Action::Wait(time_left.clamp(TOLERANCE, MAX_PAUSE)),
            Beat::Late if was_late && self.allows_stand_in => Action::StandIn { report: None },
            Beat::Late => Action::Nudge(TOLERANCE),
            Beat::Stalled => Action::StandIn {
                report: self.prolong_stall(elapsed),
            },
        }
    }

    /// Returns `true` once for each stall that lasts longer than `lease`.
    pub(super) fn has_just_outlasted(&mut self, lease: Duration) -> bool {
        self.stalled_for > lease && !std::mem::replace(&mut self.has_outlasted_lease, true)
    }

    /// Returns the duration of the stall if a report is due.
    fn prolong_stall(&mut self, elapsed: Duration) -> Option<Duration> {
        let reports = |duration: Duration| duration.as_millis() / REPORT_INTERVAL.as_millis();
        let reports_before = reports(self.stalled_for);
        // After a longer gap, the whole process was paused. That says nothing about the runtime,
        // and must not make an observer end the process.
        self.stalled_for += elapsed.min(REPORT_INTERVAL);
        (reports(self.stalled_for) > reports_before).then_some(self.stalled_for)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAND_IN: Action = Action::StandIn { report: None };
    const ON_TIME: Beat = Beat::OnTime(Duration::MAX);

    /// Returns the reports of so many looks at a stalled driver, in milliseconds.
    fn reports(vigil: &mut Vigil, looks: usize, elapsed: Duration) -> Vec<u128> {
        let report = |_| match vigil.decide(Beat::Stalled, elapsed) {
            Action::StandIn { report } => report.map(|it| it.as_millis()),
            other => panic!("{other:?}"),
        };
        (0..looks).filter_map(report).collect()
    }

    #[test]
    fn stand_in_begins_only_after_a_nudge_has_not_helped() {
        let mut vigil = Vigil::new(true);
        let actions = [Beat::Late, ON_TIME, Beat::Late, Beat::Late];
        let actions = actions.map(|beat| vigil.decide(beat, TOLERANCE));
        let nudge = || Action::Nudge(TOLERANCE);
        assert_eq!(
            actions,
            [nudge(), Action::Wait(MAX_PAUSE), nudge(), STAND_IN]
        );
    }

    #[test]
    fn driver_that_must_stay_on_its_runtime_is_only_nudged() {
        let mut vigil = Vigil::new(false);
        for _ in 0..3 {
            let action = vigil.decide(Beat::Late, TOLERANCE);
            assert_eq!(action, Action::Nudge(TOLERANCE));
        }
    }

    #[test]
    fn stall_is_reported_each_second_and_the_next_one_counts_from_zero() {
        let mut vigil = Vigil::new(true);
        assert_eq!(reports(&mut vigil, 11, MAX_PAUSE), [1_000, 2_000]);
        vigil.decide(ON_TIME, MAX_PAUSE);
        assert_eq!(reports(&mut vigil, 4, MAX_PAUSE), [1_000]);
    }

    #[test]
    fn pause_of_the_whole_process_is_no_long_stall() {
        let hour = Duration::from_hours(1);
        assert_eq!(reports(&mut Vigil::new(true), 1, hour), [1_000]);
    }
}
