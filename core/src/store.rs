//! The interface between the lease table and the stores. A store executes a [`Command`] and returns a [`Reply`].
//!
//! The lease table ([`LeaseTable`](crate::leases::LeaseTable)) decides what to do next and what a reply means. A store executes each
//! command atomically, by its own clock, and knows nothing about leases. [`Record`](crate::record::Record) is the reference implementation.
//!
//! | action | the store writes | condition | reply |
//! |---|---|---|---|
//! | [`Acquire`](Action::Acquire) | the token of the attempt | the key is free | [`Granted`](Reply::Granted), else [`Refused`](Reply::Refused) |
//! | [`Swap`](Action::Swap) | the new token, with a fresh TTL | the key has the old token | [`Granted`](Reply::Granted), else [`Refused`](Reply::Refused) |
//! | [`Read`](Action::Read) | nothing | | always [`Refused`](Reply::Refused), with the state of the key |
//! | [`Release`](Action::Release) | nothing (it deletes the key), a placeholder, or the token of the next waiter | the key has one of the tokens | [`Released`](Reply::Released) |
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
//! let request = LeaseRequest { name: b"order:42", timing, wait: Wait::Now, options: Options::default(), secret: [7; 16], requested_at_ms: 0 };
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

use alloc::borrow::Cow;
use alloc::boxed::Box;
use core::time::Duration;

use crate::config::Sharing;
use crate::error::Failure;
use crate::fence::FenceFault;
use crate::names::{Names, Token, TokenKind};

/// A command, which the store executes atomically.
#[derive(Clone, Copy, Debug)]
pub struct Command<'a> {
    /// The key of the lock.
    pub key: &'a [u8],
    /// Creates the tokens that the store has to write, compare or delete.
    pub tokens: Tokens<'a>,
    /// The TTL for the token that the store writes.
    pub ttl: Duration,
    /// If set, the grant atomically creates a [fence](crate::fence) above this number. All holders of a shared lock have the same fence.
    pub fence: Option<u64>,
    /// How many clients can hold the lock at the same time.
    pub sharing: Sharing,
    /// The request's earlier unanswered attempts, whose tokens the store removes. Empty for an exclusive lock.
    pub unanswered_attempts: &'a [u32],
    /// What to do with the key.
    pub action: Action<'a>,
}

/// What a store does with a key.
#[derive(Clone, Copy, Debug)]
pub enum Action<'a> {
    /// Writes the token of this attempt if the key is free.
    Acquire {
        /// The attempt.
        attempt: u32,
        /// Set for a fair lock, which is granted in the order of the requests.
        queue: Option<QueueOptions>,
    },
    /// If the key has the token of attempt `old_attempt`, writes the token of attempt `new_attempt` with a new TTL. `old_attempt` and
    /// `new_attempt` are the same for a renewal that keeps the token.
    Swap {
        /// The attempt whose token the key must have.
        old_attempt: u32,
        /// The attempt whose token is written.
        new_attempt: u32,
    },
    /// Reads the key. The lease table expects the key to have the token of this attempt.
    Read {
        /// The attempt.
        attempt: u32,
    },
    /// Releases the lock if the key has the token of one of these attempts.
    Release {
        /// The attempts whose tokens the store removes. The attempts of the held lock come first, followed by the other unanswered
        /// attempts.
        attempts: &'a [u32],
        /// How many entries at the start of `attempts` belong to the held lock. If the key has the token of such an attempt, the lock was
        /// still held.
        holding_count: usize,
        /// What the store does with the key after the release.
        after_release: AfterRelease<'a>,
    },
}

/// What the store does with the key of a released lock.
#[derive(Clone, Copy, Debug)]
pub enum AfterRelease<'a> {
    /// Deletes the key.
    Delete,
    /// If the lock is still held, replaces its token with [`Tokens::placeholder`], which expires after this duration. If the key has the
    /// token of an unanswered attempt instead, deletes the key.
    KeepTaken(Duration),
    /// Hands the key over to the first waiter in the queue, or deletes it if nobody waits. The request that releases the lock leaves the
    /// queue.
    HandOver {
        /// The [`Waiter::lease`] of the request that releases the lock.
        waiter_lease: Duration,
        /// The next waiter in the releasing process. This waiter joins the store's queue, or keeps its place if it is already queued.
        next_request: Option<(Tokens<'a>, Waiter)>,
    },
}

/// How a request for a fair lock uses the queue.
#[derive(Clone, Copy, Debug)]
pub struct QueueOptions {
    /// The waiter that joins the queue if the lock is taken. `None` for a request that does not wait.
    pub waiter: Option<Waiter>,
    /// If at least this many clients already wait, the request does not join the queue, and the reply is [`Reply::QueueFull`].
    pub max_waiters: Option<u32>,
}

/// A waiter in the queue of a fair lock. [`Tokens::waiter_token`] identifies it.
#[derive(Clone, Copy, Debug)]
pub struct Waiter {
    /// How long the waiter keeps its place in the queue without another attempt. A key that was handed over to the waiter stays reserved
    /// for the same time.
    pub lease: Duration,
    /// How long the request has waited so far.
    pub waited: Duration,
    /// How many clients can hold the lock at the same time, as requested by this waiter.
    pub sharing: Sharing,
}

/// Creates the tokens of one request.
#[derive(Clone, Copy)]
pub struct Tokens<'a> {
    pub(crate) names: &'a Names,
    pub(crate) requested_at_ms: u64,
    pub(crate) secret: &'a [u8; 16],
    /// The attempts that token rotation has created, each with its own secret.
    pub(crate) rotated_secrets: &'a [(u32, [u8; 16])],
    /// The number of the newest attempt.
    pub(crate) newest_attempt: u32,
    pub(crate) is_fenced: bool,
}

/// The reply of a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply<'a> {
    /// The token was written, so the lock is acquired or renewed.
    Granted {
        /// The fence, if one was requested.
        fence: Option<u64>,
    },
    /// The store has written no token: the condition for the write was not met, or the command only reads the key.
    Refused(KeyState<'a>),
    /// The key is taken, and the request could not join the queue, because the queue is full.
    QueueFull(KeyState<'a>),
    /// The lock is released: the key no longer has any of the command's tokens.
    Released {
        /// Whether the lock was still held when the store executed the release. See `holding_count` in [`Action::Release`].
        was_held: bool,
        /// The note of a force release: see [`KeyState::force_release_note`].
        force_release_note: Option<Cow<'a, [u8]>>,
    },
    /// The store returned an error.
    Failed {
        /// The error.
        failure: Failure,
        /// The text of the error.
        text: Cow<'a, [u8]>,
        /// `false` if the store has certainly not executed the command.
        maybe_executed: bool,
    },
    /// The store has not replied, and will never reply.
    Unanswered {
        /// The reason.
        failure: Failure,
        /// `false` if the store has certainly not executed the command.
        maybe_executed: bool,
    },
}

/// The state of a key, as the store reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyState<'a> {
    /// The holder of the key.
    pub holder: KeyHolder<'a>,
    /// The remaining TTL of the token. `None` if it is not known.
    pub remaining: Option<Duration>,
    /// Whether the store sends a notification for the next change of the key.
    pub will_notify: bool,
    /// The note of a forced release, if there is one. Its form is `LABEL.TOKEN`: the label of the releasing client, and the removed token.
    pub force_release_note: Option<Cow<'a, [u8]>>,
}

/// The holder of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyHolder<'a> {
    /// The key is free.
    Nobody,
    /// The key has this token.
    Token(Cow<'a, [u8]>),
    /// The key has a token that the lease table already knows. With `Some(attempt)`, the request itself wrote the token in that attempt.
    /// With `None`, the token belongs to someone else, and the store has reported it as [`ReplyPart::KeyHolder`].
    KnownToken(Option<u32>),
    /// Several requests share the lock.
    SeveralRequests,
    /// The key is taken by an unknown holder. For example, the user has no permission to read the key, or the key is not a string.
    Unknown,
}

/// A part of a reply that the store reports before the reply is complete.
#[derive(Clone, Copy, Debug)]
pub enum ReplyPart<'a> {
    /// The key has this token.
    KeyHolder(&'a [u8]),
    /// The note of a force release: see [`KeyState::force_release_note`].
    ForceReleaseNote(&'a [u8]),
    /// The text of an error reply. Empty if there was no error.
    ErrorText(&'a [u8]),
}

impl<'a> Tokens<'a> {
    /// Returns the tokens of a request with this secret. This is only for the tests of a store. In a program, the lease table creates the
    /// tokens.
    pub const fn new(names: &'a Names, secret: &'a [u8; 16], newest_attempt: u32) -> Tokens<'a> {
        Tokens {
            names,
            requested_at_ms: 0,
            secret,
            rotated_secrets: &[],
            newest_attempt,
            is_fenced: false,
        }
    }

    /// Returns the token that an attempt writes.
    pub fn token(&self, attempt: u32) -> Token {
        let mut rotated_secrets = self.rotated_secrets.iter();
        let secret = rotated_secrets.find(|(rotated_attempt, _)| *rotated_attempt == attempt);
        let secret = secret.map_or(self.secret, |(_, secret)| secret);
        let kind = match self.is_fenced {
            true => TokenKind::Fenced,
            false => TokenKind::Unfenced,
        };
        self.make_token(kind, secret, attempt)
    }

    /// Returns the token that the store writes when it hands the key over to this request. This token also identifies the waiter in the
    /// queue.
    pub fn waiter_token(&self) -> Token {
        self.make_token(TokenKind::Reserved, self.secret, 0)
    }

    /// Returns the placeholder, which keeps the key taken until the minimum hold time ends.
    pub fn placeholder(&self) -> Token {
        self.make_token(TokenKind::Placeholder, self.secret, 0)
    }

    /// Returns the attempt of this request that wrote `token`. `None` for a token of another request.
    pub fn attempt_of(&self, token: &[u8]) -> Option<u32> {
        let attempt = Token::parse(token)?.attempt;
        let is_own = attempt <= self.newest_attempt && self.token(attempt).as_bytes() == token;
        is_own.then_some(attempt)
    }

    fn make_token(&self, kind: TokenKind, secret: &[u8; 16], attempt: u32) -> Token {
        Token::with_kind(
            kind,
            self.names.label(),
            self.requested_at_ms,
            secret,
            attempt,
        )
    }
}

impl<'a> KeyState<'a> {
    /// Returns the state of a key with this holder. All other fields are `None` or `false`.
    pub const fn new(holder: KeyHolder<'a>) -> KeyState<'a> {
        KeyState {
            holder,
            remaining: None,
            will_notify: false,
            force_release_note: None,
        }
    }
}

/// Returns the reply of a store that could not create a fence. In this case, the store has written nothing.
impl From<FenceFault> for Reply<'_> {
    fn from(fault: FenceFault) -> Self {
        Reply::Failed {
            failure: Failure::Fence(fault),
            text: Cow::default(),
            maybe_executed: false,
        }
    }
}

// The output omits the secret.
impl core::fmt::Debug for Tokens<'_> {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("Tokens")
            .field("label", &self.names.label())
            .field("newest", &self.newest_attempt)
            .finish_non_exhaustive()
    }
}

/// A [`Command`] that owns its data, so that another thread can execute it.
#[derive(Clone, Debug)]
pub struct OwnedCommand {
    key: Box<[u8]>,
    tokens: OwnedTokens,
    ttl: Duration,
    fence: Option<u64>,
    sharing: Sharing,
    unanswered_attempts: Box<[u32]>,
    /// The action without its borrowed data. The fields `attempts` and `next_request` contain that data.
    action: Action<'static>,
    attempts: Box<[u32]>,
    next_request: Option<(OwnedTokens, Waiter)>,
}

#[derive(Clone)]
struct OwnedTokens {
    requested_at_ms: u64,
    secret: [u8; 16],
    rotated_secrets: Box<[(u32, [u8; 16])]>,
    newest_attempt: u32,
    is_fenced: bool,
}

impl Command<'_> {
    /// Returns a copy of the command that borrows nothing.
    pub fn to_owned(&self) -> OwnedCommand {
        let (mut owned_attempts, mut owned_next) = (Box::default(), None);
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
                holding_count,
                after_release,
            } => {
                owned_attempts = attempts.into();
                let after_release = match after_release {
                    AfterRelease::Delete => AfterRelease::Delete,
                    AfterRelease::KeepTaken(left) => AfterRelease::KeepTaken(left),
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
                    holding_count,
                    after_release,
                }
            }
        };
        OwnedCommand {
            key: self.key.into(),
            tokens: self.tokens.to_owned(),
            ttl: self.ttl,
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
    /// Returns the command. `names` must be the names of the lease table that created the command.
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
            fence: self.fence,
            sharing: self.sharing,
            unanswered_attempts: &self.unanswered_attempts,
            action,
        }
    }
}

impl Tokens<'_> {
    fn to_owned(self) -> OwnedTokens {
        OwnedTokens {
            requested_at_ms: self.requested_at_ms,
            secret: *self.secret,
            rotated_secrets: self.rotated_secrets.into(),
            newest_attempt: self.newest_attempt,
            is_fenced: self.is_fenced,
        }
    }
}

impl OwnedTokens {
    fn borrow<'a>(&'a self, names: &'a Names) -> Tokens<'a> {
        Tokens {
            names,
            requested_at_ms: self.requested_at_ms,
            secret: &self.secret,
            rotated_secrets: &self.rotated_secrets,
            newest_attempt: self.newest_attempt,
            is_fenced: self.is_fenced,
        }
    }
}

// The output omits the secret.
impl core::fmt::Debug for OwnedTokens {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("OwnedTokens")
            .field("newest", &self.newest_attempt)
            .finish_non_exhaustive()
    }
}
