//! How the code that every client runs calls the code for queries.
//!
//! A client gets these functions with its first query. So the linker leaves them out of a program
//! that starts none, which it could not do after a direct call.

use core::fmt;

use super::RedisClient;
use crate::commands::{Capabilities, Hold, QueryExchange};
use crate::connection::Response;
use crate::error::{ConnectionFault, Failure};
use crate::leases::LeaseTable;
use crate::queries::{Queries, QueryId};
use crate::store::ErrorText;
use crate::time::Tick;

pub(super) struct QueryHooks {
    pub(super) submit_step: fn(&mut RedisClient, Tick, QueryId),
    pub(super) end_writes: fn(&mut RedisClient, Tick),
    pub(super) handle_reply: fn(
        &Response<'_, QueryExchange>,
        Tick,
        &mut Queries,
        &mut LeaseTable,
        &mut Capabilities,
        Hold<'_>,
    ),
    pub(super) is_unanswered_change: fn(&Queries, QueryId) -> bool,
    pub(super) handle_no_reply: fn(&mut Queries, QueryId, bool, ConnectionFault),
    pub(super) handle_connection_failed: fn(&mut Queries, Failure, ErrorText),
    pub(super) handle_timeout: fn(&mut RedisClient, Tick),
    pub(super) close: fn(&mut RedisClient),
}

impl QueryHooks {
    /// Before the first query.
    pub(super) const UNUSED: QueryHooks = QueryHooks {
        submit_step: |_, _, _| {},
        end_writes: |_, _| {},
        handle_reply: |_, _, _, _, _, _| {},
        is_unanswered_change: |_, _| false,
        handle_no_reply: |_, _, _, _| {},
        handle_connection_failed: Queries::note_connection_failure,
        handle_timeout: |_, _| {},
        close: |_| {},
    };
}

// Addresses would differ from run to run.
impl fmt::Debug for QueryHooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("QueryHooks")
    }
}
