//! Tests of replies that only follow an earlier fault, and of calls at unusual moments.

use super::*;

const REFUSED: Outcome = refused_by(None);
const UNCONFIRMED: Outcome = failed(Failure::PrimaryMayBeCutOff, true);
const READ_ONLY: Failure = Failure::Server(ServerError::ReadOnly);

/// Returns a refusal that shows the token of `own_attempt`. With `None`, it shows another holder.
const fn refused_by(own_attempt: Option<u32>) -> Outcome {
    Outcome::Refused {
        own_attempt,
        remaining: None,
        will_notify: false,
    }
}

const fn failed(failure: Failure, maybe_executed: bool) -> Outcome {
    Outcome::Failed {
        failure,
        maybe_executed,
    }
}

/// Waits for the next operation, and answers it at once.
fn answer(lease: &mut Lease, now: &mut Tick, outcome: Outcome) -> OpKind {
    if !lease.has_op() {
        *now = lease.deadline().at(*now).expect("the lease has ended");
        lease.handle_timeout(*now);
    }
    let op = next_op(lease);
    lease.handle_outcome(*now, op.seq, outcome);
    op.kind
}

/// Returns a request that is about to replace the token of its first attempt.
fn lease_that_has_found_its_token(wait: Wait) -> Lease {
    let mut lease = lease_before_first_attempt(wait);
    answer(&mut lease, &mut { START }, refused_by(Some(1)));
    lease
}

#[test]
fn rule_s10_own_token_that_has_vanished_is_not_taken_for_another_holder() {
    let mut single = lease_that_has_found_its_token(Wait::Now);
    answer(&mut single, &mut { START }, Outcome::Gone);
    let failure = LeaseEvent::Failed(Failure::NoReply);
    assert_eq!(single.poll_event(), Some(failure));

    let mut waiter = lease_that_has_found_its_token(Wait::Forever);
    answer(&mut waiter, &mut { START }, Outcome::Gone);
    assert!(waiter.is_waiting());
}

#[test]
fn rule_s6_own_token_is_cleaned_up_unless_its_replacement_was_written() {
    let rejected = failed(Failure::Server(ServerError::OutOfMemory), false);
    for (outcome, left) in [(rejected, [1]), (UNCONFIRMED, [2])] {
        let mut lease = lease_that_has_found_its_token(Wait::Forever);
        answer(&mut lease, &mut { START }, outcome);
        assert_eq!(lease.attempts_to_clean_up().as_slice(), left);
    }
}

/// With rotation, the token can belong to a copy of this process, which now has the lock.
#[test]
fn rule_s6_late_token_of_a_holder_is_cleaned_up_unless_it_rotates() {
    for rotates in [false, true] {
        let mut lease = held_lease().with_token_rotation(rotates);
        answer(&mut lease, &mut { START }, refused_by(Some(7)));
        let is_listed = lease.attempts_to_clean_up().as_slice().contains(&7);
        assert_eq!(is_listed, !rotates);
    }
}

#[test]
fn rule_s5_single_attempt_on_a_replica_is_repeated_only_if_it_was_not_executed() {
    for maybe_executed in [false, true] {
        let mut lease = lease_before_first_attempt(Wait::Now);
        answer(
            &mut lease,
            &mut { START },
            failed(READ_ONLY, maybe_executed),
        );
        assert_eq!(lease.poll_event().is_some(), maybe_executed);
    }
}

#[test]
fn rule_s9_faults_do_not_add_up_during_a_long_wait() {
    for outcomes in [[no_reply(true), REFUSED], [UNCONFIRMED; 2]] {
        let mut lease = lease_before_first_attempt(Wait::Forever);
        let mut now = START;
        for outcome in outcomes.repeat(20) {
            answer(&mut lease, &mut now, outcome);
            assert!(lease.is_waiting(), "{outcomes:?}");
        }
    }
}

#[test]
fn rule_s10_silence_long_after_a_local_release_is_an_error_and_no_timeout() {
    let silence = LeaseEvent::Failed(Failure::NoReply);
    for (wait, end) in [(MS * 100, LeaseEvent::TimedOut), (MS * 101, silence)] {
        let mut lease = lease_before_first_attempt(Wait::For(wait));
        lease.inherit_last_known_status(None, Some(START));
        next_op(&mut lease);
        lease.handle_timeout(START + wait);
        assert_eq!(lease.poll_event(), Some(end));
    }
}

/// The store can keep a place for one waiter lease, and then reserve the lock for another one.
#[test]
fn rule_s6_fair_waiter_tries_to_leave_the_queue_for_as_long_as_its_place_can_last() {
    let waiter_lease = MS * 5_000;
    for has_made_attempt in [false, true] {
        let mut lease = lease_before_first_attempt(Wait::Forever);
        lease.make_fair();
        if has_made_attempt {
            answer(&mut lease, &mut { START }, REFUSED);
            lease.handle_connection_down(START);
        }
        lease.drop_guard(START);
        lease.handle_timeout(START + 2 * waiter_lease);
        assert_eq!(next_op(&mut lease).kind, OpKind::Release);
    }
}

#[test]
fn rule_s7_pause_of_the_attempts_does_not_stop_the_renewals() {
    let mut lease = held_lease();
    lease.pause_attempts(START);
    let kind = answer(&mut lease, &mut { START }, granted(START));
    assert_eq!(kind, OpKind::Renew { attempt: 1 });
}

#[test]
fn rule_s8_holder_that_cannot_renew_may_be_lost_until_it_has_read_its_key() {
    let timing = LeaseConfig::new(MS * 1_000).no_renew().build().unwrap();
    let mut lease = Lease::new(START, timing, Wait::Now, MS * 500, 1);
    lease.start_attempts(START);
    answer(&mut lease, &mut { START }, granted(START));
    lease.handle_connection_up(START);
    assert!(lease.may_be_lost());
    answer(&mut lease, &mut { START }, Outcome::StillHeld);
    assert!(!lease.may_be_lost());
}

#[test]
#[cfg(feature = "alloc")]
fn rule_s8_nothing_postpones_the_report_of_a_known_loss() {
    let mut lease = held_lease();
    lease.renew_now(START);
    next_op(&mut lease);
    lease.handle_key_loss(KeyLoss::Gone, START);
    let deadline = lease.deadline();

    lease.handle_key_loss(KeyLoss::Replaced, START + MS);
    lease.clear_time_limit();
    assert_eq!(lease.deadline(), deadline);
}
