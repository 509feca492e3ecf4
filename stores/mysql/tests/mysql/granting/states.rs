//! Commands meet mixed limits, and rows that earlier commands have left behind.

use tenure_client::engine::{Action, Command, Reply};
use tenure_core::config::Sharing;
use tenure_support::wait::LONG;

use super::{GRANTED, KEY, Request, with_store};

/// The limits of the holders, those of further requests, and how many of these get a permit.
const MIXED_LIMITS: [(&[u32], &[u32], usize); 7] = [
    (&[2], &[2, 2], 1),
    (&[2], &[9, 9], 1),
    (&[9], &[2, 2], 1),
    (&[9], &[2, 9], 1),
    (&[2, 9], &[9], 0),
    (&[9, 9], &[2], 0),
    (&[4, 4], &[4, 4, 4], 2),
];

#[test]
fn rule_s20_lowest_limit_applies_to_attempts_and_to_waiters() {
    with_store(|store| {
        for (held, asked, granted) in MIXED_LIMITS {
            for has_queue in [false, true] {
                store.reset("*");
                for (number, limit) in held.iter().enumerate() {
                    store.add_share(&format!("holder {number}"), *limit);
                }

                if has_queue {
                    for (place, limit) in asked.iter().enumerate() {
                        store.add_waiter(&format!("waiter {place}"), place, *limit);
                    }
                    // Every release admits the waiters for which there is room.
                    store.execute(&[Request::new(0, Sharing::Unlimited).release()]);
                } else {
                    let request = |(number, limit)| Request::new(number, Sharing::Limited(limit));
                    let requests = Vec::from_iter((0..).zip(asked.iter().copied()).map(request));
                    store.execute(&Vec::from_iter(requests.iter().map(Request::try_acquire)));
                }

                let case = format!("{held:?}, {asked:?}, {has_queue}");
                assert_eq!(store.holders().len(), held.len() + granted, "{case}");
            }
        }
    });
}

/// A plain attempt takes an expired lock, and leaves the rows of its shares.
#[test]
fn rule_s3_old_share_gives_no_right_to_the_lock_of_a_writer() {
    let [old, other] = [1, 2].map(|number| Request::new(number, Sharing::Limited(9)));
    let batches: [&[Command<'_>]; 5] = [
        &[old.renew()],
        &[old.try_acquire()],
        &[old.release()],
        &[old.release(), other.release()],
        &[old.release(), other.try_acquire()],
    ];

    with_store(|store| {
        for commands in batches {
            store.reset("writer");
            store.add_share(&old.token(), 9);
            store.add_waiter("reader", 0, 9);
            let expire = "update tenure_holders set until_us = unix_timestamp() * 1e6";
            store.admin.sql(expire);

            let token = old.token().into_bytes();
            let removed = store.engine.force_release(KEY, "me", Some(&token), LONG);
            assert_eq!(removed.unwrap(), None);

            let replies = store.execute(commands);
            assert!(!replies.contains(&GRANTED), "{commands:?}");
            assert!(!replies.contains(&Reply::released(true)), "{commands:?}");

            let unchanged = "select token from tenure_locks where until_us = 9e15";
            assert_eq!(store.admin.sql(unchanged), ["writer"], "{commands:?}");
        }
    });
}

#[test]
fn no_fence_is_issued_from_a_counter_far_ahead_of_the_clock() {
    let request = Request::new(1, Sharing::Exclusive);
    let attempt = Action::Acquire {
        attempt: 1,
        queue: None,
    };
    let swap = Action::Swap {
        old_attempt: 1,
        new_attempt: 2,
    };

    with_store(|store| {
        for (token, command) in [
            ("", request.command(attempt)),
            ("", request.try_acquire()),
            ("", Request::new(2, Sharing::Unlimited).try_acquire()),
            (&*request.token(), request.command(swap)),
        ] {
            store.reset(token);
            store.admin.sql("update tenure_locks set fence = 8e15");

            let fence = Some(0);
            let reply = store.execute(&[Command { fence, ..command }]).remove(0);

            assert!(!matches!(reply, Reply::Granted { .. }), "{command:?}");
        }
    });
}
