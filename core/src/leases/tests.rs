//! Tests of the lease table and its local queues. The tests supply the replies of the store.

mod max_waiters;
mod reports;

use core::assert_matches;
use core::time::Duration;
use std::vec::Vec;

use proptest::prelude::*;

use super::*;
use crate::config::{LeaseConfig, Sharing, Wait};
use crate::error::ConnectionFault;

const MS: Duration = Duration::from_millis(1);
const START: Tick = Tick::from_micros(1_000_000);

/// The outcome of an attempt while another client holds the lock. The store will send a
/// notification when the key changes.
const REFUSED: Outcome = Outcome::Refused {
    own_attempt: None,
    remaining: Some(Duration::from_millis(900)),
    will_notify: true,
};

fn leases() -> LeaseTable {
    LeaseTable::new(Names::new("lock:", "me").unwrap(), 1)
}

fn acquire(leases: &mut LeaseTable, now: Tick, name: &[u8], wait: Wait) -> LeaseId {
    acquire_with(leases, now, name, wait, Options::default())
}

fn acquire_with(
    leases: &mut LeaseTable,
    now: Tick,
    name: &[u8],
    wait: Wait,
    options: Options,
) -> LeaseId {
    let timing = LeaseConfig::new(MS * 1_000).build().unwrap();
    let request = LeaseRequest {
        name,
        timing,
        wait,
        secret: [3; 16],
        options,
        requested_at_ms: 0,
    };
    leases.acquire(now, &request).unwrap()
}

/// Executes all pending operations successfully. Returns the leases of these operations, in order.
fn grant_all(leases: &mut LeaseTable, now: Tick) -> Vec<LeaseId> {
    let mut ids = Vec::new();
    while let Some(op) = leases.poll_op(now) {
        let outcome = match op.kind {
            OpKind::Release => Outcome::Released { was_held: true },
            _ => Outcome::Granted { sent_at: now },
        };
        leases.handle_outcome(now, op.id, op.seq, outcome);
        ids.push(op.id);
    }
    ids
}

fn take_events(leases: &mut LeaseTable) -> Vec<LockEvent> {
    core::iter::from_fn(|| leases.poll_event()).collect()
}

#[test]
fn reused_slot_gets_a_new_lease_id() {
    let mut leases = leases();
    let first_id = acquire(&mut leases, START, b"a", Wait::Forever);
    let op = leases.poll_op(START).unwrap();
    leases.drop_guard(START, first_id);
    while let Some(op) = leases.poll_cancelled_op() {
        leases.handle_unsent_op(START, op);
    }
    assert!(leases.is_empty());
    let second_id = acquire(&mut leases, START, b"b", Wait::Forever);
    assert_eq!(first_id.index(), second_id.index());
    assert_ne!(first_id, second_id);
    assert_eq!(LeaseId::from_bits(second_id.to_bits()), second_id);
    // Late calls with the first ID do not affect the second lease.
    leases.handle_outcome(START, first_id, op.seq, Outcome::Granted { sent_at: START });
    leases.set_error_text(first_id, "ERR".into());
    leases.identify_holder(first_id, b"x");
    leases.release(START, first_id);
    assert!(leases.lease(first_id).is_none() && leases.key(first_id).is_empty());
    assert!(take_events(&mut leases).is_empty());
    assert_eq!(grant_all(&mut leases, START), [second_id]);
}

#[test]
fn events_of_dropped_guards_are_discarded() {
    let mut leases = leases();
    let (a, b) = (
        acquire(&mut leases, START, b"a", Wait::Forever),
        acquire(&mut leases, START, b"b", Wait::Forever),
    );
    grant_all(&mut leases, START);
    leases.drop_guard(START, a);
    let events = take_events(&mut leases);
    assert_eq!(events.len(), 1);
    assert_eq!(events[0].id, b);
}

#[test]
fn renewals_that_are_due_soon_are_sent_in_one_batch() {
    let mut leases = leases();
    let names = 0..100_u8;
    let ids = names.map(|name| acquire(&mut leases, START, &[name], Wait::Now));
    let ids: Vec<LeaseId> = ids.collect();
    grant_all(&mut leases, START);
    let due_at = |id: &LeaseId| leases.lease(*id).unwrap().deadline().at(START).unwrap();
    let first = ids.iter().map(due_at).min().unwrap();
    // When the first renewal is due, the table also sends all renewals that are due within the next
    // 1/64 of the renewal interval (200 ms).
    let due_soon_until = first + MS * 200 / 64;
    let mut expected: Vec<LeaseId> = ids
        .iter()
        .copied()
        .filter(|id| due_at(id) <= due_soon_until)
        .collect();
    assert!((2..100).contains(&expected.len()));
    expected.sort_by_key(due_at);

    leases.handle_timeout(first - Duration::from_micros(1));
    assert_eq!(leases.poll_op(first), None);
    leases.handle_timeout(first);
    assert_eq!(grant_all(&mut leases, first), expected);
}

/// The store does not notify a process of its own changes. So when a request deletes its key, the
/// lease table must wake the waiter in the same process.
#[test]
fn rule_s9_cleanup_wakes_a_waiter_in_the_same_process() {
    let mut leases = leases();
    let cancelled_request = acquire(&mut leases, START, b"a", Wait::Now);
    leases.poll_op(START).unwrap();
    let waiter = acquire(&mut leases, START, b"a", Wait::Forever);
    let attempt = leases.poll_op(START).unwrap();
    leases.handle_outcome(START, attempt.id, attempt.seq, REFUSED);
    leases.drop_guard(START, cancelled_request);
    let clean_up = leases.poll_op(START).unwrap();
    assert_eq!(
        (clean_up.kind, leases.poll_op(START)),
        (OpKind::Release, None)
    );
    let cleared = Outcome::Released { was_held: false };
    leases.handle_outcome(START, clean_up.id, clean_up.seq, cleared);
    assert_eq!(leases.poll_op(START).map(|op| op.id), Some(waiter));
}

/// The caller abandons a shared lock while a renewal is under way. When the renewal writes the key,
/// the server stops notifying this process of changes. Another request in this process is waiting
/// for the same lock. `LeaseTable` must wake that request, so that it subscribes to the key again.
#[test]
fn rule_s9_abandoning_a_shared_lock_wakes_a_waiter_in_the_same_process() {
    let mut leases = leases();
    let shared = Options {
        sharing: Sharing::Unlimited,
        ..Options::default()
    };
    let shared_lock = acquire_with(&mut leases, START, b"a", Wait::Now, shared);
    grant_all(&mut leases, START);
    let waiter = acquire(&mut leases, START, b"a", Wait::Forever);
    let attempt = leases.poll_op(START).unwrap();
    leases.handle_outcome(START, attempt.id, attempt.seq, REFUSED);
    leases.renew_now(START, shared_lock);
    assert_eq!(leases.poll_op(START).map(|op| op.id), Some(shared_lock));
    assert_eq!(leases.poll_op(START), None);
    leases.abandon(START, shared_lock);
    assert_eq!(leases.poll_op(START).map(|op| op.id), Some(waiter));
}

#[test]
fn request_after_close_fails_at_once() {
    let mut leases = leases();
    leases.close(START);
    let id = acquire(&mut leases, START, b"a", Wait::Forever);
    let events = take_events(&mut leases);
    assert_matches!(&events[..], [LockEvent { id: failed_id, kind: EventKind::Failed(error_report) }] if *failed_id == id && error_report.failure == Failure::Closed);
    assert!(leases.is_empty() && leases.poll_op(START).is_none());
}

#[test]
fn lock_is_no_longer_held_right_after_a_release_or_loss() {
    let mut leases = leases();
    let (a, b) = (
        acquire(&mut leases, START, b"a", Wait::Forever),
        acquire(&mut leases, START, b"b", Wait::Forever),
    );
    grant_all(&mut leases, START);
    assert!(leases.is_held_at(a, START) && leases.holds_any_lock());
    leases.release(START, a);
    assert!(!leases.is_held_at(a, START) && leases.is_held_at(b, START));
    leases.handle_timeout(START + MS * 700);
    assert!(!leases.is_held_at(b, START) && !leases.holds_any_lock());
}

#[test]
fn shortest_reply_timeout_considers_only_held_locks() {
    let mut leases = leases();
    assert_eq!(leases.shortest_reply_timeout(), Duration::MAX);
    let id = acquire(&mut leases, START, b"a", Wait::Forever);
    assert_eq!(leases.shortest_reply_timeout(), Duration::MAX);
    grant_all(&mut leases, START);
    assert_eq!(
        leases.shortest_reply_timeout(),
        leases.lease(id).unwrap().timing().reply_timeout()
    );
}

#[test]
fn rule_s10_debug_output_contains_no_secret() {
    let mut leases = leases();
    acquire(&mut leases, START, b"a", Wait::Forever);
    let debug_output = std::format!("{leases:?}");
    assert!(
        !debug_output.contains("3, 3, 3") && !debug_output.contains("0303"),
        "{debug_output}"
    );
}

#[test]
fn permanent_connection_error_is_reported_to_every_request() {
    let mut leases = leases();
    for wait in [Wait::Forever, Wait::Forever, Wait::Now] {
        acquire(&mut leases, START, b"a", wait);
    }
    let failure = Failure::Connection(ConnectionFault::Handshake(
        crate::error::ServerError::WrongPass,
    ));
    leases.handle_connection_failed(START, failure, b"WRONGPASS no\n");
    let events = take_events(&mut leases);
    assert_eq!(events.len(), 3);
    for event in events {
        let EventKind::Failed(error_report) = event.kind else {
            panic!()
        };
        assert_eq!(
            (error_report.failure, error_report.text.as_deref()),
            (failure, Some("WRONGPASS no%0A"))
        );
    }
    assert!(leases.is_empty());
}

#[test]
fn failed_renewal_does_not_show_the_text_of_an_earlier_connection_error() {
    let mut leases = leases();
    let id = acquire(&mut leases, START, b"a", Wait::Forever);
    grant_all(&mut leases, START);
    take_events(&mut leases);
    leases.handle_connection_failed(
        START,
        Failure::Connection(ConnectionFault::ConnectFailed),
        b"refused",
    );
    leases.renew_now(START, id);
    let op = leases.poll_op(START).unwrap();
    let failure = Failure::Server(crate::error::ServerError::Loading);
    let outcome = Outcome::Failed {
        failure,
        maybe_executed: false,
    };
    leases.handle_outcome(START, id, op.seq, outcome);
    let error_report = ErrorReport {
        failure,
        text: None,
    };
    assert_eq!(
        leases.poll_event().map(|event| event.kind),
        Some(EventKind::RenewalFailed(error_report))
    );
}

#[test]
fn pending_operations_and_events_are_due_immediately() {
    let mut leases = leases();
    assert_eq!(leases.deadline(), Deadline::Never);
    // An operation is pending, but there is no event.
    acquire(&mut leases, START, b"a", Wait::Forever);
    assert_eq!(leases.deadline(), Deadline::Now);
    assert_eq!(leases.timer(), Deadline::Never);
    // An event is pending, but there is no operation.
    grant_all(&mut leases, START);
    assert_eq!(leases.deadline(), Deadline::Now);
    // Nothing is pending.
    take_events(&mut leases);
    assert_matches!(leases.deadline(), Deadline::At(..));
    assert_eq!(leases.deadline(), leases.timer());
}

#[test]
fn rule_s12_cleanup_does_not_end_early_if_the_clock_jumps_back() {
    let mut leases = leases();
    let id = acquire(&mut leases, START, b"a", Wait::Forever);
    grant_all(&mut leases, START);
    leases.handle_timeout(START + MS * 500);
    // The clock jumps back from 500 ms to 100 ms. The table must ignore the jump when it computes
    // the expiry time of the key.
    leases.handle_connection_down(START + MS * 100);
    leases.release(START + MS * 500, id);
    leases.handle_timeout(START + MS * 1_450);
    assert!(!leases.is_empty());
    leases.handle_timeout(START + MS * 1_602);
    assert!(leases.is_empty());
}

#[test]
fn waiter_stays_queued_if_a_local_try_acquire_gets_the_lock_first() {
    let mut leases = leases();
    let first = acquire(&mut leases, START, b"a", Wait::Forever);
    let single_attempt = acquire(&mut leases, START, b"a", Wait::Now);
    let ops = [
        leases.poll_op(START).unwrap(),
        leases.poll_op(START).unwrap(),
    ];
    assert_eq!((ops[0].id, ops[1].id), (first, single_attempt));
    let refused = Outcome::Refused {
        own_attempt: None,
        remaining: None,
        will_notify: false,
    };
    leases.handle_outcome(
        START,
        single_attempt,
        ops[1].seq,
        Outcome::Granted { sent_at: START },
    );
    leases.handle_outcome(START, first, ops[0].seq, refused);
    // While `single_attempt` holds the lock, the waiter makes no attempts.
    leases.handle_timeout(START + MS * 150);
    assert_eq!(leases.poll_op(START + MS * 150), None);
    leases.release(START + MS * 150, single_attempt);
    assert_eq!(
        grant_all(&mut leases, START + MS * 150),
        [single_attempt, first]
    );
}

#[test]
fn rule_s15_expired_lock_does_not_block_requests_of_the_same_process() {
    let mut leases = leases();
    acquire(&mut leases, START, b"a", Wait::Forever);
    grant_all(&mut leases, START);
    take_events(&mut leases);
    // The process was paused, and the loss has not been reported yet.
    let resumed_at = START + MS * 900;
    let single_attempt = acquire(&mut leases, resumed_at, b"a", Wait::Now);
    assert!(take_events(&mut leases).is_empty());
    let op = leases.poll_op(resumed_at).unwrap();
    assert_eq!(
        (op.id, op.kind),
        (single_attempt, OpKind::Acquire { attempt: 1 })
    );
}

#[test]
fn rule_s15_process_detects_at_once_that_it_was_granted_the_same_lock_twice() {
    // Both attempts succeed, because the key was deleted between them.
    let mut leases = leases();
    let first = acquire(&mut leases, START, b"a", Wait::Forever);
    let single_attempt = acquire(&mut leases, START, b"a", Wait::Now);
    let queued = acquire(&mut leases, START, b"a", Wait::Forever);
    assert_eq!(
        grant_all(&mut leases, START),
        [first, single_attempt, first]
    );
    leases.renew_now(START, first);
    let op = leases.poll_op(START).unwrap();
    assert_eq!((op.id, op.kind), (first, OpKind::Renew { attempt: 1 }));
    let refused_renewal = Outcome::Refused {
        own_attempt: None,
        remaining: None,
        will_notify: false,
    };
    leases.handle_outcome(START, op.id, op.seq, refused_renewal);
    assert!(leases.is_held_at(single_attempt, START) && !leases.is_held_at(first, START));
    // The local queue still works: after the new holder has released the lock, the next request
    // gets it.
    leases.drop_guard(START, first);
    leases.release(START, single_attempt);
    assert_eq!(grant_all(&mut leases, START), [single_attempt, queued]);
    assert!(leases.is_held_at(queued, START));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    /// A lock never has two holders. When all guards are dropped, the table becomes empty.
    #[test]
    fn local_queue_keeps_its_order_and_never_has_two_holders(steps in prop::collection::vec((0u8..10, 0u16..200), 1..150)) {
        let (mut leases, mut now) = (leases(), START);
        let mut open_requests: Vec<(LeaseId, u8)> = Vec::new();
        let mut ops: Vec<Op> = Vec::new();
        let mut holders: [Option<LeaseId>; 3] = [None; 3];
        for (kind, arg) in steps {
            let pick_request = |open_requests: &Vec<(LeaseId, u8)>| open_requests.get(arg as usize % open_requests.len().max(1)).copied();
            match kind {
                0..=2 => {
                    let name = (arg % 3) as u8;
                    let wait = [Wait::Forever, Wait::For(MS * 50), Wait::Now][(arg / 3 % 3) as usize];
                    open_requests.push((acquire(&mut leases, now, &[b'a' + name], wait), name));
                }
                3 => if let Some((id, _)) = pick_request(&open_requests) { leases.release(now, id) },
                4 => if let Some((id, _)) = pick_request(&open_requests) {
                    leases.drop_guard(now, id);
                    open_requests.retain(|(other_id, _)| *other_id != id);
                },
                5 => now = now + MS * u32::from(arg),
                6 => leases.handle_timeout(now),
                _ => if let Some(op) = leases.poll_op(now) { ops.push(op) },
            }
            // The simulated store executes the operations in order, with a delay.
            while ops.len() > usize::from(arg % 3) {
                let op = ops.remove(0);
                let Some(name) = leases.key(op.id).last().map(|byte| usize::from(byte - b'a')) else { continue };
                let outcome = match op.kind {
                    OpKind::Acquire { .. } if holders[name].is_none() => {
                        holders[name] = Some(op.id);
                        Outcome::Granted { sent_at: now }
                    }
                    OpKind::Acquire { .. } | OpKind::ReplaceOldToken { .. } => Outcome::Refused { own_attempt: None, remaining: None, will_notify: false },
                    OpKind::Renew { .. } | OpKind::RotateToken { .. } => Outcome::Granted { sent_at: now },
                    OpKind::Read { .. } => Outcome::StillHeld,
                    OpKind::Release => {
                        let was_held = holders[name] == Some(op.id);
                        if was_held { holders[name] = None; }
                        Outcome::Released { was_held }
                    }
                };
                leases.handle_outcome(now, op.id, op.seq, outcome);
            }
            leases.handle_timeout(now);
            while leases.poll_cancelled_op().is_some() {}
            take_events(&mut leases);
            for name in 0..3u8 {
                let held = open_requests.iter().filter(|(id, lock)| *lock == name && leases.is_held_at(*id, now));
                prop_assert!(held.count() <= 1);
            }
            prop_assert!(!leases.timer().is_due(now));
            prop_assert_eq!(leases.holds_any_lock(), open_requests.iter().any(|(id, _)| leases.lease(*id).is_some_and(|lease| lease.valid_until().is_some())));
        }
        for (id, _) in open_requests {
            leases.drop_guard(now, id);
        }
        for op in ops {
            leases.handle_outcome(now, op.id, op.seq, Outcome::Released { was_held: true });
        }
        for _ in 0..4 {
            grant_all(&mut leases, now);
            while leases.poll_cancelled_op().is_some() {}
        }
        prop_assert!(leases.is_empty(), "{:?}", leases);
    }
}

#[test]
fn token_has_the_time_of_its_attempt_and_is_recognized_after_a_refusal() {
    let mut leases = leases();
    let id = acquire(&mut leases, START, b"a", Wait::Forever);
    leases.slots[id.index()].requested_at_ms = 7;
    let tokens = [1, 2, 3].map(|attempt| {
        let now = START + MS * 1_000 * attempt;
        leases.handle_timeout(now);
        let op = leases.poll_op(now).unwrap();
        let refused = Outcome::Refused {
            own_attempt: None,
            remaining: None,
            will_notify: false,
        };
        leases.handle_outcome(now, id, op.seq, refused);
        leases.tokens(id).unwrap().token(attempt)
    });
    assert!(tokens[2].as_bytes().starts_with(b"tn1:p:3007:"));
    assert_eq!(
        leases.slots[id.index()]
            .extras
            .as_ref()
            .unwrap()
            .tokens
            .len(),
        1
    );
    assert_eq!(leases.identify_holder(id, tokens[0].as_bytes()), Some(1));
    assert_eq!(
        leases.tokens(id).unwrap().token(1).as_bytes(),
        tokens[0].as_bytes()
    );
}

fn shared(sharing: Sharing) -> Options {
    Options {
        sharing,
        ..Options::default()
    }
}

fn take_ops(leases: &mut LeaseTable, now: Tick) -> Vec<Op> {
    core::iter::from_fn(|| leases.poll_op(now)).collect()
}

#[test]
fn rule_s20_readers_enter_together_but_not_before_an_earlier_writer() {
    let mut leases = leases();
    let (reader, writer) = (Sharing::Unlimited, Sharing::Exclusive);
    let ids = [reader, reader, reader, reader, writer, reader]
        .map(|it| acquire_with(&mut leases, START, b"a", Wait::Forever, shared(it)));
    let [first] = take_ops(&mut leases, START)[..] else {
        panic!("only the first request makes an attempt");
    };
    leases.handle_outcome(
        START,
        first.id,
        first.seq,
        Outcome::Granted { sent_at: START },
    );
    let ops = take_ops(&mut leases, START);
    // Only the first takes a place in the store's queue.
    let attempts = Vec::from_iter(ops.iter().map(|op| (op.id, op.waits)));
    assert_eq!(attempts, [(ids[1], true), (ids[2], false), (ids[3], false)]);
}

#[test]
fn rule_s9_only_the_first_waiter_makes_attempts_while_all_permits_are_taken() {
    let (mut leases, options) = (leases(), shared(Sharing::Limited(9)));
    let ids = [(); 50].map(|()| acquire_with(&mut leases, START, b"a", Wait::Forever, options));
    let first = leases.poll_op(START).unwrap();
    leases.handle_outcome(
        START,
        first.id,
        first.seq,
        Outcome::Granted { sent_at: START },
    );
    for op in take_ops(&mut leases, START) {
        leases.handle_outcome(START, op.id, op.seq, REFUSED);
    }
    for step in 0..50 {
        let now = START + MS * 3 * step;
        leases.handle_key_changed(now, b"lock:a");
        leases.handle_timeout(now);
        let [op] = take_ops(&mut leases, now)[..] else {
            panic!("one attempt");
        };
        assert_eq!(op.id, ids[1]);
        leases.handle_outcome(now, op.id, op.seq, REFUSED);
    }
}

#[test]
fn rule_s10_companion_whose_wait_ends_during_its_attempt_times_out() {
    let (mut leases, options) = (leases(), shared(Sharing::Limited(9)));
    let ids = [(); 3].map(|()| acquire_with(&mut leases, START, b"a", Wait::For(MS), options));
    let first = leases.poll_op(START).unwrap();
    leases.handle_outcome(
        START,
        first.id,
        first.seq,
        Outcome::Granted { sent_at: START },
    );
    assert_eq!(take_ops(&mut leases, START).len(), 2);
    leases.handle_timeout(START + MS);
    let end = core::iter::from_fn(|| leases.poll_event()).find(|event| event.id == ids[2]);
    assert_matches!(end.unwrap().kind, EventKind::TimedOut(_));
}

/// Passes a lock on for 2 s, with a round trip of 1 ms, after a rival has had it. Each request
/// waits for `wait`. Returns the number of grants before each pause, and the number of timeouts.
fn pass_on(mut leases: LeaseTable, wait: Wait) -> (Vec<u32>, usize) {
    let (mut turns, mut timeouts, mut in_flight) = (std::vec![0], 0, Vec::<Op>::new());
    acquire(&mut leases, START, b"a", wait);
    let first = leases.poll_op(START).unwrap();
    leases.handle_outcome(START, first.id, first.seq, REFUSED);
    leases.handle_key_changed(START, b"lock:a");
    for step in 0..2_000 {
        let now = START + MS * step;
        for op in in_flight {
            let outcome = match op.kind {
                OpKind::Release => Outcome::Released { was_held: true },
                _ => Outcome::Granted { sent_at: now - MS },
            };
            leases.handle_outcome(now, op.id, op.seq, outcome);
        }
        leases.handle_timeout(now);
        while let Some(event) = leases.poll_event() {
            if matches!(event.kind, EventKind::Acquired { .. }) {
                *turns.last_mut().unwrap() += 1;
                acquire(&mut leases, now, b"a", wait);
                leases.release(now, event.id);
            }
            timeouts += usize::from(matches!(event.kind, EventKind::TimedOut(_)));
        }
        in_flight = take_ops(&mut leases, now);
        if in_flight.is_empty() && turns.last() != Some(&0) {
            turns.push(0);
        }
    }
    (turns, timeouts)
}

#[test]
fn rule_s28_queue_pauses_after_each_turn_and_turns_grow_without_rivals() {
    let (turns, _) = pass_on(leases(), Wait::Forever);
    assert_eq!(turns[..5], [21, 40, 80, 112, 112]);
    let alone = crate::internal::without_rivals(leases());
    assert_eq!(pass_on(alone, Wait::Forever), (std::vec![1_999], 0));
}

#[test]
fn rule_s28_waiters_with_little_time_put_the_pause_off_but_not_for_ever() {
    let (turns, timeouts) = pass_on(leases(), Wait::For(MS * 7));
    assert_eq!((turns[0], timeouts), (21 + 16, 0));
}
