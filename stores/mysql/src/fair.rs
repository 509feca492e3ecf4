//! Fair locks, which are granted in the order of the requests.
//!
//! The statements run in a transaction that has [locked](crate::sql::begin) the row of the lock,
//! and after `@now_us` was set to the time. They store what they have read in session variables.
//!
//! An attempt that can [only join the queue](AttemptParameters::only_joins) does not lock that row,
//! so that the holder never waits behind a crowd of waiters. The variable `@joins` is set for such
//! an attempt. If the lock is released before it commits, the waiter finds it free.

use tenure_client::engine::Bytes;
use tenure_core::store::Waiter;

use crate::key_row::Select;
use crate::queue::{AttemptParameters, first, join};
use crate::shared;
use crate::sql::{DAY_US, Hex, NOW, clamp, list};

/// Returns statements that acquire the lock if it is the turn of this request, and otherwise add
/// the request to the queue. If they are executed twice, the request may already have the lock.
pub(crate) fn acquire(request: &AttemptParameters<'_>) -> String {
    let name = Hex(request.key);
    let token = Hex(&request.token);
    let ttl = request.ttl_us;
    let waiting = request.waiting();

    // A new fencing token exceeds the last one and the floor, and is at least the server's time.
    // None is issued if the last one or the floor is more than a day ahead of that time.
    let (fence, fence_ok) = match request.floor.map(clamp) {
        None => ("fence".to_owned(), "true".to_owned()),
        Some(floor) => (
            format!("if(@grants, greatest(fence + 1, @now_us, {floor} + 1), fence)"),
            format!("greatest(@fence, {floor}) <= @now_us + {DAY_US}"),
        ),
    };

    let came = request.came();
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

    // The statements read the lock and the queue, and decide whose turn it is. A free lock goes to
    // this request or to the first waiter. For an attempt that only joins, `locked` matches no row.
    let locked = format!("if(@joins, null, {name})");
    format!(
        "select lock_row.token, lock_row.until_us > @now_us, lock_row.fence, first_waiter.token, first_waiter.came_us, first_waiter.lease_us, own_place.came_us,
            (select count(*) from tenure_queue where name = {name} and alive_us > @now_us)
          into @token, @taken, @fence, @first, @first_came, @first_lease, @since, @waiters
          from tenure_locks lock_row left join {first} first_waiter on true
          left join tenure_queue own_place on own_place.name = {name} and own_place.token = {waiting} and own_place.alive_us > @now_us
          where lock_row.name = {name};
        set @turn = not @joins and ifnull(if(@taken, @token in ({token}, {waiting}), @first is null or @first = {waiting}
          or ({waiting} is not null and {came} < @first_came)), false);
        set @grants = @turn and {fence_ok};
        update tenure_locks set fence = {fence}, token = if(@grants, {token}, if(@turn, '', @first)),
            until_us = if(@grants, @now_us + {ttl}, if(@turn, 0, @now_us + @first_lease))
          where name = {locked} and (@grants or not @taken);
        delete from tenure_queue where name = {locked}
          and (alive_us <= @now_us or token = if(@turn, if({fence_ok}, {waiting}, null), if(@taken, null, @first)));
        delete from tenure_holders where name = if(left(@token, 1) = '*', {locked}, null) and until_us <= @now_us;
        {join}{select}",
        first = first(request.key),
        join = request.join(&full),
        select = select.of([request.key]),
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
    let name = Hex(key);
    let leaving = Hex(leaving);
    let select = Select {
        now: "@now_us",
        // The request was only waiting. Without it, the waiters behind it may be able to share the
        // lock.
        admits: "left(lock_row.token, 1) = '*' and lock_row.until_us > @now_us",
        ..Select::ROW
    };
    format!(
        "delete from tenure_queue where name = {name} and (alive_us <= @now_us or token = {leaving});
        {join}
        select lock_row.token in ({own}) or (lock_row.token = {leaving} and lock_row.until_us > @now_us), first_waiter.token, first_waiter.lease_us into @gives, @first, @lease
          from tenure_locks lock_row left join {first} first_waiter on true where lock_row.name = {name};
        {select}
        delete from tenure_queue where name = {name} and token = if(@gives, @first, null);
        update tenure_locks set token = ifnull(@first, ''), until_us = if(@first is null, 0, @now_us + @lease)
          where name = {name} and @gives;",
        join = join(key, next, "true"),
        first = first(key),
        own = list(own.to_vec()),
        select = select.of([key]),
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
