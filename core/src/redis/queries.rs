//! Sends queries. Queries and lease operations share one connection.

use core::time::Duration;

use super::RedisClient;
use crate::commands::{Exchange, InfoSection, QueryExchange};
use crate::connection::Connection;
use crate::error::ConfigError;
use crate::queries::{Query, QueryId};
use crate::resp::encode_to;
use crate::time::Tick;

/// Says whether a request belongs to a lease, a query or a server check. Each reply carries the tag of its request.
#[derive(Clone, Copy, Debug)]
pub(super) enum RequestTag {
    Lease(Exchange),
    Query(QueryExchange),
    ServerCheck(InfoSection),
}

impl RedisClient {
    /// Starts a query. Every query produces an [`Output::Query`](super::Output::Query), even if the client is closed.
    ///
    /// If there is no connection, the query waits for one. The timeout of a query is the sum of the connect timeout and the reply timeout.
    /// For a list query, each page of results restarts the timeout, unless a lost connection has forced the query to start over.
    ///
    /// If the connection is lost, the client retries read-only queries. A query that releases a lock is retried only if it has not been
    /// sent yet. Otherwise it fails with [`Failure::OutcomeUnknown`](crate::error::Failure::OutcomeUnknown).
    ///
    /// ```
    /// use tenure_core::queries::Query;
    /// use tenure_core::redis::{RedisClient, RedisConfig};
    /// use tenure_core::names::Names;
    /// use tenure_core::time::Tick;
    ///
    /// let mut redis = RedisClient::new(RedisConfig::new(Names::new("lock:", "doc")?), 1);
    /// let id = redis.start_query(Tick::ZERO, &Query::List { start: b"order:".into(), limit: 100 })?;
    /// // The result is no longer needed.
    /// redis.cancel_query(id);
    /// # Ok::<(), tenure_core::error::ConfigError>(())
    /// ```
    ///
    /// # Errors
    /// [`ConfigError::Name`] if the name is not valid. The client then sends no query.
    pub fn start_query(&mut self, now: Tick, query: &Query) -> Result<QueryId, ConfigError> {
        let id = self.queries.start_query(now, query)?;
        if self.leases.is_closed() {
            self.queries.close(|id| withdraw(&mut self.connection, id));
        }
        Ok(id)
    }

    /// Cancels a query. The client reports no result for it. A cancelled `ForceRelease` or `ReleaseByToken` query may still release the
    /// lock if the client has already started to send the command.
    pub fn cancel_query(&mut self, id: QueryId) {
        let unsent = withdraw(&mut self.connection, id);
        self.queries.cancel_query(id, unsent);
    }

    /// Encodes the next step of a query.
    pub(super) fn submit_query_step(&mut self, id: QueryId) {
        let exchange = QueryExchange::new(&self.capabilities, id);
        let replica_delay = Duration::from_micros(self.replica_delay_us(None));
        let timeout = self.config.reply_timeout + replica_delay;
        let encode = |out: &mut _| exchange.commands(&self.queries, |args| encode_to(args, out));
        self.connection
            .submit(RequestTag::Query(exchange), timeout, encode);
    }
}

/// Removes the current step of a query from the transmit buffer. Returns `false` if part of the step has already been sent, or if it is not
/// in the buffer.
pub(super) fn withdraw(connection: &mut Connection<RequestTag>, id: QueryId) -> bool {
    connection.remove_unsent(|tag| matches!(tag, RequestTag::Query(step) if step.id == id))
}
