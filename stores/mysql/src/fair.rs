//! Fair locks, which are granted in the order of the requests.
//!
//! To acquire or to release a lock takes one message, which is one transaction. It locks the row of the lock first, so that its other
//! statements see all earlier changes. They store what they have read in session variables.

use tenure_client::engine::{Bytes, StoreError};
use tenure_core::config::Sharing;
use tenure_core::store::Waiter;

use crate::connection::BEGIN;
use crate::table::{DAY_US, Hex, MySqlKeyRow, MySqlTable, NOW, clamp, columns, list, micros};

/// A request to acquire a lock, with the values for its statements.
pub(crate) struct AttemptParameters<'a> {
    pub(crate) key: &'a [u8],
    /// The token to write if the lock is granted.
    pub(crate) token: &'a [u8],
    pub(crate) ttl_us: i64,
    pub(crate) floor: Option<u64>,
    pub(crate) sharing: Sharing,
    /// The token under which the request waits, and its place in the queue. `None` if it does not wait.
    pub(crate) waiter: Option<(&'a [u8], Waiter)>,
    pub(crate) max_waiters: Option<u32>,
}

/// The result of an attempt.
pub(crate) struct MySqlAttemptOutcome {
    /// The state of the key after the request.
    pub(crate) state: MySqlKeyRow,
    /// Whether it was the turn of the request. If no fencing token can be issued, the lock is not granted even then.
    pub(crate) is_turn: bool,
    pub(crate) is_granted: bool,
    /// Whether the request wanted to wait, but the queue was full.
    pub(crate) is_full: bool,
}

impl AttemptParameters<'_> {
    /// Returns the token under which the request waits, as SQL.
    pub(crate) fn waiting(&self) -> String {
        self.waiter
            .map_or_else(|| "null".to_owned(), |(token, _)| Hex(token).to_string())
    }

    /// Returns the time at which the request came, as SQL. `@since` is the time at which it joined the queue.
    pub(crate) fn came(&self) -> String {
        let waiting = self.waiter.map_or(0, |(_, waiter)| micros(waiter.waited));
        format!("least(ifnull(@since, @us), @us - {waiting})")
    }

    /// Returns the condition, as SQL, that the request cannot join the queue because it is full. `others` is the number of other waiters.
    pub(crate) fn full(&self, others: &str) -> String {
        match self.waiter.and(self.max_waiters) {
            Some(most) => format!("(not @turn and @since is null and {others} >= {most})"),
            None => "false".to_owned(),
        }
    }

    /// Returns the statement that adds the request to the queue if its turn has not come.
    pub(crate) fn join(&self, full: &str) -> String {
        let condition = format!("not @turn and not {full}");
        self.waiter
            .map_or_else(String::new, |waiter| join(self.key, waiter, &condition))
    }
}

/// Acquires the lock if it is the turn of this request. Otherwise adds the request to the queue. If the message is executed twice, the
/// request may already have the lock.
pub(crate) fn acquire(
    table: &mut MySqlTable<'_>,
    request: &AttemptParameters<'_>,
) -> Result<MySqlAttemptOutcome, StoreError> {
    let (name, token, ttl) = (Hex(request.key), Hex(request.token), request.ttl_us);
    let waiting = request.waiting();
    let (fence, fence_ok) = match request.floor.map(clamp) {
        None => ("fence".to_owned(), "true".to_owned()),
        Some(floor) => (
            format!("if(@grants, greatest(fence + 1, @us, {floor} + 1), fence)"),
            format!("greatest(@fence, {floor}) <= @us + {DAY_US}"),
        ),
    };
    let came = request.came();
    // If this message hands the lock over to the first waiter, that waiter no longer counts.
    let full = request.full("@waiters - (not @taken)");
    let sql = format!(
        "{lock}
        select l.token, l.until_us > @us, l.fence, f.token, f.came_us, f.lease_us, m.came_us,
            (select count(*) from tenure_queue where name = {name} and alive_us > @us)
          into @token, @taken, @fence, @first, @first_came, @first_lease, @since, @waiters
          from tenure_locks l left join {first} f on true
          left join tenure_queue m on m.name = {name} and m.token = {waiting} and m.alive_us > @us
          where l.name = {name};
        set @turn = ifnull(if(@taken, @token in ({token}, {waiting}), @first is null or @first = {waiting}
          or ({waiting} is not null and {came} < @first_came)), false);
        set @grants = @turn and {fence_ok};
        update tenure_locks set fence = {fence}, token = if(@grants, {token}, if(@turn, '', @first)),
            until_us = if(@grants, @us + {ttl}, if(@turn, 0, @us + @first_lease))
          where name = {name} and (@grants or not @taken);
        delete from tenure_queue where name = {name}
          and (alive_us <= @us or token = if(@turn, if({fence_ok}, {waiting}, null), if(@taken, null, @first)));
        delete from tenure_holders where name = if(left(@token, 1) = '*', {name}, null) and until_us <= @us;
        {join}
        select {full}, @turn, @turn and {fence_ok}, {columns} from tenure_locks l where l.name = {name};
        commit",
        lock = lock(request.key),
        first = first(request.key),
        join = request.join(&full),
        columns = columns("@us"),
    );
    let (state, [is_full, is_turn, is_granted]) = table.flags(sql)?;
    Ok(MySqlAttemptOutcome {
        state,
        is_turn,
        is_granted,
        is_full,
    })
}

/// Hands the lock over to the first waiter if it has one of the tokens `own`. The request `leaving` leaves the queue, and `next` joins it.
/// Returns the state of the key before the release.
pub(crate) fn release(
    table: &mut MySqlTable<'_>,
    key: &[u8],
    own: &[Bytes],
    leaving: &[u8],
    next: Option<(&[u8], Waiter)>,
) -> Result<MySqlKeyRow, StoreError> {
    let (name, leaving) = (Hex(key), Hex(leaving));
    let sql = format!(
        "{lock}
        delete from tenure_queue where name = {name} and (alive_us <= @us or token = {leaving});
        {join}
        select l.token in ({own}) or (l.token = {leaving} and l.until_us > @us), f.token, f.lease_us into @gives, @first, @lease
          from tenure_locks l left join {first} f on true where l.name = {name};
        select {columns} from tenure_locks l where l.name = {name};
        delete from tenure_queue where name = {name} and token = if(@gives, @first, null);
        update tenure_locks set token = ifnull(@first, ''), until_us = if(@first is null, 0, @us + @lease)
          where name = {name} and @gives;
        commit",
        lock = lock(key),
        join = next.map_or_else(String::new, |next| join(key, next, "true")),
        first = first(key),
        own = list(own.iter().map(|token| &**token)),
        columns = columns("@us"),
    );
    table.state(sql)
}

/// Returns statements that lock the row of the lock, create it if it is missing, and then read the clock.
pub(crate) fn lock(key: &[u8]) -> String {
    let name = Hex(key);
    format!(
        "{BEGIN}insert into tenure_locks (name) values ({name}) on duplicate key update fence = fence;
        set @us = {NOW};"
    )
}

/// Returns a subquery with the first waiter in the queue.
pub(crate) fn first(key: &[u8]) -> String {
    let name = Hex(key);
    format!(
        "(select * from tenure_queue where name = {name} and alive_us > @us order by came_us, token limit 1)"
    )
}

/// Returns the statement that adds a waiter to the queue, or keeps its place, if `condition` is true.
pub(crate) fn join(key: &[u8], (token, waiter): (&[u8], Waiter), condition: &str) -> String {
    let (name, token, lease) = (Hex(key), Hex(token), micros(waiter.lease));
    let came = format!("@us - {}", micros(waiter.waited));
    let most = waiter.sharing.max_holders();
    format!(
        "insert into tenure_queue (name, token, came_us, alive_us, lease_us, most)
          select {name}, {token}, {came}, @us + {lease}, {lease}, {most} from dual where {condition}
          on duplicate key update came_us = least(came_us, {came}), alive_us = @us + {lease};"
    )
}
