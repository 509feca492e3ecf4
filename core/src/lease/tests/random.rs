//! These tests call the methods of `Lease` at random, and check the safety rules after each call.
//! They also check that every transition in the state table occurs.

use core::time::Duration;

use proptest::prelude::*;
use std::vec::Vec;

use super::super::table::transitions;
use super::super::{Cause, KeyLoss, Lease, LeaseEvent, LeaseOp, OpKind, Outcome, State};
use crate::config::{LeaseConfig, Wait};
use crate::error::{ConnectionFault, Failure, ServerError};
use crate::rng::Rng;
use crate::time::{Deadline, Tick};

const MS: Duration = Duration::from_millis(1);

/// The `Lease` state machine under test, and a record of the events and operations that it has
/// produced.
struct LeaseUnderTest {
    lease: Lease,
    now: Tick,
    /// The operation that has no outcome yet.
    current_op: Option<LeaseOp>,
    /// The operations that `Lease::poll_cancelled_op` has returned.
    cancelled_ops: Vec<LeaseOp>,
    /// The number of events that reported a grant.
    grants: u32,
    /// The number of events that reported the failure of the request.
    request_failures: u32,
    /// The number of events that reported the end of a held lock.
    ended_lock_count: u32,
    /// Whether the lock was lost and its guard still exists.
    is_lost: bool,
    /// Whether `NoLongerHeld` has announced a loss.
    is_loss_known: bool,
    /// Whether the caller has dropped the guard or the future.
    guard_dropped: bool,
    /// Whether the request or lock is ending. If `true`, the only operation that the `Lease` may
    /// still start is `OpKind::Release`.
    allows_only_cleanup: bool,
    cleaned_up_attempts: Vec<u32>,
    newest_attempt: u32,
}

impl LeaseUnderTest {
    fn new(
        wait: Wait,
        renew: bool,
        max_hold: bool,
        rotate_token: bool,
        seed: u64,
    ) -> LeaseUnderTest {
        let mut config = LeaseConfig::new(MS * 1_000);
        if !renew {
            config = config.no_renew();
        }
        if max_hold {
            config = config.max_hold(MS * 2_500);
        }
        let now = Tick::from_micros(5_000_000);
        let timing = config.build().unwrap();
        LeaseUnderTest {
            lease: Lease::new(now, timing, wait, MS * 400, seed).with_token_rotation(rotate_token),
            now,
            current_op: None,
            cancelled_ops: Vec::new(),
            grants: 0,
            request_failures: 0,
            ended_lock_count: 0,
            is_lost: false,
            is_loss_known: false,
            guard_dropped: false,
            allows_only_cleanup: false,
            cleaned_up_attempts: Vec::new(),
            newest_attempt: 0,
        }
    }

    fn random_outcome(&self, op: LeaseOp, kind: u64, arg: u64) -> Outcome {
        let failure = [
            Failure::Server(ServerError::Loading),
            Failure::Server(ServerError::NoPerm),
            Failure::Connection(ConnectionFault::Closed),
            Failure::Server(ServerError::OutOfMemory),
        ][(arg / 16 % 4) as usize];
        let maybe_executed = arg & 4 == 0;
        match (kind % 12, op.kind) {
            (0..=3, OpKind::Read { .. }) => Outcome::StillHeld,
            (7..=11, OpKind::RotateToken { .. }) if arg.is_multiple_of(2) => Outcome::Unanswered {
                failure,
                maybe_executed: true,
            },
            (0..=5, OpKind::Release) => Outcome::Released {
                was_held: arg.is_multiple_of(2),
            },
            (0..=3, _) => Outcome::Granted {
                sent_at: self.now - MS * [0, 1, 300, 600, 700, 2_000][(arg % 6) as usize],
            },
            (4..=6, _) => Outcome::Refused {
                own_attempt: match arg % 6 {
                    0 => Some(1 + (arg / 6 % u64::from(self.lease.attempt().max(1))) as u32),
                    3..=5 => self.lease.oldest_unanswered_token_rotation(),
                    _ => None,
                },
                remaining: [None, Some(MS * 3), Some(Duration::ZERO)][(arg / 8 % 3) as usize],
                will_notify: arg.is_multiple_of(2),
            },
            (7, _) => Outcome::Gone,
            (8 | 9, _) => Outcome::Failed {
                failure,
                maybe_executed,
            },
            _ => Outcome::Unanswered {
                failure,
                maybe_executed,
            },
        }
    }

    fn random_step(&mut self, kind: u64, arg: u64) {
        let now = self.now;
        let lease = &mut self.lease;
        match kind % 34 {
            0 | 1 => lease.start_attempts(now),
            2 => lease.pause_attempts(now),
            3 if arg.is_multiple_of(3) => {
                self.allows_only_cleanup = true;
                lease.release(now);
                assert!(!lease.is_held_at(now));
            }
            4 if arg.is_multiple_of(4) => {
                self.allows_only_cleanup |= lease.state().is_held();
                lease.abandon(now);
                assert!(!lease.is_held_at(now));
            }
            5 if arg.is_multiple_of(5) => {
                lease.drop_guard(now);
                (self.guard_dropped, self.allows_only_cleanup) = (true, true);
                assert!(!lease.is_held_at(now));
            }
            6 if arg.is_multiple_of(6) => {
                lease.close(now);
                self.allows_only_cleanup = true;
            }
            7 => lease.handle_connection_up(now),
            8 => lease.handle_connection_down(now),
            9 => {
                let failure = [
                    ConnectionFault::ConnectFailed,
                    ConnectionFault::Handshake(ServerError::NoAuth),
                ][(arg % 2) as usize];
                lease.handle_connection_failed(now, Failure::Connection(failure));
            }
            10 => lease.renew_now(now),
            11 => lease.record_round_trip_time(MS * (arg % 200) as u32),
            12 => {
                if let Some(op) = self.cancelled_ops.pop() {
                    lease.handle_unsent_op(now, op.kind);
                }
            }
            13..=15 => self.now = now + MS * (arg % 50) as u32,
            16 => self.now = now + MS * (arg % 1_500) as u32,
            17..=20 => {
                if let Deadline::At(at, _) = lease.deadline() {
                    self.now = at.max(now);
                    lease.handle_timeout(self.now);
                }
            }
            32 => lease.handle_key_changed(now),
            33 if arg.is_multiple_of(8) => {
                lease.handle_key_loss(
                    [KeyLoss::Gone, KeyLoss::Replaced][(arg / 8 % 2) as usize],
                    now,
                );
                assert!(!lease.is_held_at(now));
            }
            // Simulate a late reply to an earlier operation.
            21 => lease.handle_outcome(now, (arg % 5) as u32, Outcome::Gone),
            22..=25 => {
                if let Some(op) = lease.poll_op() {
                    self.record_op(op);
                }
            }
            _ => {
                if let Some(op) = self.current_op.take() {
                    let outcome = self.random_outcome(op, kind / 32, arg);
                    self.lease.handle_outcome(now, op.seq, outcome);
                }
            }
        }
        self.assert_safety_rules();
    }

    fn record_op(&mut self, op: LeaseOp) {
        self.current_op = Some(op);
        match op.kind {
            OpKind::Release => {
                self.allows_only_cleanup = true;
                self.cleaned_up_attempts
                    .extend(self.lease.attempts_to_clean_up().as_slice());
                assert!(
                    !self.is_lost || self.guard_dropped,
                    "S4: cleared before the guard was gone"
                );
            }
            OpKind::Acquire { attempt }
            | OpKind::ReplaceOldToken { attempt, .. }
            | OpKind::RotateToken { attempt, .. } => {
                assert!(attempt > self.newest_attempt, "a token was used twice");
                self.newest_attempt = attempt;
                assert!(!self.allows_only_cleanup, "S4: {op:?}");
            }
            OpKind::Renew { attempt } | OpKind::Read { attempt } => {
                assert!(
                    self.lease
                        .own_token_attempt_numbers()
                        .any(|own_attempt| own_attempt == attempt)
                );
                assert!(!self.cleaned_up_attempts.contains(&attempt), "S5b");
                assert!(!self.allows_only_cleanup, "S4: {op:?}");
            }
        }
    }

    fn assert_safety_rules(&mut self) {
        while let Some(op) = self.lease.poll_cancelled_op() {
            self.cancelled_ops.push(op);
        }
        while let Some(event) = self.lease.poll_event() {
            assert!(!self.guard_dropped, "event after the drop: {event:?}");
            match event {
                LeaseEvent::Acquired { .. } => self.grants += 1,
                LeaseEvent::HeldByOther { .. } | LeaseEvent::TimedOut | LeaseEvent::Failed(_) => {
                    self.request_failures += 1;
                    self.allows_only_cleanup = true;
                }
                LeaseEvent::Renewed { .. } | LeaseEvent::RenewalFailed(_) => {
                    assert_eq!((self.grants, self.ended_lock_count), (1, 0), "{event:?}");
                }
                LeaseEvent::NoLongerHeld => {
                    self.is_loss_known = true;
                    assert_eq!((self.grants, self.ended_lock_count), (1, 0), "{event:?}");
                    assert!(!self.lease.is_held_at(Tick::ZERO));
                }
                LeaseEvent::Lost(loss) => {
                    self.ended_lock_count += 1;
                    self.is_lost = self.lease.state() == State::Lost;
                    self.allows_only_cleanup = true;
                    assert!(
                        loss.stop_by >= self.now
                            || !matches!(loss.cause, Cause::Gone | Cause::Replaced)
                    );
                }
                LeaseEvent::Released { .. } if self.is_loss_known => {
                    panic!("S8: a known loss has ended as {event:?}");
                }
                LeaseEvent::Released { .. } | LeaseEvent::Abandoned => {
                    self.ended_lock_count += 1;
                    self.allows_only_cleanup = true;
                }
            }
        }
        assert!(
            self.grants + self.request_failures <= 1 && self.ended_lock_count <= self.grants,
            "the end was reported twice"
        );
        if self.ended_lock_count > 0 {
            assert!(!self.lease.is_held_at(Tick::ZERO) && self.lease.valid_until().is_none());
        }
        if self.lease.state() != State::Lost {
            self.is_lost = false;
        }
        assert!(self.lease.attempts_to_clean_up().as_slice().len() <= 8);
        if self.lease.state() == State::Done {
            assert!(
                self.guard_dropped || self.request_failures + self.ended_lock_count == 1,
                "the lease ended without an event"
            );
            assert!(!self.lease.has_op());
        }
        // A single call of `handle_timeout` must handle everything that is due.
        let mut lease_after_timeout = self.lease.clone();
        lease_after_timeout.handle_timeout(self.now);
        assert!(
            !lease_after_timeout.deadline().is_due(self.now),
            "{:?} {:?}",
            lease_after_timeout.state(),
            lease_after_timeout.deadline()
        );
    }
}

/// Every transition in the state table must occur in at least one random run.
#[test]
fn random_runs_cover_every_state_transition() {
    let mut rng = Rng::new(42);
    for seed in 0..60_000 {
        let wait = [
            Wait::Now,
            Wait::For(MS * 300),
            Wait::Forever,
            Wait::For(MS * 3),
        ][(rng.next_u64() % 4) as usize];
        let (renew, max_hold) = (
            !rng.next_u64().is_multiple_of(5),
            rng.next_u64().is_multiple_of(4),
        );
        let mut tested = LeaseUnderTest::new(wait, renew, max_hold, seed % 3 > 0, seed);
        if !rng.next_u64().is_multiple_of(8) {
            tested.lease.start_attempts(tested.now);
        }
        for _ in 0..rng.next_u64() % 80 {
            tested.random_step(rng.next_u64() >> 8, rng.next_u64() >> 8);
        }
    }
    let untested: Vec<_> = transitions::all()
        .filter(|(state, input, _)| transitions::times_taken(*state, *input) == 0)
        .collect();
    assert!(untested.is_empty(), "untested transitions: {untested:#?}");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, ..ProptestConfig::default() })]

    #[test]
    fn every_request_and_every_held_lock_ends_exactly_once(
        wait in prop_oneof![Just(Wait::Now), Just(Wait::Forever), (0u64..400).prop_map(|n| Wait::For(Duration::from_millis(n)))],
        renew: bool,
        max_hold: bool,
        rotate_token: bool,
        steps in prop::collection::vec((any::<u64>(), any::<u64>()), 0..120),
    ) {
        let mut tested = LeaseUnderTest::new(wait, renew, max_hold, rotate_token, 7);
        tested.lease.start_attempts(tested.now);
        for (kind, arg) in steps {
            tested.random_step(kind >> 8, arg >> 8);
        }
        // The caller drops its guard, and the client never reconnects. The `Lease` must reach
        // `State::Done` anyway.
        tested.lease.drop_guard(tested.now);
        (tested.guard_dropped, tested.allows_only_cleanup) = (true, true);
        tested.lease.handle_connection_down(tested.now);
        if let Some(op) = tested.current_op.take() {
            let outcome = Outcome::Unanswered { maybe_executed: true, failure: Failure::Connection(ConnectionFault::Closed) };
            tested.lease.handle_outcome(tested.now, op.seq, outcome);
        }
        for _ in 0..3 {
            if let Deadline::At(at, _) = tested.lease.deadline() {
                tested.now = at.max(tested.now);
                tested.lease.handle_timeout(tested.now);
            }
        }
        prop_assert_eq!(tested.lease.state(), State::Done);
    }

    #[test]
    fn calling_handle_timeout_too_early_changes_nothing(
        steps in prop::collection::vec((any::<u64>(), any::<u64>()), 0..60),
        delay_ms in 0u64..2_000,
    ) {
        let mut tested = LeaseUnderTest::new(Wait::Forever, true, false, true, 7);
        tested.lease.start_attempts(tested.now);
        for (kind, arg) in steps {
            tested.random_step(kind >> 8, arg >> 8);
        }
        tested.lease.handle_timeout(tested.now);
        let state_before = std::format!("{:?}", tested.lease);
        let at = tested.lease.deadline().at(tested.now).unwrap_or(Tick::MAX);
        let before_deadline = (tested.now + Duration::from_millis(delay_ms)).min(at - Duration::from_micros(1));
        tested.lease.handle_timeout(before_deadline.max(tested.now));
        prop_assert_eq!(state_before, std::format!("{:?}", tested.lease));
    }
}
