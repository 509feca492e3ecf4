//! The interface between the lease table and the stores. A store executes a [`Command`] and returns
//! a [`Reply`].
//!
//! The lease table ([`LeaseTable`](crate::leases::LeaseTable)) decides what to do next and what a
//! reply means. A store has a simpler job: it executes each command atomically, and uses its own
//! clock to expire keys. [`Record`](crate::record::Record) is the reference implementation of a
//! store.
//!
//! | action | the store writes | condition | reply |
//! |---|---|---|---|
//! | [`Acquire`](Action::Acquire) | the token of the attempt | the key is free | [`Granted`](Reply::Granted), else [`Refused`](Reply::Refused) |
//! | [`Swap`](Action::Swap) | the new token, with a fresh TTL | the key has the old token | [`Granted`](Reply::Granted), else [`Refused`](Reply::Refused) |
//! | [`Read`](Action::Read) | nothing | | always [`Refused`](Reply::Refused), with the state of the key |
//! | [`Release`](Action::Release) | nothing (the key is deleted), a placeholder, or the token of the next waiter | the key has one of the tokens | [`Released`](Reply::Released) |
//!
//! ```
//! use core::time::Duration;
//! use tenure_core::config::{LeaseConfig, Wait};
//! use tenure_core::leases::{LeaseTable, EventKind, Options, LeaseRequest};
//! use tenure_core::memory::MemoryStore;
//! use tenure_core::names::Names;
//! use tenure_core::time::Tick;
//!
//! let mut leases = LeaseTable::new(Names::new("lock:", "doc")?, 1);
//! let mut store = MemoryStore::default();
//! let now = Tick::from_micros(0);
//! let timing = LeaseConfig::new(Duration::from_secs(30)).build()?;
//! let request = LeaseRequest {
//!     name: b"order:42",
//!     timing,
//!     wait: Wait::Now,
//!     options: Options::default(),
//!     secret: [7; 16],
//!     requested_at_ms: 0,
//! };
//! leases.acquire(now, &request)?;
//!
//! while let Some(op) = leases.poll_op(now) {
//!     let Some(command) = leases.command(&op) else { continue };
//!     let reply = store.execute(now, &command);
//!     leases.handle_reply(now, &op, now, reply);
//! }
//! assert!(matches!(leases.poll_event().unwrap().kind, EventKind::Acquired { .. }));
//! # Ok::<(), tenure_core::error::ConfigError>(())
//! ```

mod bytes;
mod error_text;

use alloc::boxed::Box;
use core::time::Duration;

use crate::config::Sharing;
use crate::error::Failure;
use crate::fence::FenceFault;
use crate::names::{Names, Token, TokenKind};
pub use bytes::Bytes;
pub use error_text::ErrorText;

/// A command, which the store executes atomically.
#[derive(Clone, Copy, Debug)]
pub struct Command<'a> {
    /// The key of the lock.
    pub key: &'a [u8],
    /// Creates the tokens that the store has to write, compare or delete.
    pub tokens: TokenFactory<'a>,
    /// The TTL for the token that the store writes.
    pub ttl: Duration,
    /// Whether the client renews this lease by itself.
    pub is_renewed: bool,
    /// If set, the store creates a [fencing token](crate::fence) greater than this number, in the
    /// same atomic step as the grant. All holders of a shared lock have the same fencing token.
    pub fence: Option<u64>,
    /// How many clients can hold the lock at the same time.
    pub sharing: Sharing,
    /// The earlier attempts of this request that got no reply. The store removes the tokens of
    /// these attempts before it grants a shared lock. Otherwise, one request could count as several
    /// holders. The list is empty for an exclusive lock.
    pub unanswered_attempts: &'a [u32],
    /// What to do with the key.
    pub action: Action<'a>,
}

/// The action that a command asks the store to perform on a lock's key.
#[derive(Clone, Copy, Debug)]
pub enum Action<'a> {
    /// Writes the token of this attempt if the key is free.
    Acquire {
        /// The attempt.
        attempt: u32,
        /// The queue options of a fair (first come, first served) lock. `None` for other locks.
        queue: Option<QueueOptions>,
    },
    /// Compares and swaps the token: if the key contains the old token, writes the new token and
    /// restarts the TTL. In a renewal without token rotation, the old and the new token are the
    /// same.
    Swap {
        /// The attempt number of the old token.
        old_attempt: u32,
        /// The attempt number of the new token.
        new_attempt: u32,
    },
    /// Reads the key to check whether the lock is still held. The lock is held if the key contains
    /// the token written by `attempt`.
    Read {
        /// The attempt.
        attempt: u32,
    },
    /// Releases the lock if the key contains the token of an attempt that is listed in `attempts`.
    Release {
        /// The numbers of the attempts whose tokens the store must remove. Each attempt to acquire
        /// or renew a lock can write a different token. The attempts that may have written the
        /// holder's current token come first. The remaining attempts got no reply, so they may have
        /// left a token in the key too.
        attempts: &'a [u32],
        /// How many attempts may have written the holder's current token. These attempts come first
        /// in `attempts`. The store sets `was_held` in [`Reply::Released`] only if one of them
        /// wrote the token that is in the key.
        holder_token_count: usize,
        /// What the store does with the key after the release.
        after_release: AfterRelease<'a>,
    },
}

/// What the store does with the key of a released lock.
#[derive(Clone, Copy, Debug)]
pub enum AfterRelease<'a> {
    /// Deletes the key.
    Delete,
    /// Keeps the lock taken for this duration. The store replaces the holder's token with a dummy
    /// token ([`TokenFactory::placeholder`]). But if the key contains the token of an attempt that
    /// got no reply, the store just deletes the key.
    KeepLocked(Duration),
    /// Hands the key over to the first waiter in the queue, or deletes the key if nobody is
    /// waiting. Before that, the store removes the releasing request from the queue if it is still
    /// there.
    HandOver {
        /// How long the releasing request keeps its place in the queue after an attempt: its
        /// [`Waiter::lease`].
        waiter_lease: Duration,
        /// The process that releases the lock may have other requests waiting for it. This field
        /// contains the first of them. The store adds that request to the lock's queue. If the
        /// request is already in the queue, it keeps its place.
        next_request: Option<(TokenFactory<'a>, Waiter)>,
    },
}

/// How a request for a fair lock uses the queue.
#[derive(Clone, Copy, Debug)]
pub struct QueueOptions {
    /// If the lock is taken, the store adds this waiter to the queue. `None` for a request that
    /// does not wait.
    pub waiter: Option<Waiter>,
    /// If at least this many clients already wait, the request does not join the queue, and the
    /// reply is [`Reply::QueueFull`].
    pub max_waiters: Option<u32>,
}

/// A waiter in the queue of a fair lock. [`TokenFactory::waiter_token`] identifies it.
#[derive(Clone, Copy, Debug)]
pub struct Waiter {
    /// How long the waiter keeps its place in the queue after its last attempt. When its turn
    /// comes, the waiter has the same amount of time to claim the lock.
    pub lease: Duration,
    /// How long the request has waited so far.
    pub waited: Duration,
    /// The sharing mode that this waiter has requested.
    pub sharing: Sharing,
}

/// What differs between the tokens of one request.
#[derive(Clone, Copy)]
pub(crate) struct TokenParts {
    pub(crate) attempt: u32,
    pub(crate) time_ms: u64,
    pub(crate) secret: [u8; 16],
}

/// Creates the tokens of one request.
#[derive(Clone, Copy)]
pub struct TokenFactory<'a> {
    pub(crate) names: &'a Names,
    pub(crate) requested_at_ms: u64,
    pub(crate) secret: &'a [u8; 16],
    /// The tokens that do not have the time and the secret of the request. The newest is last.
    pub(crate) parts: &'a [TokenParts],
    /// The number of the newest attempt.
    pub(crate) newest_attempt: u32,
    pub(crate) is_fenced: bool,
}

/// The reply of a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The token was written, so the lock is acquired or renewed.
    Granted {
        /// The fence, if one was requested.
        fence: Option<u64>,
    },
    /// The store has written no token: the condition for the write was not met, or the command only
    /// reads the key.
    Refused(KeyState),
    /// The key is taken, and the request could not join the queue, because the queue is full.
    QueueFull(KeyState),
    /// The release is complete: the key now contains none of the tokens listed in the command.
    Released {
        /// Whether the request still held the lock when the store executed the release. This is
        /// `false` if the key only contained the token of an attempt whose reply never arrived.
        was_held: bool,
        /// A marker that says which client released the lock by force.
        /// [`KeyState::force_release_marker`] describes the format.
        force_release_marker: Option<Bytes>,
    },
    /// The store returned an error.
    Failed {
        /// The error.
        failure: Failure,
        /// Details for the error message. With `None`, the request keeps the details of its
        /// previous failure.
        text: Option<ErrorText>,
        /// `false` if the store has certainly not executed the command.
        maybe_executed: bool,
    },
    /// The store has not replied, and will never reply.
    Unanswered {
        /// The reason.
        failure: Failure,
        /// Details for the error message. With `None`, the request keeps the details of its
        /// previous failure.
        text: Option<ErrorText>,
        /// `false` if the store has certainly not executed the command.
        maybe_executed: bool,
    },
}

/// The state of a key, as the store reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyState {
    /// The holder of the key.
    pub holder: KeyHolder,
    /// The remaining TTL of the token. `None` if it is not known.
    pub remaining: Option<Duration>,
    /// Whether the store sends a notification for the next change of the key.
    pub will_notify: bool,
    /// The marker that a forced release has left in the store, if any. The format is `LABEL.TOKEN`,
    /// where `LABEL` identifies the client that forced the release, and `TOKEN` is the removed
    /// token.
    pub force_release_marker: Option<Bytes>,
}

/// The holder of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyHolder {
    /// The key is free.
    Nobody,
    /// The key has this token.
    Token(Bytes),
    /// The key has a token that the client already knows. If this request wrote the token, the
    /// field is the number of the attempt that wrote it. If the field is `None`, the token belongs
    /// to another holder, which the lease table has already recorded. Only the Redis client uses
    /// this variant, because it reads a reply in several parts.
    KnownToken(Option<u32>),
    /// Several requests share the lock.
    SharedHolders,
    /// The key is taken by an unknown holder. For example, the user has no permission to read the
    /// key, or the key is not a string.
    Unknown,
}

impl<'a> TokenFactory<'a> {
    /// Creates a factory for the tokens of one request. `secret` is the random part of these
    /// tokens. Use this function only to test a store. Outside tests, the lease table creates the
    /// factory.
    pub const fn new(
        names: &'a Names,
        secret: &'a [u8; 16],
        newest_attempt: u32,
    ) -> TokenFactory<'a> {
        TokenFactory {
            names,
            requested_at_ms: 0,
            secret,
            parts: &[],
            newest_attempt,
            is_fenced: false,
        }
    }

    /// Returns the token that an attempt writes.
    pub fn token(&self, attempt: u32) -> Token {
        let mut token = Token::empty();
        self.write_token(&mut token, attempt);
        token
    }

    /// Like [`token`](Self::token), but writes the token in place, which saves a copy.
    #[cfg_attr(not(target_os = "none"), inline(always))]
    pub(crate) fn write_token(&self, token: &mut Token, attempt: u32) {
        let (time_ms, secret) = self.time_and_secret(attempt);
        let kind = if self.is_fenced {
            TokenKind::Fenced
        } else {
            TokenKind::Unfenced
        };
        token.write(kind, self.names.label(), time_ms, secret, attempt);
    }

    /// Returns the token that identifies this request in the queue. When the request's turn comes,
    /// the store reserves the lock by writing this token to the key.
    pub fn waiter_token(&self) -> Token {
        self.token_without_attempt(TokenKind::Reserved, self.requested_at_ms)
    }

    /// Returns the placeholder, which keeps the key taken until the minimum hold time ends.
    pub fn placeholder(&self) -> Token {
        self.token_without_attempt(TokenKind::MinHoldPlaceholder, self.newest_time_ms())
    }

    /// Returns the number of the attempt that wrote `token`, or `None` if the token belongs to
    /// another request.
    pub fn own_attempt_number(&self, token: &[u8]) -> Option<u32> {
        self.recognize(token).map(|(parts, _)| parts.attempt)
    }

    /// Returns the parts of a token of this request, and whether the request has forgotten them.
    /// That happens if a command is executed again after it was refused.
    pub(crate) fn recognize(&self, token: &[u8]) -> Option<(TokenParts, bool)> {
        let parsed = Token::parse(token)?;
        let attempt = parsed.attempt;
        let time_ms = parsed.requested_at_ms.unwrap_or(0);
        let (known_ms, &secret) = self.time_and_secret(attempt);
        let is_forgotten = known_ms == self.requested_at_ms
            && known_ms < time_ms
            && time_ms <= self.newest_time_ms();
        let parts = [TokenParts {
            attempt,
            time_ms,
            secret,
        }];
        let tokens = TokenFactory {
            parts: &parts,
            ..*self
        };
        let is_own = attempt <= self.newest_attempt && tokens.token(attempt).as_bytes() == token;
        (is_own && (time_ms == known_ms || is_forgotten)).then_some((parts[0], is_forgotten))
    }

    #[cfg_attr(not(target_os = "none"), inline(always))]
    fn time_and_secret(&self, attempt: u32) -> (u64, &[u8; 16]) {
        match self.parts.iter().find(|parts| parts.attempt == attempt) {
            Some(parts) => (parts.time_ms, &parts.secret),
            None => (self.requested_at_ms, self.secret),
        }
    }

    fn newest_time_ms(&self) -> u64 {
        self.parts
            .last()
            .map_or(self.requested_at_ms, |parts| parts.time_ms)
    }

    fn token_without_attempt(&self, kind: TokenKind, time_ms: u64) -> Token {
        Token::with_kind(kind, self.names.label(), time_ms, self.secret, 0)
    }
}

impl KeyState {
    /// Returns the state of a key with this holder. All other fields are `None` or `false`.
    pub const fn new(holder: KeyHolder) -> KeyState {
        KeyState {
            holder,
            remaining: None,
            will_notify: false,
            force_release_marker: None,
        }
    }
}

impl Reply {
    /// Returns [`Reply::Released`] without a force-release marker.
    pub const fn released(was_held: bool) -> Self {
        Reply::Released {
            was_held,
            force_release_marker: None,
        }
    }
}

/// Returns the reply of a store that could not create a fence. In this case, the store has written
/// nothing.
impl From<FenceFault> for Reply {
    fn from(fault: FenceFault) -> Self {
        Reply::Failed {
            failure: Failure::Fence(fault),
            text: None,
            maybe_executed: false,
        }
    }
}

// The `Debug` output omits the random bytes of the tokens, which must stay secret.
impl core::fmt::Debug for TokenFactory<'_> {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("TokenFactory")
            .field("label", &self.names.label())
            .field("newest", &self.newest_attempt)
            .finish_non_exhaustive()
    }
}

/// A [`Command`] that owns its data, so that another thread can execute it.
#[derive(Clone, Debug)]
pub struct OwnedCommand {
    key: Box<[u8]>,
    tokens: OwnedTokenFactory,
    ttl: Duration,
    is_renewed: bool,
    fence: Option<u64>,
    sharing: Sharing,
    unanswered_attempts: Box<[u32]>,
    /// The command's action, with its borrowed data removed. Copies of that data are in the fields
    /// `attempts` and `next_request`.
    action: Action<'static>,
    attempts: Box<[u32]>,
    next_request: Option<(OwnedTokenFactory, Waiter)>,
}

#[derive(Clone)]
struct OwnedTokenFactory {
    requested_at_ms: u64,
    secret: [u8; 16],
    parts: Box<[TokenParts]>,
    newest_attempt: u32,
    is_fenced: bool,
}

impl Command<'_> {
    /// Returns an owned copy of the command.
    pub fn to_owned(&self) -> OwnedCommand {
        // Only a release borrows data, which is copied into these two variables. The other
        // actions are rebuilt only to get the lifetime `'static`.
        let mut owned_attempts = Box::default();
        let mut owned_next = None;
        let action = match self.action {
            Action::Acquire { attempt, queue } => Action::Acquire { attempt, queue },
            Action::Swap {
                old_attempt,
                new_attempt,
            } => Action::Swap {
                old_attempt,
                new_attempt,
            },
            Action::Read { attempt } => Action::Read { attempt },
            Action::Release {
                attempts,
                holder_token_count,
                after_release,
            } => {
                owned_attempts = attempts.into();
                let after_release = match after_release {
                    AfterRelease::Delete => AfterRelease::Delete,
                    AfterRelease::KeepLocked(left) => AfterRelease::KeepLocked(left),
                    AfterRelease::HandOver {
                        waiter_lease,
                        next_request,
                    } => {
                        owned_next =
                            next_request.map(|(tokens, waiter)| (tokens.to_owned(), waiter));
                        AfterRelease::HandOver {
                            waiter_lease,
                            next_request: None,
                        }
                    }
                };
                Action::Release {
                    attempts: &[],
                    holder_token_count,
                    after_release,
                }
            }
        };

        OwnedCommand {
            key: self.key.into(),
            tokens: self.tokens.to_owned(),
            ttl: self.ttl,
            is_renewed: self.is_renewed,
            fence: self.fence,
            sharing: self.sharing,
            unanswered_attempts: self.unanswered_attempts.into(),
            action,
            attempts: owned_attempts,
            next_request: owned_next,
        }
    }
}

impl OwnedCommand {
    /// Returns a borrowed [`Command`]. `names` must come from the lease table that created the
    /// original command.
    pub fn borrow<'a>(&'a self, names: &'a Names) -> Command<'a> {
        let mut action: Action<'a> = self.action;
        if let Action::Release {
            attempts,
            after_release,
            ..
        } = &mut action
        {
            *attempts = &self.attempts;
            if let AfterRelease::HandOver { next_request, .. } = after_release {
                let owned_request = self.next_request.as_ref();
                *next_request =
                    owned_request.map(|(tokens, waiter)| (tokens.borrow(names), *waiter));
            }
        }
        Command {
            key: &self.key,
            tokens: self.tokens.borrow(names),
            ttl: self.ttl,
            is_renewed: self.is_renewed,
            fence: self.fence,
            sharing: self.sharing,
            unanswered_attempts: &self.unanswered_attempts,
            action,
        }
    }
}

impl TokenFactory<'_> {
    fn to_owned(self) -> OwnedTokenFactory {
        OwnedTokenFactory {
            requested_at_ms: self.requested_at_ms,
            secret: *self.secret,
            parts: self.parts.into(),
            newest_attempt: self.newest_attempt,
            is_fenced: self.is_fenced,
        }
    }
}

impl OwnedTokenFactory {
    fn borrow<'a>(&'a self, names: &'a Names) -> TokenFactory<'a> {
        TokenFactory {
            names,
            requested_at_ms: self.requested_at_ms,
            secret: &self.secret,
            parts: &self.parts,
            newest_attempt: self.newest_attempt,
            is_fenced: self.is_fenced,
        }
    }
}

// The `Debug` output omits the random part of the tokens, which must stay secret.
impl core::fmt::Debug for OwnedTokenFactory {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("OwnedTokenFactory")
            .field("newest", &self.newest_attempt)
            .finish_non_exhaustive()
    }
}
