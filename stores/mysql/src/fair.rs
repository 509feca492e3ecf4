//! Fair locks, which are granted in the order of the requests.
//!
//! The statements run in a transaction that has [locked](crate::sql::begin) the row of the lock,
//! and after `@now_us` was set to the time. They store what they have read in session variables.
//!
//! An attempt that can [only join the queue](AttemptParameters::only_joins) does not lock that row,
//! so that the holder never waits behind a crowd of waiters. The variable `@joins` is set for such
//! an attempt. If the lock is released before it commits, the waiter finds it free.

use tenure_client::engine::Bytes;
use tenure_core::internal::server_code;
use tenure_core::store::Waiter;

use crate::key_row::Select;
use crate::queue::{AttemptParameters, first, join};
use crate::shared;
use crate::sql::{DAY_US, Hex, NOW, clamp, fill, list};

/// Returns statements that acquire the lock if it is the turn of this request, and otherwise add
/// the request to the queue. If they are executed twice, the request may already have the lock.
pub(crate) fn acquire(request: &AttemptParameters<'_>) -> String {
    // A new fencing token exceeds the last one and the floor, and is at least the server's time.
    // None is issued if the last one or the floor is more than a day ahead of that time.
    let (fence, fence_ok) = match request.floor.map(clamp) {
        None => ("fence".to_owned(), "true".to_owned()),
        Some(floor) => (
            format!("if(@grants, greatest(fence + 1, @now_us, {floor} + 1), fence)"),
            format!("greatest(@fence, {floor}) <= @now_us + {DAY_US}"),
        ),
    };

    // If this message hands the lock over to the first waiter, that waiter no longer counts.
    let full = request.full("@waiters - (not @taken)");
    let select = Select {
        now: "@now_us",
        is_own: "@grants",
        is_turn: "@turn",
        is_full: &full,
        ahead: &request.ahead(),
        ..Select::ROW
    };

    fill(
        server_code!(Sql, "statements/", "acquire_fair.sql", []),
        &[
            ("name", &Hex(request.key)),
            ("token", &Hex(&request.token)),
            ("ttl", &request.ttl_us),
            ("waiting", &request.waiting()),
            ("came", &request.came()),
            ("fence", &fence),
            ("fence_ok", &fence_ok),
            ("first", &first(request.key)),
            ("join", &request.join(&full)),
            ("select", &select.of([request.key])),
        ],
    )
}

/// Returns statements that hand the lock over to the first waiter if it has one of the tokens
/// `own`. The request `leaving` leaves the queue, and `next` joins it. They select the state before
/// the release.
pub(crate) fn release(
    key: &[u8],
    own: &[Bytes],
    leaving: &[u8],
    next: Option<&(Bytes, Waiter)>,
) -> String {
    let select = Select {
        now: "@now_us",
        // The request was only waiting. Without it, the waiters behind it may be able to share the
        // lock.
        admits: "left(lock_row.token, 1) = '*' and lock_row.until_us > @now_us",
        ..Select::ROW
    };
    fill(
        server_code!(Sql, "statements/", "release_fair.sql", []),
        &[
            ("name", &Hex(key)),
            ("own", &list(own.to_vec())),
            ("leaving", &Hex(leaving)),
            ("join", &join(key, next, "true")),
            ("first", &first(key)),
            ("select", &select.of([key])),
        ],
    )
}

/// Returns statements that keep the places of these waiters, and select the state of each lock.
/// They need no transaction and do not lock the row of the lock, so that the holder does not wait
/// for them. Their cost does not grow with the queue.
pub(crate) fn keep_places(requests: &[AttemptParameters<'_>]) -> String {
    let place = |request: &AttemptParameters<'_>| {
        format!(
            "name = {} and token = {}",
            Hex(request.key),
            request.waiting()
        )
    };
    let select = |request: &AttemptParameters<'_>| {
        let admits = request
            .sharing
            .is_shared()
            .then(|| shared::finds_room(&request.waiting()));
        let select = Select {
            is_own: &format!(
                "exists (select 1 from tenure_queue where {} and alive_us > {NOW})",
                place(request)
            ),
            admits: admits.as_deref().unwrap_or("0"),
            ..Select::ROW
        };
        select.of([request.key])
    };
    format!(
        "update tenure_queue set alive_us = {NOW} + lease_us where ({}) and alive_us > {NOW};{}",
        Vec::from_iter(requests.iter().map(place)).join(" or "),
        String::from_iter(requests.iter().map(select)),
    )
}
