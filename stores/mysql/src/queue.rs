//! The queue in `tenure_queue`, in which the requests for fair and shared locks wait.

use tenure_client::engine::{Bytes, Command};
use tenure_core::config::Sharing;
use tenure_core::store::{QueueOptions, Waiter};

use crate::plain::new_token;
use crate::sql::{Hex, NOW, list, micros};

/// A request to acquire a lock, with the values for its statements.
pub(crate) struct AttemptParameters<'a> {
    pub(crate) key: &'a [u8],
    /// The token to write if the lock is granted.
    pub(crate) token: Bytes,
    pub(crate) ttl_us: i64,
    pub(crate) floor: Option<u64>,
    pub(crate) sharing: Sharing,
    /// The token under which the request waits, and its place in the queue. `None` if it does not
    /// wait.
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

    /// Returns the token of the waiter that must be served before this request, as SQL. For an
    /// exclusive lock this is the previous waiter, with a limit of three holders the third one
    /// before it, and for a reader the nearest writer.
    pub(crate) fn ahead(&self) -> String {
        let name = Hex(self.key);
        let waiting = self.waiting();
        let (kind, offset) = match self.sharing.max_holders() {
            u32::MAX => (" and waiter.most = 1", 0),
            most => ("", most.saturating_sub(1)),
        };
        format!(
            "(select waiter.token from tenure_queue own_place join tenure_queue waiter on waiter.name = {name} and (waiter.came_us, waiter.token) < (own_place.came_us, own_place.token)
              where own_place.name = {name} and own_place.token = {waiting} and waiter.alive_us > @now_us{kind}
              order by waiter.came_us desc, waiter.token desc limit 1 offset {offset})"
        )
    }

    /// Returns the condition, as SQL, that the attempt changes nothing but the place of its request
    /// in the queue. `None` if it does not wait, or if the waiters must be counted. `earlier` are
    /// the tokens of its unanswered attempts.
    pub(crate) fn only_joins(&self, earlier: Vec<Bytes>) -> Option<String> {
        if self.max_waiters.is_some() {
            return None;
        }
        let (waiting, waiter) = self.waiter.as_ref()?;
        let name = Hex(self.key);
        let waited = micros(waiter.waited);
        let own = list(
            earlier
                .into_iter()
                .chain([self.token.clone(), waiting.clone()]),
        );
        let has_no_room = if self.sharing.is_shared() {
            format!(
                "(select min(came_us) from tenure_queue where name = {name}) < least({NOW} - {waited},
                  ifnull((select came_us from tenure_queue where name = {name} and token = {}), {NOW}))",
                Hex(waiting)
            )
        } else {
            "true".to_owned()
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

    /// Returns the time at which the request came, as SQL. `@since` is the time at which it joined
    /// the queue.
    pub(crate) fn came(&self) -> String {
        let waiting = self
            .waiter
            .as_ref()
            .map_or(0, |(_, waiter)| micros(waiter.waited));
        format!("least(ifnull(@since, @now_us), @now_us - {waiting})")
    }

    /// Returns the condition, as SQL, that the request cannot join the queue because it is full.
    /// `others` is the number of other waiters.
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

/// Returns a subquery with the first waiter in the queue.
pub(crate) fn first(key: &[u8]) -> String {
    let name = Hex(key);
    format!(
        "(select * from tenure_queue where name = {name} and alive_us > @now_us order by came_us, token limit 1)"
    )
}

/// Returns the statement that adds a waiter to the queue, or keeps its place, if `condition` is
/// true.
pub(crate) fn join(key: &[u8], waiter: Option<&(Bytes, Waiter)>, condition: &str) -> String {
    let Some((token, waiter)) = waiter else {
        return String::new();
    };
    let name = Hex(key);
    let token = Hex(token);
    let lease = micros(waiter.lease);
    let came = format!("@now_us - {}", micros(waiter.waited));
    let most = waiter.sharing.max_holders();
    format!(
        "insert into tenure_queue (name, token, came_us, alive_us, lease_us, most)
          select {name}, {token}, {came}, @now_us + {lease}, {lease}, {most} from dual where {condition}
          on duplicate key update came_us = least(came_us, {came}), alive_us = @now_us + {lease};"
    )
}
