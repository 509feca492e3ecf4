//! Tests of what the table reports to its driver, and of requests that wait behind another one.

use core::assert_matches;

use super::*;
use crate::leases::ended_wait::EndedWait;
use crate::store::{KeyHolder, KeyState, Reply};

fn hold(leases: &mut LeaseTable, name: &[u8], options: Options) -> LeaseId {
    let id = acquire_with(leases, START, name, Wait::Forever, options);
    assert_eq!(grant_all(leases, START), [id]);
    id
}

#[test]
fn rule_s8_cancel_removes_only_the_events_of_that_request() {
    let mut leases = leases();
    let [cancelled, other] = [b"a", b"b"].map(|name| hold(&mut leases, name, Options::NONE));
    leases.cancel(START, cancelled);
    let ids = Vec::from_iter(take_events(&mut leases).iter().map(|event| event.id));
    assert_eq!(ids, [other]);
}

#[test]
fn lock_outlasts_a_time_limit_that_was_cleared() {
    let mut leases = leases();
    let id = hold(&mut leases, b"a", Options::NONE);
    leases.set_time_limit(START, id, START + MS);
    leases.clear_time_limit(START, id);
    leases.handle_timeout(START + MS);
    assert!(leases.is_held_at(id, START + MS));
}

#[test]
fn driver_learns_the_limits_of_held_locks_and_of_waiters() {
    let mut leases = leases();
    let held = hold(&mut leases, b"a", Options::NONE);
    assert_eq!(leases.shortest_margin(), MS * 100);
    assert_eq!(leases.earliest_caller_deadline(), Deadline::Never);
    assert!(!leases.has_waiters_in_backoff());

    let waiter = acquire(&mut leases, START, b"b", Wait::Forever);
    let op = leases.poll_op(START).unwrap();
    leases.handle_outcome(START, waiter, op.seq, REFUSED);
    let deadline = leases.lease(waiter).unwrap().deadline();
    assert_eq!(leases.earliest_caller_deadline(), deadline);
    assert!(leases.has_waiters_in_backoff());

    leases.renew_now(START, held);
    let renewal = leases.poll_op(START).unwrap();
    let timing = leases.lease(held).unwrap().timing();
    assert_eq!(leases.reply_timeout(&renewal), timing.reply_timeout());
}

/// Nobody holds the lock, but it is another waiter's turn.
#[test]
fn rule_s19_refusal_without_a_holder_is_no_error() {
    let mut leases = leases();
    acquire(&mut leases, START, b"a", Wait::For(MS));
    let op = leases.poll_op(START).unwrap();
    let refusal = Reply::Refused(KeyState::new(KeyHolder::Nobody));
    leases.handle_reply(START, &op, START, refusal);
    leases.handle_timeout(START + MS);
    let kind = leases.poll_event().unwrap().kind;
    assert_matches!(kind, EventKind::TimedOut(_));
}

/// A timeout says that the lock is taken, and callers skip their work for that.
#[test]
fn rule_s10_waiter_behind_a_lost_lock_times_out_only_if_the_loss_was_planned() {
    for has_time_limit in [false, true] {
        let mut leases = leases();
        let holder = hold(&mut leases, b"a", Options::NONE);
        let waiter = acquire(&mut leases, START, b"a", Wait::Forever);
        if has_time_limit {
            leases.set_time_limit(START, holder, START + MS);
        }
        // No renewal is answered.
        let mut now = START;
        while leases.is_held_at(holder, now) {
            now = now + MS;
            leases.handle_timeout(now);
        }
        let failure = leases.lease(waiter).unwrap().last_failure();
        assert_eq!(failure.is_none(), has_time_limit);
    }
}

#[test]
fn rule_s10_ended_wait_tells_its_end_and_when_the_lock_was_taken() {
    let [refused_at, asked_at, end] = [1, 2, 500].map(|ms| START + MS * ms);
    for (outcome, taken_at) in [
        (REFUSED, refused_at),
        (Outcome::Granted { sent_at: START }, asked_at),
    ] {
        let mut leases = leases();
        let first = acquire(&mut leases, START, b"a", Wait::Forever);
        let op = leases.poll_op(START).unwrap();
        leases.handle_outcome(refused_at, first, op.seq, outcome);
        let second = acquire(&mut leases, asked_at, b"a", Wait::For(MS * 498));
        leases.close_lease(asked_at, second);

        let ended = EndedWait::of(&leases, second).unwrap();
        assert_eq!((ended.end, ended.taken_at), (end, Some(taken_at)));
    }
}

/// Two copies of a process have the same secret, and differ only in their random bytes.
#[test]
fn assumption_a5_random_bytes_change_the_new_token() {
    let rotate = |random| {
        let mut leases = leases();
        let options = Options {
            rotate_token: true,
            ..Options::NONE
        };
        let id = hold(&mut leases, b"a", options);
        leases.renew_now(START, id);
        leases.provide_random_bytes(Some([random; 16]));
        leases.poll_op(START).unwrap();
        leases.tokens(id).unwrap().token(2)
    };
    assert_eq!(rotate(0), rotate(0));
    for bit in 0..8 {
        assert_ne!(rotate(1 << bit), rotate(0));
    }
}

/// The companion's token may occupy a permit, which only its next attempt can use.
#[test]
fn rule_s6_companion_whose_attempt_may_have_been_executed_tries_again() {
    let mut leases = leases();
    let options = Options {
        sharing: Sharing::limited(3),
        ..Options::NONE
    };
    let ids = [(); 3].map(|()| acquire_with(&mut leases, START, b"a", Wait::Forever, options));
    let first = leases.poll_op(START).unwrap();
    leases.handle_outcome(
        START,
        first.id,
        first.seq,
        Outcome::Granted { sent_at: START },
    );

    let mut ops = core::iter::from_fn(|| leases.poll_op(START));
    let op = ops.find(|op| op.id == ids[2]).unwrap();
    let failed = Outcome::Failed {
        failure: Failure::PrimaryMayBeCutOff,
        maybe_executed: true,
    };
    leases.handle_outcome(START, op.id, op.seq, failed);
    assert_eq!(leases.lease(op.id).unwrap().state(), State::Backoff);
}
