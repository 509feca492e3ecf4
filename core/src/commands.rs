//! Implements the [store](crate::store) on Redis and Valkey. This module turns each [`Command`](crate::store::Command) into server
//! commands, and the server's replies into a [`Reply`].
//!
//! | operation | Redis >= 8.4 | Valkey >= 9.0 | older versions, from 6.2 |
//! |---|---|---|---|
//! | acquire | `SET key token NX GET PX ms` | same | `SET .. NX PX`; if the key is taken, also `GET` and `PTTL` |
//! | renew | script: compare, `PEXPIRE` | `SET key token IFEQ token GET PX ms` (8.1+) | script |
//! | take over from an earlier attempt, rotate the token | script: compare, `SET PX` | `SET key new IFEQ old GET PX ms` (8.1+) | script |
//! | acquire or take over with a fence | script: compare, next fence, `SET PX` | same | same |
//! | acquire or release a fair or shared lock | script | same | same |
//! | release before the minimum hold time ends | script: compare, `SET PX` or `DEL` | same | same |
//! | release | `DELEX key IFEQ token` | `DELIFEQ key token` | script: compare, `DEL` |
//!
//! The handshake determines which commands the client tries first. If the server refuses a command, the client sends the operation in
//! another form. Until the connection ends, [`Capabilities`] records what the server supports. So a proxy that reports the wrong kind of
//! server costs only one additional round trip.
//!
//! If the kind of server is unknown, the client releases locks with a script, because every server supports scripts. Trying `DELEX` or
//! `DELIFEQ` first would be risky: if the server refuses the command, the process may exit before it can send the script.
//!
//! If a lease requires confirmation by [replicas](crate::replicas), the client sends `WAIT n ms` or `WAITAOF 1 n ms` after each write.
//!
//! If the user has no permission to read, the client sends the commands without `GET`. It then cannot report who holds a lock. It also
//! cannot distinguish a missing key from a key with another token.
//!
//! An [`Exchange`] contains one operation and the form in which it is sent. If your program has its own connection, send the commands of
//! each exchange, and pass the replies to [`Exchange::handle_reply`]. Otherwise use [`redis`](crate::redis), which also manages the
//! connection.

mod arguments;
mod confirm;
mod exchange;
mod info;
mod query_exchange;
mod scripts;

use alloc::borrow::Cow;

use crate::connection::{ServerInfo, ServerKind};
use crate::error::{Failure, ServerError};
use crate::lease::{KeyLoss, OpKind};
use crate::leases::Op;
use crate::store::{KeyHolder, KeyState, Reply};
pub use exchange::{Exchange, PartialReply};
pub use info::{InfoSection, Risk};
pub use query_exchange::QueryExchange;
pub use scripts::{
    ACQUIRE_FAIR, ACQUIRE_FENCED, ADOPT, CLEAR, HAND_OVER, MINIMUM_HOLD, REMOVE, RENEW,
    RENEW_SHARED, Script, ScriptForm,
};
use scripts::{KnownScripts, may_have_written};

/// The command, or the sequence of commands, with which an operation is sent to the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandForm {
    /// `SET` with `GET`. The reply is the token that the key had before.
    SetGet,
    /// `SET` without `GET`.
    Set,
    /// `DELEX key IFEQ token`, once for each token that the request has possibly written.
    Delex,
    /// `DELIFEQ key token`, once for each token that the request has possibly written.
    Delifeq,
    /// The [script](Script) for the operation.
    Script(ScriptForm),
    /// `GET key` and `PTTL key`. Sent if the lock is taken, but the server has not returned the holder's token.
    ReadToken,
    /// `PTTL key`. Sent if the lock is taken, and the server has returned the holder's token.
    ReadTtl,
    /// `TYPE key` and `PTTL key`. Sent after the server reported that the key is not a string.
    ReadType,
    /// Two `GET` commands: one for the note of a forced release, and one for the lock's key. Checks whether the lock is still held.
    ReadRemovalAndToken,
    /// `GET key`. Subscribes the holder of a lock to changes of its key.
    ReadAndSubscribe,
    /// `ZRANK key token`. Checks whether the request still holds a shared lock.
    ReadRank,
    /// `GET` of the helper key that records a forced release. Sent after a loss, to find out who released the lock.
    ReadRemoval(KeyLoss),
}

/// What the client knows about the features of the server. Valid for one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capabilities {
    /// Whether the user has permission to read tokens.
    may_read: bool,
    /// Whether the server supports `SET .. NX GET`.
    supports_set_nx_get: bool,
    /// Whether the server supports `SET .. IFEQ`.
    supports_set_ifeq: bool,
    /// The native command that releases a lock. `None` if the client uses a script instead.
    delete_form: Option<CommandForm>,
    tracking: Tracking,
    scripts: KnownScripts,
}

/// Whether the server notifies the client of changes to the keys that the client has read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Tracking {
    #[default]
    Off,
    /// `CLIENT TRACKING` was sent, but has no reply yet. The client can already send further commands, because the server replies in order.
    Requested,
    On,
}

/// What a reply of the server means for the operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReplyMeaning {
    /// The operation is complete, and this is its result.
    Reply(Reply<'static>),
    /// The operation is not complete. Send the commands of this form next.
    Resend(CommandForm),
}

impl Capabilities {
    /// Returns what a server of this kind and version is expected to support.
    pub fn of(info: &ServerInfo) -> Capabilities {
        let is_at_least =
            |major, minor| info.version.is_none_or(|version| version >= (major, minor));
        let (supports_set_ifeq, delete_form) = match info.server_kind {
            // Redis supports `SET .. IFEQ` since version 8.4, but the client does not use it. Redis 8.6 can lose the key or crash if it
            // resizes its table of keys during this command.
            ServerKind::Redis => (false, is_at_least(8, 4).then_some(CommandForm::Delex)),
            ServerKind::Valkey => (
                is_at_least(8, 1),
                is_at_least(9, 0).then_some(CommandForm::Delifeq),
            ),
            // Do not use `SET .. IFEQ`, because the server could be Redis 8.6, where this command is not safe. Release locks with a script,
            // because every server supports scripts.
            ServerKind::Unknown => (false, None),
        };
        Capabilities {
            may_read: true,
            supports_set_nx_get: true,
            supports_set_ifeq,
            delete_form,
            tracking: Tracking::Off,
            scripts: KnownScripts::default(),
        }
    }

    /// Records that `CLIENT TRACKING ON OPTIN NOLOOP` was sent. The server then sends a notification when another client changes a key that
    /// was read right after `CLIENT CACHING YES`.
    pub fn start_tracking(&mut self) {
        self.tracking = Tracking::Requested;
    }

    /// Sets whether the server sends notifications. Call this after the reply to `CLIENT TRACKING`, and whenever notifications turn out to
    /// be unreliable.
    pub fn set_tracking(&mut self, is_tracking: bool) {
        self.tracking = if is_tracking {
            Tracking::On
        } else {
            Tracking::Off
        };
    }

    /// Whether the client has requested notifications, and the server has not refused them.
    pub fn is_tracking(&self) -> bool {
        self.tracking != Tracking::Off
    }

    /// Returns the form in which to send an operation to this server.
    pub fn form(&self, op: &Op) -> CommandForm {
        let native_form = match op.kind {
            OpKind::Check { .. } if op.shared => Some(CommandForm::ReadRank),
            _ if op.shared => None,
            OpKind::Check { .. } if !op.may_be_lost && self.is_tracking() => {
                Some(CommandForm::ReadAndSubscribe)
            }
            OpKind::Check { .. } => Some(CommandForm::ReadRemovalAndToken),
            OpKind::Acquire { .. } if op.fair || op.fenced => None,
            OpKind::Acquire { .. } if !self.supports_set_nx_get => Some(CommandForm::Set),
            OpKind::Adopt { .. } if op.fenced => None,
            OpKind::Clear if op.fair || op.keep_taken => None,
            OpKind::Clear => self.delete_form,
            OpKind::Adopt { .. } | OpKind::Rotate { .. } | OpKind::Renew { .. }
                if !self.supports_set_ifeq =>
            {
                None
            }
            _ if self.may_read => Some(CommandForm::SetGet),
            _ => Some(CommandForm::Set),
        };
        native_form.unwrap_or_else(|| self.script(op))
    }

    fn script(&self, op: &Op) -> CommandForm {
        CommandForm::Script(self.scripts.how_to_send(Script::of(op)))
    }

    /// Handles an error reply and remembers what the server does not support. `maybe_executed` is `true` if an earlier command of the
    /// operation has already released the lock.
    pub(crate) fn handle_error(
        &mut self,
        form: CommandForm,
        op: &Op,
        error: ServerError,
        maybe_executed: bool,
    ) -> ReplyMeaning {
        let is_acquire = matches!(op.kind, OpKind::Acquire { .. });
        let server_failure = |maybe_executed| failed_reply(Failure::Server(error), maybe_executed);
        match (form, error) {
            (CommandForm::Script(ScriptForm::Sha), ServerError::NoScript) => {
                return ReplyMeaning::Resend(CommandForm::Script(ScriptForm::Text));
            }
            (CommandForm::Script(_), _) => {
                return server_failure(maybe_executed || may_have_written(error));
            }
            (CommandForm::SetGet, ServerError::NoPerm) => self.may_read = false,
            (CommandForm::Set, ServerError::NoPerm) => {
                // The server refuses even `SET` without `GET`, so the user has no permission to write this key. The earlier refusal of
                // `SET .. GET` therefore says nothing about reading. Assume again that the user may read.
                self.may_read = true;
                return server_failure(false);
            }
            (CommandForm::SetGet, ServerError::Other) if is_acquire => {
                self.supports_set_nx_get = false
            }
            (CommandForm::SetGet | CommandForm::Set, ServerError::Other) if !is_acquire => {
                self.supports_set_ifeq = false
            }
            // A server whose memory is full refuses `SET`, but still executes a script that extends the TTL.
            (CommandForm::SetGet | CommandForm::Set, ServerError::OutOfMemory)
                if matches!(op.kind, OpKind::Renew { .. }) =>
            {
                return ReplyMeaning::Resend(self.script(op));
            }
            // The server does not know the command, or the user has no permission for it, so release locks with a script from now on. Redis
            // returns the same error if the key is not a string.
            (
                CommandForm::Delex | CommandForm::Delifeq,
                ServerError::Other | ServerError::NoPerm,
            ) => {
                self.delete_form = None;
            }
            (CommandForm::SetGet | CommandForm::Set, ServerError::WrongType) if is_acquire => {
                return ReplyMeaning::Resend(CommandForm::ReadType);
            }
            (CommandForm::ReadToken, ServerError::WrongType) => {
                return ReplyMeaning::Resend(CommandForm::ReadType);
            }
            // The key is no longer a string, so it no longer has the token. Read the key again, together with the record of a forced
            // release.
            (CommandForm::ReadAndSubscribe, ServerError::WrongType) => {
                return ReplyMeaning::Resend(CommandForm::ReadRemovalAndToken);
            }
            // The key is not a string, so it cannot contain a token of this request. There is nothing to release.
            (CommandForm::Delex | CommandForm::Delifeq, ServerError::WrongType) => {
                return released_reply(false);
            }
            (
                CommandForm::SetGet
                | CommandForm::Set
                | CommandForm::ReadRemovalAndToken
                | CommandForm::ReadRank,
                ServerError::WrongType,
            ) => {
                return refused_reply(KeyHolder::Unknown);
            }
            (CommandForm::ReadToken, ServerError::NoPerm) => {
                self.may_read = false;
                return refused_reply(KeyHolder::Unknown);
            }
            (
                CommandForm::ReadRemovalAndToken | CommandForm::ReadAndSubscribe,
                ServerError::NoPerm,
            ) => {
                // The server sends no notifications to a user without permission to read.
                self.tracking = Tracking::Off;
                return server_failure(false);
            }
            _ => return server_failure(maybe_executed),
        }
        ReplyMeaning::Resend(self.form(op))
    }
}

impl CommandForm {
    /// Whether this form ends with `PTTL`, which shows when the lease of the current holder ends.
    fn reads_ttl(self) -> bool {
        matches!(
            self,
            CommandForm::ReadToken | CommandForm::ReadTtl | CommandForm::ReadType
        )
    }

    /// Returns the result to use if the server does not answer this form. The result is based on the earlier replies of the same operation.
    fn fallback_reply(self, kind: OpKind) -> Option<Reply<'static>> {
        let holder = match self {
            CommandForm::ReadRemoval(KeyLoss::Gone) if kind == OpKind::Clear => {
                return Some(Reply::Released {
                    was_held: false,
                    force_release_note: None,
                });
            }
            CommandForm::ReadRemoval(KeyLoss::Gone) => KeyHolder::Nobody,
            CommandForm::ReadRemoval(KeyLoss::Replaced) => KeyHolder::KnownToken(None),
            _ if self.reads_ttl() => KeyHolder::KnownToken(None),
            _ => return None,
        };
        Some(Reply::Refused(KeyState::new(holder)))
    }
}

fn refused_reply(holder: KeyHolder<'static>) -> ReplyMeaning {
    ReplyMeaning::Reply(Reply::Refused(KeyState::new(holder)))
}

fn released_reply(was_held: bool) -> ReplyMeaning {
    ReplyMeaning::Reply(Reply::Released {
        was_held,
        force_release_note: None,
    })
}

fn failed_reply(failure: Failure, maybe_executed: bool) -> ReplyMeaning {
    ReplyMeaning::Reply(Reply::Failed {
        failure,
        // The lease table has already received the text of the error as a `ReplyPart`.
        text: Cow::default(),
        maybe_executed,
    })
}
