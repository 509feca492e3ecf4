//! Sends one operation to Redis or Valkey, and interprets the replies.

#[cfg(test)]
mod tests;

use core::time::Duration;

use super::{
    Capabilities, CommandForm, ParsedReply, Script, ScriptForm, Tracking, confirm, failure_reply,
    refusal_reply, release_reply,
};
use crate::connection::Response;
use crate::error::{Failure, ServerError};
use crate::fence::FenceFault;
use crate::lease::{KeyLoss, Lease, OpKind, Outcome};
use crate::leases::{LeaseTable, Op};
use crate::replicas::Replicas;
use crate::resp::{Arg, Value};
use crate::store::{self, KeyHolder, KeyState, ReplyPart};
use crate::time::Tick;

/// An operation, and the Redis commands that are chosen to perform it.
///
/// Use this type if your program has its own connection, for example through a client library. Take each operation from the [`LeaseTable`],
/// send its commands, and pass the replies to [`handle_reply`](Exchange::handle_reply) in the order of the commands:
///
/// ```
/// use core::time::Duration;
/// use tenure_core::config::{LeaseConfig, Wait};
/// use tenure_core::connection::{Response, ServerInfo};
/// use tenure_core::leases::{LeaseTable, EventKind, Options, LeaseRequest};
/// use tenure_core::names::Names;
/// use tenure_core::commands::{Exchange, Capabilities, PartialReply};
/// use tenure_core::resp::Value;
/// use tenure_core::time::Tick;
///
/// let now = Tick::from_micros(0);
/// let mut leases = LeaseTable::new(Names::new("lock:", "doc")?, 1);
/// let timing = LeaseConfig::new(Duration::from_secs(30)).build()?;
/// leases.acquire(now, &LeaseRequest { name: b"a", timing, wait: Wait::Now, options: Options::default(), secret: [7; 16], requested_at_ms: 0 })?;
/// // Both values are valid for one connection.
/// let (mut capabilities, mut partial_reply) = (Capabilities::of(&ServerInfo::default()), PartialReply::default());
///
/// let op = leases.poll_op(now).expect("the first attempt");
/// let mut next = Some(Exchange::new(&capabilities, op));
/// // The server does not support the first form of the command, but the second one succeeds.
/// let mut values = [Value::Error(b"ERR syntax error"), Value::Simple(b"OK")].into_iter();
/// while let Some(exchange) = next.take() {
///     let Some(command) = leases.command(&exchange.op) else { break };
///     let replies = exchange.commands(&command, |args| assert_eq!(args[0].to_vec(), b"SET"));
///     for remaining_replies in (0..replies).rev() {
///         let value = values.next().unwrap();
///         let reply = Response { tag: exchange, value, sent_at: now, remaining_replies };
///         next = Exchange::handle_reply(&reply, now, &mut leases, &mut capabilities, &mut partial_reply);
///     }
/// }
/// assert!(matches!(leases.poll_event().unwrap().kind, EventKind::Acquired { .. }));
/// # Ok::<(), tenure_core::error::ConfigError>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exchange {
    /// The operation.
    pub op: Op,
    /// Which commands perform the operation, for example `SET` or a script.
    pub form: CommandForm,
    /// Whether to subscribe to changes of the key. In Redis, a client subscribes by reading the key. If the operation is a write, the
    /// client therefore sends an extra `GET` after it.
    pub subscribes: bool,
    /// How many replicas have to confirm the write. If set, the client sends `WAIT` or `WAITAOF` after the write.
    pub replicas: Option<Replicas>,
}

/// Collects the server's replies when one operation needs several Redis commands.
#[derive(Clone, Debug, Default)]
pub struct PartialReply {
    /// The result of the operation, and the time at which the operation was sent. `None` if the result is not known yet. Replies to
    /// additional commands, such as `WAIT`, can still arrive after the result.
    parsed_reply: Option<(ParsedReply, Tick)>,
    details: ReplyDetails,
}

/// One operation can consist of several commands. This type collects details from their replies. The result is stored separately.
#[derive(Clone, Copy, Debug, Default)]
struct ReplyDetails {
    /// The number of release commands that the server has answered so far.
    answered_release_count: u8,
    /// Whether the request still held the lock when it was released.
    was_held: bool,
    error: Option<ServerError>,
    /// Whether `CLIENT CACHING YES` failed. If so, the next read does not subscribe the client to changes of the key.
    subscription_failed: bool,
    /// Whether the client has subscribed to changes of the key. It subscribes with the `GET` that follows the write.
    is_subscribed: bool,
    /// Whether the key changed between the write and the `GET` that follows it.
    key_changed_after_write: bool,
}

impl Exchange {
    /// Chooses the Redis commands that execute `op`. Uses only commands that this server supports.
    pub fn new(capabilities: &Capabilities, op: Op) -> Exchange {
        Exchange::with_command_form(capabilities, op, capabilities.form(&op))
    }

    fn with_command_form(capabilities: &Capabilities, op: Op, form: CommandForm) -> Exchange {
        let mut exchange = Exchange {
            op,
            form,
            subscribes: false,
            replicas: None,
        };
        // In Redis, a client subscribes to changes of a key by reading the key. A waiter does this when it tries to acquire the lock.
        // Writing the key ends the subscription, so a holder subscribes with a separate read after each grant or renewal.
        let is_waiting_request = op.waits && (exchange.may_join_fair_queue() || form.reads_ttl());
        exchange.subscribes = capabilities.is_tracking()
            && (is_waiting_request || form == CommandForm::ReadAndSubscribe);
        exchange.replicas = op.replicas.filter(|_| exchange.writes());
        exchange
    }

    /// Returns how many replies belong to the extra commands of this exchange: `CLIENT CACHING YES`, the `GET` after a write, and `WAIT`.
    pub fn extra_reply_count(&self) -> u8 {
        u8::from(self.subscribes) * (1 + u8::from(self.writes()))
            + u8::from(self.replicas.is_some())
    }

    /// Handles the reply to one command of a lock operation. `reply.tag` is the `Exchange` that the command belongs to. If the operation
    /// needs more commands, this function returns a new `Exchange`, whose commands you must send next.
    ///
    /// An `Exchange` can consist of several commands, and `partial_reply` collects their replies. Use one [`PartialReply`] for each
    /// connection.
    #[must_use = "the operation is not complete before the returned exchange was sent"]
    #[inline(always)]
    pub fn handle_reply(
        reply: &Response<'_, Exchange>,
        now: Tick,
        leases: &mut LeaseTable,
        capabilities: &mut Capabilities,
        partial_reply: &mut PartialReply,
    ) -> Option<Exchange> {
        let exchange = &reply.tag;
        // Fast path: most operations need only one command, which succeeds, so there are no replies to combine.
        if exchange.extra_reply_count() == 0 {
            if let Some(grant) = exchange.parse_grant(&reply.value, leases, capabilities) {
                exchange.schedule_subscription(leases, capabilities);
                leases.handle_reply(now, &exchange.op, reply.sent_at, grant);
                return None;
            }
        }
        let next_command_form =
            exchange.next_command_form(reply, now, leases, capabilities, partial_reply);
        if reply.remaining_replies == 0 {
            partial_reply.details = ReplyDetails::default();
        }
        // Send no follow-up commands if the lease is no longer waiting for this operation.
        let form = next_command_form.filter(|_| leases.awaits_reply(&exchange.op))?;
        let fair = leases.lease(exchange.op.id).is_some_and(Lease::is_fair);
        Some(Exchange::with_command_form(
            capabilities,
            Op {
                fair,
                ..exchange.op
            },
            form,
        ))
    }

    /// Ends the operation because the connection was lost before all replies arrived. `maybe_executed` must be `true` if you have sent even
    /// one byte of this operation's commands.
    ///
    /// Call this once for each `Exchange` (the commands of one operation) that is still waiting for a reply. Start with the oldest
    /// `Exchange`, because `partial_reply` contains its replies. When you are done, call [`LeaseTable::handle_connection_down`].
    pub fn handle_no_reply(
        &self,
        now: Tick,
        leases: &mut LeaseTable,
        partial_reply: &mut PartialReply,
        maybe_executed: bool,
        failure: Failure,
    ) {
        let Exchange { op, form, .. } = *self;
        let earlier_reply =
            core::mem::take(partial_reply)
                .parsed_reply
                .filter(|(parsed_reply, _)| {
                    // Ignore a `Granted` reply if the lock requires replicas. Such a lock is acquired only when `WAIT` confirms the write,
                    // and the reply to `WAIT` can no longer arrive.
                    let is_granted = matches!(
                        parsed_reply,
                        ParsedReply::Reply(store::Reply::Granted { .. })
                    );
                    !(is_granted && self.replicas.is_some())
                });
        let (fallback_reply, maybe_executed, sent_at) = match earlier_reply {
            // An earlier reply already gave the result of the operation, so the missing replies are not needed.
            Some((ParsedReply::Reply(reply), sent_at)) => (Some(reply), false, sent_at),
            // An earlier reply showed that the server did not execute the operation. The client has not retried it yet.
            Some((ParsedReply::Resend(form), sent_at)) => {
                (form.fallback_reply(op.kind), false, sent_at)
            }
            None => {
                leases.handle_reply_part(op.id, ReplyPart::ErrorText(&[]));
                (form.fallback_reply(op.kind), maybe_executed, now)
            }
        };
        let unanswered = store::Reply::Unanswered {
            maybe_executed,
            failure,
        };
        leases.handle_reply(now, &op, sent_at, fallback_reply.unwrap_or(unanswered));
    }

    /// Returns whether the command writes a token or a TTL when it succeeds. Always `false` for a release.
    fn writes(&self) -> bool {
        let is_write = matches!(
            self.form,
            CommandForm::SetWithGet | CommandForm::Set | CommandForm::Script(_)
        );
        is_write && self.op.kind != OpKind::Release
    }

    /// Whether the operation can add the request to the queue of a fair lock.
    fn may_join_fair_queue(&self) -> bool {
        let is_acquire = matches!(self.op.kind, OpKind::Acquire { .. });
        self.op.fair && is_acquire && matches!(self.form, CommandForm::Script(_))
    }

    /// Whether a single script releases all tokens of the request. If `false`, the client sends one command for each token.
    pub(super) fn uses_single_release_script(&self) -> bool {
        self.op.fair || self.op.keep_locked
    }

    /// Returns the first two arguments of the command that runs the operation's script: `EVAL <source>` or `EVALSHA <hash>`.
    #[inline]
    pub(super) fn script(&self) -> [Arg<'static>; 2] {
        Script::of(&self.op).eval_command_prefix(match self.form {
            CommandForm::Script(sent) => sent,
            _ => ScriptForm::Text,
        })
    }

    /// Handles a reply, and returns the commands to send next. Returns `None` if the operation is complete, or is still waiting for more
    /// replies.
    #[inline(never)] // Inlining would slow down the fast path in `handle_reply`.
    fn next_command_form(
        &self,
        reply: &Response<'_, Exchange>,
        now: Tick,
        leases: &mut LeaseTable,
        capabilities: &mut Capabilities,
        partial_reply: &mut PartialReply,
    ) -> Option<CommandForm> {
        let (op, value) = (self.op, &reply.value);
        let confirmation_replies = u8::from(self.replicas.is_some());
        // Recognize the reply to `CLIENT CACHING YES` by its position: that command is followed by exactly one read and an optional `WAIT`.
        if self.subscribes && reply.remaining_replies == 1 + confirmation_replies {
            match value.error().map(ServerError::of) {
                None => {}
                // The server is busy or is still loading its data. The next attempt tries to subscribe again.
                Some(error) if error.is_temporary() => {
                    partial_reply.details.subscription_failed = true
                }
                Some(_) => capabilities.set_tracking(false),
            }
            return None;
        }
        let reads_ttl = self.form.reads_ttl();
        let parsed_reply =
            if let Some((parsed_reply, _)) = partial_reply.parsed_reply.take_if(|_| !reads_ttl) {
                // An earlier reply contained the result of the operation. The current reply belongs to a later command: either `WAIT`, or
                // the `GET` that subscribes to the key.
                if self.subscribes && reply.remaining_replies == confirmation_replies {
                    let details = &mut partial_reply.details;
                    self.handle_subscription_reply(
                        value,
                        now,
                        &parsed_reply,
                        leases,
                        capabilities,
                        details,
                    );
                }
                match reply.remaining_replies {
                    0 => self.handle_replica_confirmation(parsed_reply, value, leases),
                    _ => parsed_reply,
                }
            } else {
                if let Some(text) = value.error() {
                    leases.handle_reply_part(op.id, ReplyPart::ErrorText(text));
                }
                match reads_ttl && reply.remaining_replies == 0 {
                    true => self.handle_ttl(
                        partial_reply.parsed_reply.take(),
                        value,
                        capabilities,
                        partial_reply.details,
                    ),
                    false => {
                        self.parse_reply(reply, leases, capabilities, &mut partial_reply.details)?
                    }
                }
            };
        if reply.remaining_replies == 0 {
            let (sent_at, details) = (reply.sent_at, partial_reply.details);
            return self.apply_reply(now, sent_at, leases, capabilities, parsed_reply, details);
        }
        // If this reply shows that the lock is lost, report the loss now. Do not wait for the operation's remaining replies.
        if let ParsedReply::Reply(reply) = &parsed_reply {
            if let Some(loss) = self.key_loss(reply, leases) {
                leases.handle_key_loss(now, op.id, loss);
            }
        }
        partial_reply.parsed_reply = Some((parsed_reply, reply.sent_at));
        None
    }

    /// Returns `Reply::Granted` if the server's reply says that the lock was acquired or renewed. If the reply comes from a script, also
    /// records that the server has cached the script.
    #[inline(always)]
    fn parse_grant(
        &self,
        value: &Value<'_>,
        leases: &LeaseTable,
        capabilities: &mut Capabilities,
    ) -> Option<store::Reply<'static>> {
        let op = &self.op;
        let fence = match (self.form, value) {
            (CommandForm::SetWithGet, Value::Null) if matches!(op.kind, OpKind::Acquire { .. }) => {
                None
            }
            (CommandForm::SetWithGet, Value::Bulk(token)) if self.expects_token(token, leases) => {
                None
            }
            (CommandForm::Set, Value::Simple(b"OK")) => None,
            (CommandForm::Script(_), Value::Int(fence @ 1..)) if op.kind != OpKind::Release => {
                capabilities.scripts.handle_reply(Script::of(op), None);
                (op.fenced && !is_renewal(op.kind)).then_some(fence.unsigned_abs())
            }
            _ => return None,
        };
        Some(store::Reply::Granted { fence })
    }

    /// Schedules a read of the key after the lock was granted. Reading the key subscribes the holder to notifications about changes.
    /// Holders of a shared lock do not subscribe, because every renewal by another holder would cause a notification.
    fn schedule_subscription(&self, leases: &mut LeaseTable, capabilities: &Capabilities) {
        if !self.op.shared && !self.subscribes && capabilities.is_tracking() {
            leases.schedule_first_key_read(self.op.id);
        }
    }

    /// Works out the result of the operation from this reply. Returns `None` if the result depends on a later reply.
    fn parse_reply(
        &self,
        reply: &Response<'_, Exchange>,
        leases: &mut LeaseTable,
        capabilities: &mut Capabilities,
        details: &mut ReplyDetails,
    ) -> Option<ParsedReply> {
        let Exchange { op, form, .. } = *self;
        if let Some(grant) = self.parse_grant(&reply.value, leases, capabilities) {
            return Some(ParsedReply::Reply(grant));
        }
        let (value, error) = (reply.value, reply.value.error().map(ServerError::of));
        if let CommandForm::Script(_) = form {
            capabilities.scripts.handle_reply(Script::of(&op), error);
        }
        // This reply comes from the helper key that records a forced release, not from the lock's key.
        if matches!(form, CommandForm::ReadForceReleaseMarker(_))
            || form == CommandForm::CheckForLoss && reply.remaining_replies == 1
        {
            let force_release_marker = value.as_bytes().unwrap_or_default();
            leases.handle_reply_part(op.id, ReplyPart::ForceReleaseMarker(force_release_marker));
            return form.fallback_reply(op.kind).map(ParsedReply::Reply);
        }
        if op.kind == OpKind::Release {
            return self.parse_release(reply, leases, capabilities, details);
        }
        if let Some(error) = error {
            return Some(capabilities.handle_error(form, &op, error, false));
        }
        let is_acquire = matches!(op.kind, OpKind::Acquire { .. });
        Some(match (form, value) {
            (CommandForm::Set, Value::Null) if is_acquire && capabilities.can_read_keys => {
                ParsedReply::Resend(CommandForm::ReadToken)
            }
            (CommandForm::Set, Value::Null) if is_acquire => {
                // This user is not allowed to read the key, so the server will send no notifications about it.
                capabilities.tracking = Tracking::Off;
                refusal_reply(KeyHolder::Unknown)
            }
            (CommandForm::Set, Value::Null) if is_renewal(op.kind) => {
                self.guess_holder_after_mismatch(leases)
            }
            (
                CommandForm::Script(_) | CommandForm::CheckSharedHolder,
                Value::Null | Value::Bool(false),
            ) if op.shared => self.guess_holder_after_mismatch(leases),
            (CommandForm::ReadKeyType, Value::Simple(b"none")) => refusal_reply(KeyHolder::Nobody),
            // A sorted set means that the lock is shared. Join the queue, because otherwise a steady stream of new shared holders could
            // keep this request waiting forever.
            (CommandForm::ReadKeyType, Value::Simple(b"zset")) if op.waits && !op.fair => {
                leases.make_fair(op.id);
                ParsedReply::Resend(capabilities.form(&Op { fair: true, ..op }))
            }
            // The key has a type that locks use: a string or a sorted set. Assume that an unknown client holds the lock.
            (CommandForm::ReadKeyType, Value::Simple(b"zset" | b"string")) => {
                refusal_reply(KeyHolder::Unknown)
            }
            (CommandForm::ReadKeyType, _) => {
                failure_reply(Failure::Server(ServerError::WrongType), false)
            }
            (CommandForm::CheckSharedHolder, Value::Int(_)) => {
                refusal_reply(KeyHolder::KnownToken(attempt_of_expected_token(op.kind)))
            }
            (CommandForm::ReadAndSubscribe, Value::Bulk(token))
                if self.expects_token(token, leases) =>
            {
                refusal_reply(KeyHolder::KnownToken(attempt_of_expected_token(op.kind)))
            }
            // The key no longer contains this request's token. Read the key again, and also check for a forced release.
            (CommandForm::ReadAndSubscribe, _) => ParsedReply::Resend(CommandForm::CheckForLoss),
            // The key still contains this request's token, so subscribe to changes of the key now. The client checks the token first to
            // avoid subscribing to a deleted key. The server would keep such a subscription until somebody writes the key again.
            (CommandForm::CheckForLoss, Value::Bulk(token))
                if self.expects_token(token, leases) =>
            {
                match capabilities.is_tracking() {
                    true => ParsedReply::Resend(CommandForm::ReadAndSubscribe),
                    false => {
                        refusal_reply(KeyHolder::KnownToken(attempt_of_expected_token(op.kind)))
                    }
                }
            }
            // An acquire script returns 0 if the key has the wrong Redis data type. Ask the server which type the key has.
            (CommandForm::Script(_), Value::Int(0)) if is_acquire => {
                ParsedReply::Resend(CommandForm::ReadKeyType)
            }
            (CommandForm::Script(_), Value::Int(0)) => refusal_reply(KeyHolder::Unknown),
            (CommandForm::Script(_), Value::Int(-1)) => {
                ParsedReply::Reply(FenceFault::FenceAboveTooHigh.into())
            }
            (CommandForm::Script(_), Value::Int(-2)) => {
                ParsedReply::Reply(FenceFault::CounterTooHigh.into())
            }
            (CommandForm::Script(_), Value::Int(-3)) => {
                ParsedReply::Reply(FenceFault::InvalidCounter.into())
            }
            (CommandForm::Script(_), Value::Array(items)) => {
                let (Some(Value::Bulk(token)), Some(ttl)) = (items.get(0), items.get(1)) else {
                    return Some(failure_reply(Failure::Server(ServerError::Other), true));
                };
                let mut key_state = KeyState::new(self.identify_holder(token, leases));
                key_state.remaining = parse_ttl(&ttl);
                ParsedReply::Reply(match items.len() {
                    2 => store::Reply::Refused(key_state),
                    _ => store::Reply::QueueFull(key_state),
                })
            }
            (
                CommandForm::SetWithGet
                | CommandForm::Script(_)
                | CommandForm::ReadToken
                | CommandForm::CheckForLoss,
                Value::Bulk(token),
            ) => refusal_reply(self.identify_holder(token, leases)),
            // If a script returns `false`, the reply is null in RESP2, and null or `false` in RESP3.
            (_, Value::Null | Value::Bool(false))
                if !is_acquire || form == CommandForm::ReadToken =>
            {
                refusal_reply(KeyHolder::Nobody)
            }
            // The reply has an unexpected type, so the client cannot tell whether the server executed the command.
            _ => failure_reply(Failure::Server(ServerError::Other), self.writes()),
        })
    }

    /// Handles a reply to a release. A request can have several tokens to remove, one for each attempt. The client sends either one script
    /// for all tokens, or one command per token. With separate commands, the tokens that the request wrote as the holder come first. If the
    /// server deletes one of those tokens, the request still held the lock.
    fn parse_release(
        &self,
        reply: &Response<'_, Exchange>,
        leases: &LeaseTable,
        capabilities: &mut Capabilities,
        details: &mut ReplyDetails,
    ) -> Option<ParsedReply> {
        let Exchange { op, form, .. } = *self;
        match (reply.value.error(), reply.value.as_int()) {
            (None, Some(count)) => {
                let is_token_of_held_lock = || {
                    let lease = leases.lease(op.id)?;
                    Some(
                        usize::from(details.answered_release_count)
                            < lease.attempts_to_clean_up().holder_token_attempts().len(),
                    )
                };
                // If a single script releases all tokens, `count > 0` always means that the request held the lock until the release.
                let is_held = count > 0
                    && (self.uses_single_release_script() || is_token_of_held_lock() == Some(true));
                details.was_held |= is_held;
            }
            (text, _) => details.error = Some(text.map_or(ServerError::Other, ServerError::of)),
        }
        details.answered_release_count += 1;
        match details.error {
            _ if reply.remaining_replies > 0 => None,
            None => Some(release_reply(details.was_held)),
            // One command failed, but another one may have released the lock. In that case, `was_held` is `true`. Report it along with the
            // error. Otherwise the client would retry the release, find no key, and wrongly conclude that the lock was lost.
            Some(error) => Some(capabilities.handle_error(form, &op, error, details.was_held)),
        }
    }

    /// Handles the reply to `PTTL`. If `earlier_reply` is a refusal, stores the key's remaining TTL in that refusal.
    fn handle_ttl(
        &self,
        earlier_reply: Option<(ParsedReply, Tick)>,
        ttl: &Value<'_>,
        capabilities: &mut Capabilities,
        details: ReplyDetails,
    ) -> ParsedReply {
        let mut parsed_reply = match earlier_reply {
            Some((parsed_reply, _)) => parsed_reply,
            None => refusal_reply(KeyHolder::KnownToken(None)),
        };
        let error = ttl.error().map(ServerError::of);
        if error == Some(ServerError::NoPerm) {
            capabilities.tracking = Tracking::Off;
        }
        if let ParsedReply::Reply(store::Reply::Refused(key_state)) = &mut parsed_reply {
            // This `PTTL` also subscribes the client to changes of the key. If `PTTL` failed, the client cannot rely on notifications.
            let will_notify = self.subscribes
                && !details.subscription_failed
                && capabilities.tracking == Tracking::On;
            key_state.will_notify = will_notify && error.is_none();
            key_state.remaining = parse_ttl(ttl);
            if key_state.holder == KeyHolder::Nobody {
                *key_state = KeyState {
                    remaining: Some(Duration::ZERO),
                    ..KeyState::new(KeyHolder::Unknown)
                };
            }
        }
        parsed_reply
    }

    /// Handles the reply to the `GET` that follows an attempt to acquire a fair lock. The client sends this `GET` so that the server
    /// notifies it when the key changes.
    fn handle_subscription_reply(
        &self,
        value: &Value<'_>,
        now: Tick,
        parsed_reply: &ParsedReply,
        leases: &mut LeaseTable,
        capabilities: &mut Capabilities,
        details: &mut ReplyDetails,
    ) {
        let (Some(tokens), OpKind::Acquire { attempt }) = (leases.tokens(self.op.id), self.op.kind)
        else {
            return;
        };
        let error = value.error().map(ServerError::of);
        // The token ends at the first space. After a shared lock is handed over to a waiter, the key contains `<token> <limit>`.
        let token = value.as_bytes();
        let token = token.and_then(|token| token.split(|byte| *byte == b' ').next());
        if error == Some(ServerError::NoPerm) {
            // This user is not allowed to read the key, so the server will send no notifications about it.
            capabilities.tracking = Tracking::Off;
        } else if matches!(error, None | Some(ServerError::WrongType)) {
            details.is_subscribed =
                capabilities.tracking == Tracking::On && !details.subscription_failed;
            // For a shared lock, `GET` fails with `WRONGTYPE`, because the key is a sorted set. This error does not mean that the key
            // has changed.
            let has_other_token = token != Some(tokens.token(attempt).as_bytes());
            details.key_changed_after_write = has_other_token && error.is_none();
        }
        let mut outcome = None;
        if let ParsedReply::Reply(store::Reply::Refused(key_state)) = parsed_reply {
            // The key may have changed between the refused attempt and this `GET`. The waiter needs to react only if the key is now gone
            // or contains one of the waiter's own tokens.
            let is_own_token = token.is_some_and(|token| {
                tokens.waiter_token().as_bytes() == token
                    || tokens.own_attempt_number(token).is_some()
            });
            details.key_changed_after_write &= is_own_token || value.is_null();
            outcome = Some(Outcome::Refused {
                own_attempt: match key_state.holder {
                    KeyHolder::KnownToken(own_attempt) => own_attempt,
                    _ => None,
                },
                remaining: key_state.remaining,
                will_notify: false,
            });
        }
        if self.replicas.is_some() {
            // Discard the notifications received so far, because `GET` has just read the current value. A later notification means that the
            // key has changed again while the client was waiting for the replicas.
            leases.mark_notification_handled(now, self.op.id, outcome);
        }
    }

    /// Handles the reply to `WAIT`. The reply matters only if the operation has succeeded.
    fn handle_replica_confirmation(
        &self,
        parsed_reply: ParsedReply,
        value: &Value<'_>,
        leases: &mut LeaseTable,
    ) -> ParsedReply {
        let (Some(replicas), ParsedReply::Reply(store::Reply::Granted { .. })) =
            (self.replicas, &parsed_reply)
        else {
            return parsed_reply;
        };
        let text = value.error().unwrap_or_default();
        leases.handle_reply_part(self.op.id, ReplyPart::ErrorText(text));
        match confirm::parse_confirmation(replicas, value) {
            None => parsed_reply,
            Some(failure) => failure_reply(failure, true),
        }
    }

    /// Whether the operation expects to find this token in the key.
    fn expects_token(&self, token: &[u8], leases: &LeaseTable) -> bool {
        let expected_token = attempt_of_expected_token(self.op.kind)
            .and_then(|attempt| Some(leases.tokens(self.op.id)?.token(attempt)));
        expected_token.is_some_and(|expected_token| expected_token.as_bytes() == token)
    }

    /// Uses the key's token to identify the holder. If the token belongs to another request, this method passes the token to `leases` right
    /// away. It cannot do so later, because `token` points into the receive buffer, which will be overwritten.
    fn identify_holder(&self, token: &[u8], leases: &mut LeaseTable) -> KeyHolder<'static> {
        let tokens = leases.tokens(self.op.id);
        let own_attempt = tokens.and_then(|tokens| tokens.own_attempt_number(token));
        if own_attempt.is_none() {
            leases.handle_reply_part(self.op.id, ReplyPart::KeyHolder(token));
        }
        KeyHolder::KnownToken(own_attempt)
    }

    /// Guesses who holds the lock when the server reports a token mismatch without returning the actual token.
    ///
    /// If an earlier renewal tried to write a new token and got no reply, this method assumes that the key contains the new token.
    /// Otherwise, it assumes that nobody holds the lock.
    fn guess_holder_after_mismatch(&self, leases: &LeaseTable) -> ParsedReply {
        let rotated_attempt = leases
            .lease(self.op.id)
            .and_then(Lease::oldest_unanswered_token_rotation);
        refusal_reply(
            rotated_attempt.map_or(KeyHolder::Nobody, |rotated_attempt| {
                KeyHolder::KnownToken(Some(rotated_attempt))
            }),
        )
    }

    /// If the reply to a renewal or a release shows that a held lock is lost, returns how it was lost. Otherwise returns `None`.
    fn key_loss(&self, reply: &store::Reply<'_>, leases: &LeaseTable) -> Option<KeyLoss> {
        let loss = match reply {
            store::Reply::Refused(key_state) => match key_state.holder {
                KeyHolder::Nobody => KeyLoss::Gone,
                KeyHolder::KnownToken(Some(_)) => return None,
                _ => KeyLoss::Replaced,
            },
            store::Reply::Released {
                was_held: false, ..
            } => KeyLoss::Gone,
            _ => return None,
        };
        leases
            .should_check_for_force_release(&self.op)
            .then_some(loss)
    }

    /// Passes the result of the operation to the lease table. If the operation is not complete yet, returns which commands to send next.
    fn apply_reply(
        &self,
        now: Tick,
        sent_at: Tick,
        leases: &mut LeaseTable,
        capabilities: &Capabilities,
        parsed_reply: ParsedReply,
        details: ReplyDetails,
    ) -> Option<CommandForm> {
        let Exchange { op, form, .. } = *self;
        let mut reply = match parsed_reply {
            ParsedReply::Reply(reply) => reply,
            ParsedReply::Resend(form) => return Some(form),
        };
        let is_follow_up =
            form.reads_ttl() || matches!(form, CommandForm::ReadForceReleaseMarker(_));
        let mut is_free = false;
        if let store::Reply::Refused(key_state) = &mut reply {
            let is_own = matches!(key_state.holder, KeyHolder::KnownToken(Some(_)));
            // If another request holds the lock, read the key's TTL to find out when the holder's lease ends.
            let requests_lock = matches!(
                op.kind,
                OpKind::Acquire { .. } | OpKind::ReplaceOldToken { .. }
            );
            if key_state.holder == KeyHolder::KnownToken(None)
                && requests_lock
                && !is_follow_up
                && !self.may_join_fair_queue()
            {
                return Some(CommandForm::ReadTtl);
            }
            key_state.will_notify |= details.is_subscribed && !is_own;
            is_free = key_state.remaining == Some(Duration::ZERO) && !is_own;
        }
        // If the reply shows that the lock is lost, send another command to find out whether somebody released the lock by force.
        if !is_follow_up && capabilities.can_read_keys {
            if let Some(loss) = self.key_loss(&reply, leases) {
                leases.handle_key_loss(now, op.id, loss);
                return Some(CommandForm::ReadForceReleaseMarker(loss));
            }
        }
        if let store::Reply::Granted { .. } = reply {
            self.schedule_subscription(leases, capabilities);
        }
        let may_have_changed = match &reply {
            // The lock became free before the client subscribed to the lock's key, so the server will not send a notification. Treat the
            // key as changed anyway.
            store::Reply::Refused(_) if is_free => self.subscribes,
            store::Reply::Granted { .. } | store::Reply::Refused(_) => {
                // The client read the key first, and then waited for the replicas. The key may have changed during that wait.
                let was_notified = self.subscribes
                    && self.replicas.is_some()
                    && leases.has_pending_notification(op.id);
                was_notified || details.key_changed_after_write
            }
            _ => false,
        };
        leases.handle_reply(now, &op, sent_at, reply);
        if may_have_changed {
            leases.handle_key_changed_for_lease(now, op.id);
        }
        None
    }
}

fn is_renewal(kind: OpKind) -> bool {
    matches!(kind, OpKind::Renew { .. } | OpKind::RotateToken { .. })
}

/// If the operation expects the key to contain a specific token, returns the attempt number of that token.
fn attempt_of_expected_token(kind: OpKind) -> Option<u32> {
    match kind {
        OpKind::ReplaceOldToken { old, .. } | OpKind::RotateToken { old, .. } => Some(old),
        OpKind::Renew { attempt } | OpKind::Read { attempt } => Some(attempt),
        OpKind::Acquire { .. } | OpKind::Release => None,
    }
}

/// Parses the reply to `PTTL`, which is the remaining time in milliseconds. The reply is -2 if the key does not exist, and -1 if it never
/// expires. Returns `None` if the key never expires, or if the reply is an error.
fn parse_ttl(reply: &Value<'_>) -> Option<Duration> {
    let ms = reply.as_int()?;
    u64::try_from(if ms == -2 { 0 } else { ms })
        .ok()
        .map(Duration::from_millis)
}
