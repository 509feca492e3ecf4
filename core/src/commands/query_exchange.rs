//! Sends one step of a query to the server, and handles the replies.

use alloc::vec::Vec;
use core::time::Duration;

use super::info::{build_info_commands, handle_info_reply};
use super::{Capabilities, FORCE_RELEASE, ScriptForm};
use crate::connection::Response;
use crate::decimal;
use crate::error::{Failure, ServerError};
use crate::leases::LeaseTable;
use crate::names::{FENCE_SUFFIX, FORCE_RELEASE_SUFFIX};
use crate::queries::{LockInfo, Queries, QueryId, QueryStep, Ttl};
use crate::resp::{Arg, Value};
use crate::time::Tick;

/// The index of the last byte that `GETRANGE` reads from a token. This limit keeps the reply small, even if another program has stored a
/// large value under the key.
const TOKEN_GETRANGE_END: u64 = 255;
/// The client reads at most this many holders of a shared lock.
const MAX_LISTED_HOLDERS: u64 = 100;
/// The end index for the `GETRANGE` that reads the fence counter.
const FENCE_COUNTER_GETRANGE_END: u64 = 19;

/// One step of a query. Send its [commands](QueryExchange::commands), and pass each reply to [`QueryExchange::handle_reply`]. If the
/// connection ends before the last reply, call [`Queries::handle_no_reply`].
///
/// ```
/// use core::time::Duration;
/// use tenure_core::queries::{Queries, Answer, Query};
/// use tenure_core::connection::{Response, ServerInfo};
/// use tenure_core::names::Names;
/// use tenure_core::commands::{Capabilities, QueryExchange};
/// use tenure_core::resp::Value;
/// use tenure_core::time::Tick;
///
/// let now = Tick::from_micros(0);
/// let mut queries = Queries::new(Names::new("lock:", "doc")?, Duration::from_secs(10));
/// let mut capabilities = Capabilities::of(&ServerInfo::default());
/// queries.start_query(now, &Query::ForceRelease { name: b"a" })?;
///
/// while let Some(id) = queries.next_ready_query() {
///     let query_exchange = QueryExchange::new(&capabilities, id);
///     let replies = query_exchange.commands(&queries, |args| assert_eq!(args[0].to_vec(), b"EVAL"));
///     assert_eq!(replies, 1);
///     // The server replies that there was nothing to remove.
///     let reply = Response { tag: query_exchange, value: Value::Int(0), sent_at: now, remaining_replies: 0 };
///     QueryExchange::handle_reply(&reply, now, &mut queries, &mut capabilities);
/// }
/// assert_eq!(queries.poll_result().unwrap().result, Ok(Answer::Removed(None)));
/// # Ok::<(), tenure_core::error::ConfigError>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueryExchange {
    /// The query to which this step belongs.
    pub id: QueryId,
    /// How to send the script, if the step needs one.
    script_form: ScriptForm,
}

impl QueryExchange {
    /// Prepares to send the next step of query `id`. If that step needs a Lua script, `capabilities` determines how the script is sent.
    pub fn new(capabilities: &Capabilities, id: QueryId) -> QueryExchange {
        let script_form = capabilities.scripts.form_for(&FORCE_RELEASE);
        QueryExchange { id, script_form }
    }

    /// Calls `on_command` with the arguments of each command. The caller must send the commands in that order. Returns the number of
    /// commands, or 0 if the query has ended.
    pub fn commands(self, queries: &Queries, mut on_command: impl FnMut(&[Arg<'_>])) -> u8 {
        let mut command_count = 0;
        let mut on_command = |args: &[Arg<'_>]| {
            command_count += 1;
            on_command(args);
        };
        match queries.step(self.id) {
            None => {}
            Some(QueryStep::Read { keys }) => {
                for key in keys {
                    let fence_counter = queries.names().helper_key_parts(key, FENCE_SUFFIX);
                    let (key, fence_counter) = (Arg::Bytes(key), Arg::Parts(&fence_counter));
                    let (getrange, start) = ("GETRANGE".into(), Arg::Int(0));
                    on_command(&[getrange, key, start, Arg::Int(TOKEN_GETRANGE_END)]);
                    // The key of a shared lock is a sorted set. Members with a positive score are tokens of holders.
                    let (zrangebyscore, positive_score, max_score) =
                        (Arg::Bytes(b"ZRANGEBYSCORE"), "(0".into(), "+inf".into());
                    let (limit, holders) = ("LIMIT".into(), Arg::Int(MAX_LISTED_HOLDERS));
                    on_command(&[
                        zrangebyscore,
                        key,
                        positive_score,
                        max_score,
                        limit,
                        start,
                        holders,
                        "WITHSCORES".into(),
                    ]);
                    on_command(&[
                        getrange,
                        fence_counter,
                        start,
                        Arg::Int(FENCE_COUNTER_GETRANGE_END),
                    ]);
                    on_command(&["PTTL".into(), key]);
                }
            }
            Some(QueryStep::StoreInfo) => build_info_commands(on_command),
            Some(QueryStep::Scan {
                cursor,
                pattern,
                count,
                ..
            }) => {
                let (cursor, count) = (Arg::Int(cursor), Arg::Int(count));
                let (match_option, pattern) = ("MATCH".into(), pattern.into());
                let (scan_command, count_option) = ("SCAN".into(), "COUNT".into());
                on_command(&[
                    scan_command,
                    cursor,
                    match_option,
                    pattern,
                    count_option,
                    count,
                ]);
            }
            Some(QueryStep::ForceRelease {
                key,
                released_by,
                expected_token,
            }) => {
                let force_release_key = queries.names().helper_key_parts(key, FORCE_RELEASE_SUFFIX);
                let ([eval, script], key_count) = (
                    FORCE_RELEASE.eval_command_prefix(self.script_form),
                    Arg::Int(2),
                );
                let (key, force_release_key, released_by) = (
                    Arg::Bytes(key),
                    Arg::Parts(&force_release_key),
                    released_by.into(),
                );
                match expected_token {
                    None => {
                        on_command(&[eval, script, key_count, key, force_release_key, released_by])
                    }
                    Some(expected_token) => on_command(&[
                        eval,
                        script,
                        key_count,
                        key,
                        force_release_key,
                        released_by,
                        expected_token.into(),
                    ]),
                }
            }
        }
        command_count
    }

    /// Tells `leases` which keys this query may have deleted. The server sends no notification for these keys, because this client made the
    /// change itself. Call this method before [`handle_reply`](QueryExchange::handle_reply).
    ///
    /// A forced release deletes the key of its lock. Reads can delete keys too: the server deletes an expired key when a command accesses
    /// it.
    pub fn notify_leases_of_deleted_keys(
        reply: &Response<'_, QueryExchange>,
        now: Tick,
        queries: &Queries,
        leases: &mut LeaseTable,
    ) {
        let remaining_replies = usize::from(reply.remaining_replies);
        match (queries.step(reply.tag.id), &reply.value) {
            (Some(QueryStep::ForceRelease { key, .. }), Value::Bulk(_) | Value::Int(_)) => {
                leases.handle_key_changed(now, key);
            }
            (Some(QueryStep::Read { keys }), Value::Int(-2)) if remaining_replies % 4 == 0 => {
                if let Some(key) = keys.iter().rev().nth(remaining_replies / 4) {
                    leases.handle_key_changed(now, key);
                }
            }
            // The server deletes any expired key that a query reads. After a `SCAN`, the client cannot tell which keys were deleted,
            // because the reply omits them. After a cancelled query (`None`), the client no longer knows which keys it asked for.
            (Some(QueryStep::Scan { .. }) | None, _) if remaining_replies == 0 => {
                leases.handle_possible_key_expiry(now);
            }
            _ => {}
        }
    }

    /// Handles a reply. `reply.tag` is the step to which the reply belongs.
    pub fn handle_reply(
        reply: &Response<'_, QueryExchange>,
        now: Tick,
        queries: &mut Queries,
        capabilities: &mut Capabilities,
    ) {
        let (QueryExchange { id, script_form }, value) = (reply.tag, &reply.value);
        let error = value.error().map(ServerError::of);
        // The failure to report if the reply is an error or has an unexpected type.
        let failure = Failure::Server(error.unwrap_or(ServerError::Other));
        let text = value.error().unwrap_or_default();
        match queries.step(id) {
            None => {}
            Some(QueryStep::Read { .. }) => match (reply.remaining_replies % 4, value) {
                (3, _) if error == Some(ServerError::WrongType) => {
                    queries.handle_stored_token(id, None)
                }
                (3, Value::Bulk(token)) => queries.handle_stored_token(id, Some(token)),
                (2, _) => queries.handle_shared_holders(id, members_with_scores(value)),
                // If the counter cannot be read, the fence is unknown.
                (1, _) => queries.handle_last_fence(id, value.as_bytes()),
                (0, Value::Int(-2)) => queries.handle_ttl(now, id, Ttl::KeyNotFound),
                (0, Value::Int(ms)) => {
                    let remaining = u64::try_from(*ms).ok().map(Duration::from_millis);
                    queries.handle_ttl(
                        now,
                        id,
                        remaining.map_or(Ttl::NeverExpires, Ttl::Remaining),
                    );
                }
                _ => queries.finish_with_error(id, failure, text),
            },
            Some(QueryStep::Scan { .. }) => {
                // The reply consists of the cursor for the next page, and an array of keys.
                let item_at = |index| value.as_items()?.get(index);
                let cursor = item_at(0).and_then(|cursor| decimal::parse(cursor.as_bytes()?));
                match (cursor, item_at(1)) {
                    (Some(cursor), Some(Value::Array(keys))) => {
                        let keys = keys.iter().filter_map(|key| key.as_bytes());
                        queries.handle_page(now, id, cursor, keys);
                    }
                    _ => queries.finish_with_error(id, failure, text),
                }
            }
            Some(QueryStep::StoreInfo) => {
                handle_info_reply(id, value, reply.remaining_replies, queries)
            }
            Some(QueryStep::ForceRelease { .. }) => {
                capabilities.scripts.handle_reply(&FORCE_RELEASE, error);
                match value {
                    _ if (error, script_form) == (Some(ServerError::NoScript), ScriptForm::Sha) => {
                        queries.schedule(id)
                    }
                    Value::Int(0) => queries.handle_force_release_reply(id, None),
                    Value::Int(1) => {
                        queries.handle_force_release_reply(id, Some(LockInfo::of(Some(b""))))
                    }
                    Value::Int(2) => {
                        queries.handle_force_release_reply(id, Some(LockInfo::of(None)))
                    }
                    Value::Bulk(token) => {
                        queries.handle_force_release_reply(id, Some(LockInfo::of(Some(token))))
                    }
                    _ => queries.finish_with_error(id, failure, text),
                }
            }
        }
    }
}

/// Parses the reply to `ZRANGEBYSCORE .. WITHSCORES`. After an error, such as a missing permission, the result is empty.
fn members_with_scores(reply: &Value<'_>) -> Vec<(Vec<u8>, u64)> {
    let Value::Array(items) = reply else {
        return Vec::new();
    };
    let mut items = items.iter();
    let next_member = || {
        // RESP3 sends pairs. In RESP2, members and scores alternate.
        let (member, score) = match items.next()? {
            Value::Array(pair) => (pair.get(0)?, pair.get(1)?),
            member => (member, items.next()?),
        };
        let score = match score {
            Value::Double(score) => score as u64,
            text => decimal::parse(text.as_bytes()?)?,
        };
        Some((member.as_bytes()?.to_vec(), score))
    };
    core::iter::from_fn(next_member).collect()
}
