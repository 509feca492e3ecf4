//! Which requests of one process `max_waiters` refuses, and when.

use super::*;

fn at_most(max_waiters: u32, sharing: Sharing) -> Options {
    Options {
        max_waiters: Some(max_waiters),
        fair_waiter_lease: Some(MS * 1_000),
        sharing,
        ..Options::NONE
    }
}

fn request(leases: &mut LeaseTable, count: usize, options: Options) -> Vec<LeaseId> {
    let ids = (0..count).map(|_| acquire_with(leases, START, b"a", Wait::Forever, options));
    ids.collect()
}

fn answer(leases: &mut LeaseTable, outcome: Outcome) {
    let op = leases.poll_op(START).unwrap();
    leases.handle_outcome(START, op.id, op.seq, outcome);
}

fn take_refused(leases: &mut LeaseTable) -> Vec<LeaseId> {
    let mut events = take_events(leases);
    events
        .retain(|it| matches!(&it.kind, EventKind::Failed(it) if it.failure == Failure::QueueFull));
    events.iter().map(|event| event.id).collect()
}

#[test]
fn silent_store_leaves_the_limit_and_max_waiters_pending() {
    for (sharing, pending) in [
        (Sharing::Exclusive, 3),
        (Sharing::limited(5), 7),
        (Sharing::Unlimited, 2),
    ] {
        let mut leases = leases();
        let ids = request(&mut leases, 20, at_most(2, sharing));
        assert_eq!(take_refused(&mut leases), ids[pending..], "{sharing:?}");
    }
}

#[test]
fn rule_s19_excess_is_refused_once_the_lock_is_known_to_be_taken() {
    let options = at_most(2, Sharing::limited(5));
    for max_waiters in [Some(2), None] {
        let mut leases = leases();
        request(
            &mut leases,
            1,
            Options {
                max_waiters,
                ..options
            },
        );
        let ids = request(&mut leases, 6, options);
        request(&mut leases, 1, Options::NONE);
        assert_eq!(take_refused(&mut leases), []);
        answer(&mut leases, REFUSED);
        assert_eq!(take_refused(&mut leases), ids[1..]);

        let late = request(&mut leases, 1, options);
        assert_eq!(take_refused(&mut leases), late);

        // An attempt that only keeps the waiter's place is no sign of a free lock.
        leases.handle_timeout(START + MS * 400);
        assert!(leases.poll_op(START).is_some());
        let late = request(&mut leases, 1, options);
        assert_eq!(take_refused(&mut leases), late);
    }
}

#[test]
fn excess_is_refused_when_the_permits_run_out() {
    let mut leases = leases();
    let ids = request(&mut leases, 7, at_most(2, Sharing::limited(5)));
    answer(&mut leases, Outcome::Granted { sent_at: START });
    assert_eq!(take_refused(&mut leases), []);
    answer(&mut leases, REFUSED);
    assert_eq!(take_refused(&mut leases), ids[3..]);
}

#[test]
fn excess_is_refused_when_the_queue_of_the_store_is_full() {
    let mut leases = leases();
    let ids = request(&mut leases, 7, at_most(2, Sharing::limited(5)));
    let full = Outcome::Failed {
        failure: Failure::QueueFull,
        maybe_executed: false,
    };
    answer(&mut leases, full);
    assert_eq!(take_refused(&mut leases), [&ids[..1], &ids[3..]].concat());
}

#[test]
fn excess_is_refused_when_a_writer_of_this_process_gets_the_lock() {
    for wait in [Wait::Forever, Wait::Now] {
        let mut leases = leases();
        acquire(&mut leases, START, b"a", wait);
        let ids = request(&mut leases, 5, at_most(2, Sharing::limited(5)));
        assert_eq!(take_refused(&mut leases), []);
        answer(&mut leases, Outcome::Granted { sent_at: START });
        assert_eq!(take_refused(&mut leases), ids[2..], "{wait:?}");
    }
}

#[test]
fn permits_of_this_process_are_known_to_be_taken() {
    for (max_waiters, limit, admitted) in [(1, 3, 2), (2, 5, 5)] {
        let mut leases = leases();
        let options = at_most(max_waiters, Sharing::limited(limit));
        request(&mut leases, 2, options);
        assert_eq!(grant_all(&mut leases, START).len(), 2);
        let ids = request(&mut leases, 7, options);
        assert_eq!(take_refused(&mut leases), ids[admitted..]);
    }
}
