//! Fair locks, which are granted in the order of the requests.
//!
//! The statements run in a transaction that has [locked](crate::table::begin) the row of the lock, and after `@us` was set to the time. They store what they have read in session
//! variables.
//!
//! An attempt that can [only join the queue](AttemptParameters::only_joins) does not lock that row, so that the holder never waits behind a
//! crowd of waiters. The variable `@joins` is set for such an attempt. If the lock is released before it commits, the waiter finds it free.

use tenure_client::engine::{Bytes, Command};
use tenure_core::config::Sharing;
use tenure_core::store::{QueueOptions, Waiter};

use crate::key_row::Select;
use crate::plain::new_token;
use crate::shared;
use crate::table::{DAY_US, Hex, NOW, clamp, list, micros};

/// A request to acquire a lock, with the values for its statements.
pub(crate) struct AttemptParameters<'a> {
    pub(crate) key: &'a [u8],
    /// The token to write if the lock is granted.
    pub(crate) token: Bytes,
    pub(crate) ttl_us: i64,
    pub(crate) floor: Option<u64>,
    pub(crate) sharing: Sharing,
    /// The token under which the request waits, and its place in the queue. `None` if it does not wait.
    pub(crate) waiter: Option<(Bytes, Waiter)>,
    pub(crate) max_waiters: Option<u32>,
}

impl<'a> AttemptParameters<'a> {
    pub(crate) fn of(command: &Command<'a>, queue: QueueOptions) -> AttemptParameters<'a> {
        let waiting = || command.tokens.waiter_token().as_bytes().into();
        AttemptParameters {
            key: command.key,
            token: new_token(command),
            ttl_us: micros(command.ttl),
            floor: command.fence,
            sharing: command.sharing,
            waiter: queue.waiter.map(|waiter| (waiting(), waiter)),
            max_waiters: queue.max_waiters,
        }
    }

    /// Returns the token under which the request waits, as SQL.
    pub(crate) fn waiting(&self) -> String {
        list(self.waiter.iter().map(|(token, _)| &**token))
    }

    /// Returns the token of the waiter that must be served before this request, as SQL. For an exclusive lock this is the previous waiter,
    /// with a limit of three holders the third one before it, and for a reader the nearest writer.
    pub(crate) fn ahead(&self) -> String {
        let (name, waiting) = (Hex(self.key), self.waiting());
        let (kind, offset) = match self.sharing.max_holders() {
            u32::MAX => (" and q.most = 1", 0),
            most => ("", most.saturating_sub(1)),
        };
        format!(
            "(select q.token from tenure_queue m join tenure_queue q on q.name = {name} and (q.came_us, q.token) < (m.came_us, m.token)
              where m.name = {name} and m.token = {waiting} and q.alive_us > @us{kind}
              order by q.came_us desc, q.token desc limit 1 offset {offset})"
        )
    }

    /// Returns the condition, as SQL, that the attempt changes nothing but the place of its request in the queue. `None` if it does not wait,
    /// or if the waiters must be counted. `earlier` are the tokens of its unanswered attempts.
    pub(crate) fn only_joins(&self, earlier: Vec<Bytes>) -> Option<String> {
        let (waiting, waiter) = self
            .waiter
            .as_ref()
            .filter(|_| self.max_waiters.is_none())?;
        let (name, waited) = (Hex(self.key), micros(waiter.waited));
        let own = list(
            earlier
                .into_iter()
                .chain([self.token.clone(), waiting.clone()]),
        );
        let has_no_room = match self.sharing.is_shared() {
            false => "true".to_owned(),
            true => format!(
                "(select min(came_us) from tenure_queue where name = {name}) < least({NOW} - {waited},
                  ifnull((select came_us from tenure_queue where name = {name} and token = {}), {NOW}))",
                Hex(waiting)
            ),
        };
        Some(format!(
            "ifnull((select token not in ({own})
                and not exists (select 1 from tenure_queue where name = {name} and alive_us <= {NOW})
                and not exists (select 1 from tenure_holders where name = {name} and until_us <= {NOW})
                and not exists (select 1 from tenure_holders where name = {name} and token in ({own}))
                and (left(token, 1) <> '*' or {has_no_room})
              from tenure_locks where name = {name} and until_us > {NOW}), false)"
        ))
    }

    /// Returns the time at which the request came, as SQL. `@since` is the time at which it joined the queue.
    pub(crate) fn came(&self) -> String {
        let waiting = self
            .waiter
            .as_ref()
            .map_or(0, |(_, waiter)| micros(waiter.waited));
        format!("least(ifnull(@since, @us), @us - {waiting})")
    }

    /// Returns the condition, as SQL, that the request cannot join the queue because it is full. `others` is the number of other waiters.
    pub(crate) fn full(&self, others: &str) -> String {
        match self.waiter.as_ref().and(self.max_waiters) {
            Some(most) => format!("(not @turn and @since is null and {others} >= {most})"),
            None => "false".to_owned(),
        }
    }

    /// Returns the statement that adds the request to the queue if its turn has not come.
    pub(crate) fn join(&self, full: &str) -> String {
        let condition = format!("not @turn and not {full}");
        join(self.key, self.waiter.as_ref(), &condition)
    }
}

/// Returns statements that acquire the lock if it is the turn of this request, and otherwise add the request to the queue. If they are
/// executed twice, the request may already have the lock.
pub(crate) fn acquire(request: &AttemptParameters<'_>) -> String {
    let (name, token, ttl) = (Hex(request.key), Hex(&request.token), request.ttl_us);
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
    let select = Select {
        now: "@us",
        is_own: "@grants",
        is_turn: "@turn",
        is_full: &full,
        ahead: &request.ahead(),
        ..Select::ROW
    };
    let locked = format!("if(@joins, null, {name})");
    format!(
        "select l.token, l.until_us > @us, l.fence, f.token, f.came_us, f.lease_us, m.came_us,
            (select count(*) from tenure_queue where name = {name} and alive_us > @us)
          into @token, @taken, @fence, @first, @first_came, @first_lease, @since, @waiters
          from tenure_locks l left join {first} f on true
          left join tenure_queue m on m.name = {name} and m.token = {waiting} and m.alive_us > @us
          where l.name = {name};
        set @turn = not @joins and ifnull(if(@taken, @token in ({token}, {waiting}), @first is null or @first = {waiting}
          or ({waiting} is not null and {came} < @first_came)), false);
        set @grants = @turn and {fence_ok};
        update tenure_locks set fence = {fence}, token = if(@grants, {token}, if(@turn, '', @first)),
            until_us = if(@grants, @us + {ttl}, if(@turn, 0, @us + @first_lease))
          where name = {locked} and (@grants or not @taken);
        delete from tenure_queue where name = {locked}
          and (alive_us <= @us or token = if(@turn, if({fence_ok}, {waiting}, null), if(@taken, null, @first)));
        delete from tenure_holders where name = if(left(@token, 1) = '*', {locked}, null) and until_us <= @us;
        {join}{select}",
        first = first(request.key),
        join = request.join(&full),
        select = select.of([request.key]),
    )
}

/// Returns statements that hand the lock over to the first waiter if it has one of the tokens `own`. The request `leaving` leaves the queue,
/// and `next` joins it. They select the state before the release.
pub(crate) fn release(
    key: &[u8],
    own: &[Bytes],
    leaving: &[u8],
    next: Option<&(Bytes, Waiter)>,
) -> String {
    let (name, leaving) = (Hex(key), Hex(leaving));
    let select = Select {
        now: "@us",
        // The request was only waiting. Without it, the waiters behind it may be able to share the lock.
        admits: "left(l.token, 1) = '*' and l.until_us > @us",
        ..Select::ROW
    };
    format!(
        "delete from tenure_queue where name = {name} and (alive_us <= @us or token = {leaving});
        {join}
        select l.token in ({own}) or (l.token = {leaving} and l.until_us > @us), f.token, f.lease_us into @gives, @first, @lease
          from tenure_locks l left join {first} f on true where l.name = {name};
        {select}
        delete from tenure_queue where name = {name} and token = if(@gives, @first, null);
        update tenure_locks set token = ifnull(@first, ''), until_us = if(@first is null, 0, @us + @lease)
          where name = {name} and @gives;",
        join = join(key, next, "true"),
        first = first(key),
        own = list(own.to_vec()),
        select = select.of([key]),
    )
}

/// Returns statements that keep the places of these waiters, and select the state of each lock. They need no transaction and do not lock
/// the row of the lock, so that the holder does not wait for them. Their cost does not grow with the queue.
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

/// Returns a subquery with the first waiter in the queue.
pub(crate) fn first(key: &[u8]) -> String {
    let name = Hex(key);
    format!(
        "(select * from tenure_queue where name = {name} and alive_us > @us order by came_us, token limit 1)"
    )
}

/// Returns the statement that adds a waiter to the queue, or keeps its place, if `condition` is true.
pub(crate) fn join(key: &[u8], waiter: Option<&(Bytes, Waiter)>, condition: &str) -> String {
    let Some((token, waiter)) = waiter else {
        return String::new();
    };
    let (name, token, lease) = (Hex(key), Hex(token), micros(waiter.lease));
    let came = format!("@us - {}", micros(waiter.waited));
    let most = waiter.sharing.max_holders();
    format!(
        "insert into tenure_queue (name, token, came_us, alive_us, lease_us, most)
          select {name}, {token}, {came}, @us + {lease}, {lease}, {most} from dual where {condition}
          on duplicate key update came_us = least(came_us, {came}), alive_us = @us + {lease};"
    )
}
