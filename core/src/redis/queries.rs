//! Sends queries. Queries and lease operations share one connection.

use super::RedisClient;
use super::node::withdraw;
use super::query_hooks::QueryHooks;
use crate::commands::QueryExchange;
use crate::error::ConfigError;
use crate::queries::{Queries, Query, QueryId};
use crate::time::Tick;

pub(super) const HOOKS: QueryHooks = QueryHooks {
    submit_step: |client, now, id| {
        if !client.tables.defers(id, u32::MAX) {
            (client.node).submit_query_step(now, &mut client.tables, id, &[]);
        }
    },
    end_writes: RedisClient::end_writes,
    handle_reply: QueryExchange::handle_or_hold,
    is_unanswered_change: Queries::is_unanswered_change,
    handle_no_reply: Queries::handle_no_reply,
    handle_connection_failed: Queries::handle_connection_failed,
    handle_timeout: RedisClient::handle_query_timeouts,
    close: RedisClient::close_queries,
};

impl RedisClient {
    /// Starts a query. Every query produces an [`Output::Query`](super::Output::Query), even if the
    /// client is closed.
    ///
    /// If there is no connection, the query waits for one. The timeout of a query is the sum of the
    /// connect timeout and the reply timeout. For a list query, each page of results restarts the
    /// timeout.
    ///
    /// If the connection is lost, the client retries read-only queries. A query that releases a
    /// lock is retried only if it has not been sent yet. Otherwise it fails with
    /// [`Failure::OutcomeUnknown`](crate::error::Failure::OutcomeUnknown).
    ///
    /// ```
    /// use tenure_core::queries::Query;
    /// use tenure_core::redis::{RedisClient, RedisConfig};
    /// use tenure_core::names::Names;
    /// use tenure_core::time::Tick;
    ///
    /// let mut redis = RedisClient::new(RedisConfig::new(Names::new("lock:", "doc")?), 1);
    /// let id = redis.start_query(
    ///     Tick::ZERO,
    ///     &Query::List {
    ///         start: b"order:".into(),
    ///         limit: 100,
    ///     },
    /// )?;
    /// // The result is no longer needed.
    /// redis.cancel_query(id);
    /// # Ok::<(), tenure_core::error::ConfigError>(())
    /// ```
    ///
    /// # Errors
    /// [`ConfigError::Name`] if the name is not valid. The client then sends no query.
    pub fn start_query(&mut self, now: Tick, query: &Query) -> Result<QueryId, ConfigError> {
        let id = self.tables.queries.start_query(now, query)?;
        self.tables.query_hooks = &HOOKS;
        if self.tables.leases.is_closed() {
            self.close_queries();
        }
        Ok(id)
    }

    /// Cancels a query. The client reports no result for it. A cancelled `ForceRelease` or
    /// `ReleaseByToken` query may still release the lock if the client has already started to send
    /// the command.
    pub fn cancel_query(&mut self, id: QueryId) {
        let (queries, mut withdraw) = self.queries_and_withdrawal();
        queries.cancel_query(id, withdraw(id));
        drop(withdraw);
        self.end_writes(self.tables.leases.now());
    }

    pub(super) fn close_queries(&mut self) {
        let (queries, withdraw) = self.queries_and_withdrawal();
        queries.close(withdraw);
    }

    fn handle_query_timeouts(&mut self, now: Tick) {
        let (queries, withdraw) = self.queries_and_withdrawal();
        queries.handle_timeout(now, withdraw);
    }

    /// Returns the queries, and a function that keeps a step from being sent. That function returns
    /// `false` if it is too late.
    fn queries_and_withdrawal(&mut self) -> (&mut Queries, impl FnMut(QueryId) -> bool) {
        let is_routing = self.is_routing();
        let node = &mut self.node;
        let router = &mut self.router;
        let withdraw = move |id| match router {
            Some(router) if is_routing => (router.hooks.withdraw_query)(router, id),
            _ => withdraw(&mut node.connection, id),
        };
        (&mut self.tables.queries, withdraw)
    }
}
