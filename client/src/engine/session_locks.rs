//! The engine for session locks. A session lock belongs to a database session, and the server releases the lock when the session ends.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::time::Duration;

use tenure_core::error::StoreFault;
use tenure_core::names::{Token, escape};
use tenure_core::store::{Action, Command, KeyHolder, KeyState, Reply};
use tenure_core::time::Tick;

use super::engine_trait::{Bytes, ChangeNotifier, Engine, KeyInfo, PollingSettings, StoreError};
use super::local_waiters;
use super::session::{Owner, Session};

/// The largest number of names in one statement.
const MAX_NAMES_PER_STATEMENT: usize = 1_000;
/// How long a key stays in `awaited_keys` after its last refused attempt.
///
/// The client does not tell `SessionLocks` when a request stops waiting, so the entries of `awaited_keys` must expire. When an entry
/// expires, `SessionLocks` reports that key as changed. A request that is still waiting then tries again. If the lock is still taken, that
/// attempt adds a new entry.
const AWAITED_KEY_LIFETIME: Duration = Duration::from_secs(5);
/// When a session ends, its locks are lost. [`Engine::changes`] keeps returning their keys for this long. The client checks each returned
/// key, finds that the lock is lost, and notifies the holder.
const LOST_KEY_RETENTION: Duration = Duration::from_secs(5);

/// An [`Engine`] whose locks belong to one [`Session`].
///
/// On a database server, session locks are reentrant: a session can acquire a lock that it already holds. Two requests of the same client
/// could then hold the lock at the same time. To prevent this, `SessionLocks` records each locked name with its token, and never locks a
/// name twice.
///
/// When the database session ends, all its locks are lost. `SessionLocks` does not reacquire them automatically.
#[derive(Debug)]
pub struct SessionLocks<S: Session> {
    session: S,
    /// The reason why the session is closed, or `None` while it is open.
    session_error: Option<StoreError>,
    /// The names that the session has locked, or may have locked.
    locked: HashMap<S::Name, LockedName>,
    /// The keys that requests are waiting for, each with the time of the last refused attempt.
    awaited_keys: HashMap<Bytes, Tick>,
    /// The keys whose locks were lost when the session ended. [`Engine::changes`] reports these keys until `lost_keys_expire_at`. A key
    /// is removed from this set once a reply has told the client about the loss.
    lost_keys: HashSet<Bytes>,
    lost_keys_expire_at: Tick,
    change_notifier: ChangeNotifier,
}

/// A name that the session has locked, or may have locked.
#[derive(Debug)]
struct LockedName {
    key: Bytes,
    token: Bytes,
    lease: Duration,
    /// The end of the lease. After this time, the client releases the lock on the server. This field starts as a time in the past, so the
    /// lock counts as expired until the server confirms it.
    held_until: Tick,
}

/// The name of a lock, and a command for it.
type CommandWithLockName<'a, N> = (N, &'a Command<'a>);
type Replies = Vec<Result<Reply<'static>, StoreError>>;

/// The kind of SQL statement that a command needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StatementKind {
    Release,
    Renew,
    Acquire,
}

impl StatementKind {
    fn of(action: &Action<'_>) -> StatementKind {
        match action {
            Action::Release { .. } => StatementKind::Release,
            Action::Swap { .. } | Action::Read { .. } => StatementKind::Renew,
            Action::Acquire { .. } => StatementKind::Acquire,
        }
    }
}

impl<S: Session> SessionLocks<S> {
    /// Creates a lock store that holds its locks in the database session `session`. The client opens the session later.
    pub fn new(session: S) -> SessionLocks<S> {
        SessionLocks {
            session,
            session_error: Some(StoreError::new(StoreFault::Io, "the session is not open")),
            locked: HashMap::new(),
            awaited_keys: HashMap::new(),
            lost_keys: HashSet::new(),
            lost_keys_expire_at: Tick::ZERO,
            change_notifier: ChangeNotifier::new(|| ()),
        }
    }

    /// Executes a group of commands in which no lock name occurs twice. All commands of the same kind share one statement.
    fn execute_group(
        &mut self,
        commands_with_names: &[CommandWithLockName<'_, S::Name>],
        timeout: Duration,
    ) -> Replies {
        let known_replies = commands_with_names
            .iter()
            .map(|command_with_name| self.reply_from_local_state(command_with_name).map(Ok));
        let mut replies: Vec<Option<Result<_, StoreError>>> = known_replies.collect();
        // Release locks first, so that waiting clients can acquire them earlier.
        for kind in [
            StatementKind::Release,
            StatementKind::Renew,
            StatementKind::Acquire,
        ] {
            let has_this_kind = |index: &usize| {
                replies[*index].is_none()
                    && StatementKind::of(&commands_with_names[*index].1.action) == kind
            };
            let indices: Vec<usize> = (0..commands_with_names.len())
                .filter(has_this_kind)
                .collect();
            if indices.is_empty() {
                continue;
            }
            let group: Vec<CommandWithLockName<'_, S::Name>> = indices
                .iter()
                .map(|index| commands_with_names[*index].clone())
                .collect();
            let group_replies = match kind {
                StatementKind::Release => self.release(&group, timeout),
                StatementKind::Renew => self.renew(&group, timeout),
                StatementKind::Acquire => self.acquire(&group, timeout),
            };
            for (index, reply) in indices.into_iter().zip(group_replies) {
                replies[index] = Some(reply);
            }
        }
        replies.into_iter().flatten().collect()
    }

    /// Returns whether attempt number `attempt` may have acquired the lock `name`. This is the case if `self.locked` contains the token of
    /// that attempt for `name`. This method does not ask the server.
    fn attempt_may_hold_lock(
        &self,
        (name, command): &CommandWithLockName<'_, S::Name>,
        attempt: u32,
    ) -> bool {
        let token = command.tokens.token(attempt);
        let locked = self.locked.get(name);
        locked.is_some_and(|locked| *locked.token == *token.as_bytes())
    }

    /// Answers a command from local state. Returns `None` if the command has to go to the server.
    fn reply_from_local_state(
        &self,
        command_with_name: &CommandWithLockName<'_, S::Name>,
    ) -> Option<Reply<'static>> {
        let (name, command) = command_with_name;
        let locked = self.locked.get(name);
        match command.action {
            Action::Acquire { .. } if locked.is_none() => None,
            Action::Swap {
                old_attempt: old, ..
            } if self.attempt_may_hold_lock(command_with_name, old) => None,
            Action::Release { attempts, .. } => {
                match attempts
                    .iter()
                    .any(|attempt| self.attempt_may_hold_lock(command_with_name, *attempt))
                {
                    true => None,
                    false => Some(release_reply(false)),
                }
            }
            _ => Some(Reply::Refused(match locked {
                Some(locked) => KeyState {
                    remaining: Some(locked.held_until.saturating_since(self.session.now())),
                    ..KeyState::new(KeyHolder::Token(Cow::Owned(locked.token.to_vec())))
                },
                None => KeyState::new(KeyHolder::Nobody),
            })),
        }
    }

    fn acquire(
        &mut self,
        commands_with_names: &[CommandWithLockName<'_, S::Name>],
        timeout: Duration,
    ) -> Replies {
        if let Some(error) = self.session_error() {
            return vec![Err(error); commands_with_names.len()];
        }
        let (now, had_no_locks) = (self.session.now(), self.locked.is_empty());
        for (name, command) in commands_with_names {
            // Record the name before locking it, so that the client unlocks it later even if the server's reply is lost. The entry counts
            // as expired (`held_until: now`) until the server confirms the lock.
            let locked = LockedName {
                key: command.key.into(),
                token: new_token(command),
                lease: command.ttl,
                held_until: now,
            };
            self.locked.insert(name.clone(), locked);
        }
        self.set_idle_timeout();
        let granted = match self.lock(&names(commands_with_names), had_no_locks, timeout) {
            Ok(granted) => granted,
            Err(error) => return vec![Err(self.handle_error(error)); commands_with_names.len()],
        };
        let mut refused = Vec::new();
        for ((name, command), is_granted) in commands_with_names.iter().zip(&granted) {
            match self.locked.get_mut(name) {
                Some(locked) if *is_granted => locked.held_until = now + command.ttl,
                _ => {
                    self.locked.remove(name);
                    refused.push(name.clone());
                }
            }
        }
        let mut owners = Vec::new();
        if !refused.is_empty() {
            self.set_idle_timeout();
            // Ask who holds the refused locks. The answer is only for display, so if the query fails, report the holders as unknown.
            owners = self.session.owners(&refused, timeout).unwrap_or_default();
        }
        let mut owners = owners.into_iter();
        let reply = |is_granted| match is_granted {
            true => Reply::Granted { fence: None },
            false => Reply::Refused(KeyState::new(match owners.next() {
                Some(Owner::OtherSession { label, .. }) => {
                    KeyHolder::Token(Cow::Owned(token_for_display(&label)))
                }
                _ => KeyHolder::Unknown,
            })),
        };
        granted.into_iter().map(reply).map(Ok).collect()
    }

    /// Tries to acquire the lock for each name. If the session has ended and held no locks (`had_no_locks`), this method opens a new
    /// session and tries again.
    fn lock(
        &mut self,
        names: &[S::Name],
        had_no_locks: bool,
        timeout: Duration,
    ) -> Result<Vec<bool>, StoreError> {
        let locked = self.session.try_lock(names, timeout);
        if locked.is_ok() || !had_no_locks || !self.session.has_ended() {
            return locked;
        }
        self.session.close();
        self.session.open(timeout)?;
        self.session.try_lock(names, timeout)
    }

    /// Renews locks by asking the server whether this session still has them.
    fn renew(
        &mut self,
        commands_with_names: &[CommandWithLockName<'_, S::Name>],
        timeout: Duration,
    ) -> Replies {
        let now = self.session.now();
        self.set_idle_timeout();
        let owners = match self.session.owners(&names(commands_with_names), timeout) {
            Ok(owners) => owners,
            Err(error) => return self.handle_failed_statement(commands_with_names, error),
        };
        let renewed = commands_with_names
            .iter()
            .zip(owners)
            .map(|((name, command), owner)| match self.locked.get_mut(name) {
                Some(locked) if owner == Owner::ThisSession => {
                    locked.token = new_token(command);
                    locked.held_until = now + command.ttl;
                    Ok(Reply::Granted { fence: None })
                }
                _ => {
                    self.locked.remove(name);
                    Ok(Reply::Refused(KeyState::new(KeyHolder::Nobody)))
                }
            });
        renewed.collect()
    }

    fn release(
        &mut self,
        commands_with_names: &[CommandWithLockName<'_, S::Name>],
        timeout: Duration,
    ) -> Replies {
        let was_held = commands_with_names
            .iter()
            .map(|command_with_name| match command_with_name.1.action {
                Action::Release {
                    attempts,
                    holder_token_count,
                    ..
                } => attempts[..holder_token_count]
                    .iter()
                    .any(|attempt| self.attempt_may_hold_lock(command_with_name, *attempt)),
                _ => false,
            });
        let was_held: Vec<bool> = was_held.collect();
        match self.unlock(&names(commands_with_names), timeout) {
            Ok(()) => was_held.into_iter().map(release_reply).map(Ok).collect(),
            Err(error) => self.handle_failed_statement(commands_with_names, error),
        }
    }

    fn unlock(&mut self, names: &[S::Name], timeout: Duration) -> Result<(), StoreError> {
        let unlocked = names
            .iter()
            .filter_map(|name| self.locked.remove_entry(name));
        let unlocked: Vec<(S::Name, LockedName)> = unlocked.collect();
        self.set_idle_timeout();
        let result = self.session.unlock(names, timeout);
        match result {
            Ok(()) => {
                let keys = unlocked.iter().map(|(_, locked)| &locked.key);
                keys.for_each(|key| local_waiters::wake_next(&self.change_notifier, key));
            }
            Err(_) => self.locked.extend(unlocked),
        }
        result
    }

    /// Handles a failed statement, and returns a reply for each of its commands. If the session is now closed, each reply says that the
    /// lock is no longer held. Otherwise, each command fails with the error.
    fn handle_failed_statement(
        &mut self,
        commands_with_names: &[CommandWithLockName<'_, S::Name>],
        error: StoreError,
    ) -> Replies {
        let error = self.handle_error(error);
        let reply = |command_with_name| {
            self.reply_from_local_state(command_with_name)
                .ok_or_else(|| error.clone())
        };
        commands_with_names.iter().map(reply).collect()
    }

    /// Decides whether to keep the session after an error. Returns the error that the store should report.
    ///
    /// Keeps the session if it is alive and holds at least one lock. Otherwise closes the session. The server then releases all locks of
    /// the session, even those that the client does not know about because a reply was lost.
    fn handle_error(&mut self, error: StoreError) -> StoreError {
        let now = self.session.now();
        let is_in_use = self.locked.values().any(|locked| locked.held_until > now);
        if is_in_use && !self.session.has_ended() {
            return StoreError {
                fault: match error.fault {
                    StoreFault::Io => StoreFault::Busy,
                    fault => fault,
                },
                maybe_executed: true,
                ..error
            };
        }
        self.session.close();
        let locked = self.locked.drain().map(|(_, locked)| locked);
        let held_locks = locked.filter(|locked| locked.held_until > now);
        self.lost_keys.extend(held_locks.map(|locked| locked.key));
        self.lost_keys_expire_at = now + LOST_KEY_RETENTION;
        self.session_error = Some(StoreError {
            fault: match error.fault {
                StoreFault::Busy | StoreFault::Full => StoreFault::Io,
                fault => fault,
            },
            maybe_executed: false,
            ..error.clone()
        });
        self.session_error().unwrap_or(error)
    }

    /// Returns the reason why the session is closed, or `None` if it is open.
    ///
    /// The client should not open a new session until it knows which locks ended with the old one. So this method returns a `Busy` error
    /// until all lost locks are reported or `lost_keys_expire_at` has passed. On `Busy`, the client waits instead of reconnecting.
    fn session_error(&self) -> Option<StoreError> {
        let error = self.session_error.clone()?;
        let are_losses_reported =
            self.lost_keys.is_empty() || self.session.now() >= self.lost_keys_expire_at;
        Some(match are_losses_reported {
            true => error,
            false => StoreError {
                fault: StoreFault::Busy,
                ..error
            },
        })
    }

    /// Sets the session's idle timeout to the longest lease among its locks. If the client freezes, the server ends the idle session, so
    /// the locks become free soon after their leases end.
    ///
    /// All leases end before the idle timeout closes the session. This is because a lease starts when the client sends a statement, but the
    /// server's idle timer starts only after that statement has arrived.
    fn set_idle_timeout(&mut self) {
        let longest_lease = self.locked.values().map(|locked| locked.lease).max();
        self.session.set_idle_timeout(longest_lease);
    }

    /// Releases the locks whose leases have ended. Returns the keys whose waiters should try again. These are the keys in
    /// `awaited_keys` that are now free, or whose entries are older than [`AWAITED_KEY_LIFETIME`].
    fn check_changes(&mut self, timeout: Duration) -> Result<Vec<Bytes>, StoreError> {
        let now = self.session.now();
        let expired_name = |(name, locked): (&S::Name, &LockedName)| {
            (locked.held_until <= now).then(|| name.clone())
        };
        let expired: Vec<S::Name> = self.locked.iter().filter_map(expired_name).collect();
        if !expired.is_empty() {
            self.unlock(&expired, timeout)?;
        }
        if self.awaited_keys.is_empty() && self.locked.is_empty() {
            return Ok(Vec::new());
        }
        let keys: Vec<Bytes> = self.awaited_keys.keys().cloned().collect();
        let names: Vec<S::Name> = keys.iter().map(|key| self.session.name(key)).collect();
        let owners = self.session.owners(&names, timeout)?;
        let changed = keys.into_iter().zip(owners).filter(|(key, owner)| {
            let needs_retry = now >= self.awaited_keys[key] + AWAITED_KEY_LIFETIME;
            needs_retry || *owner == Owner::Nobody
        });
        let changed: Vec<Bytes> = changed.map(|(key, _)| key).collect();
        changed.iter().for_each(|key| self.remove_awaited_key(key));
        Ok(changed)
    }

    /// Stops polling the lock with this key. Polling resumes the next time a request finds that the lock is taken.
    fn remove_awaited_key(&mut self, key: &[u8]) {
        if self.awaited_keys.remove(key).is_some() {
            local_waiters::stop_waiting(&self.change_notifier, key);
        }
    }

    /// For each name, returns the database session that has locked it, if any.
    fn owners(&mut self, names: &[S::Name], timeout: Duration) -> Result<Vec<Owner>, StoreError> {
        match self.session_error() {
            Some(error) => Err(error),
            None => {
                let owners = self.session.owners(names, timeout);
                owners.map_err(|error| self.handle_error(error))
            }
        }
    }
}

impl<S: Session> Engine for SessionLocks<S> {
    fn open(&mut self, timeout: Duration) -> Result<(), StoreError> {
        if self.session_error.is_some() {
            let opened = self.session.open(timeout);
            // If the session could not be opened, save the error. Commands that are already queued will fail with it.
            self.session_error = opened.clone().err().map(|error| StoreError {
                maybe_executed: false,
                ..error
            });
            opened?;
            self.lost_keys.clear();
        }
        Ok(())
    }

    fn max_batch_size(&self) -> usize {
        MAX_NAMES_PER_STATEMENT
    }

    fn execute(&mut self, commands: &[Command<'_>], timeout: Duration) -> Replies {
        let mut replies = Vec::with_capacity(commands.len());
        while replies.len() < commands.len() {
            let mut names_in_group = HashSet::new();
            let remaining_commands = commands[replies.len()..].iter();
            let commands_with_names =
                remaining_commands.map(|command| (self.session.name(command.key), command));
            let commands_with_names =
                commands_with_names.take_while(|(name, _)| names_in_group.insert(name.clone()));
            let commands_with_names: Vec<CommandWithLockName<'_, S::Name>> =
                commands_with_names.collect();
            replies.extend(self.execute_group(&commands_with_names, timeout));
        }
        let now = self.session.now();
        for (command, reply) in commands.iter().zip(&replies) {
            match (command.action, reply) {
                (Action::Acquire { .. }, Ok(Reply::Refused(_))) => {
                    self.awaited_keys.insert(command.key.into(), now);
                    local_waiters::start_waiting(&self.change_notifier, command.key);
                }
                (Action::Acquire { .. }, Ok(_)) => self.remove_awaited_key(command.key),
                _ => {}
            }
        }
        if self.session_error.is_some() {
            // The session has ended, so the replies to renewals and releases already report their locks as lost. Remove those locks from
            // `lost_keys`, so that no loss is reported twice.
            let is_acquire =
                |command: &Command<'_>| matches!(command.action, Action::Acquire { .. });
            let renewals_and_releases = commands.iter().filter(|command| !is_acquire(command));
            renewals_and_releases.for_each(|command| _ = self.lost_keys.remove(command.key));
            self.change_notifier.notify();
        }
        replies
    }

    fn inspect(&mut self, keys: &[Bytes], timeout: Duration) -> Result<Vec<KeyInfo>, StoreError> {
        let now = self.session.now();
        let names: Vec<S::Name> = keys.iter().map(|key| self.session.name(key)).collect();
        let owners = self.owners(&names, timeout)?;
        let key_info = |(name, owner)| match (self.locked.get(name), owner) {
            (Some(locked), Owner::ThisSession) => KeyInfo {
                tokens: vec![locked.token.clone()],
                remaining: Some(locked.held_until.saturating_since(now)),
                fence: None,
            },
            (_, Owner::OtherSession { label, .. }) => KeyInfo {
                tokens: vec![token_for_display(&label).into()],
                ..KeyInfo::default()
            },
            _ => KeyInfo::default(),
        };
        Ok(names.iter().zip(owners).map(key_info).collect())
    }

    fn list(&mut self, _: &[u8], _: Duration) -> Result<Vec<Bytes>, StoreError> {
        let text = "inspect each name by itself: the server cannot list the names of session locks";
        Err(StoreError::new(StoreFault::Unsupported, text))
    }

    fn force_release(
        &mut self,
        key: &[u8],
        _: &str,
        _: Option<&[u8]>,
        timeout: Duration,
    ) -> Result<Option<Bytes>, StoreError> {
        let text = match self.owners(&[self.session.name(key)], timeout)?.pop() {
            Some(Owner::OtherSession {
                kill_session_sql, ..
            }) => {
                format!(
                    "end the session that holds the lock, with all its locks: {kill_session_sql}"
                )
            }
            Some(Owner::ThisSession) => {
                "release the lock where it is held: in this client".to_owned()
            }
            Some(Owner::Nobody) | None => return Ok(None),
        };
        Err(StoreError::new(StoreFault::Unsupported, text))
    }

    fn facts(&mut self, timeout: Duration) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        if let Some(error) = self.session_error() {
            return Err(error);
        }
        let mut facts = self.session.facts(timeout)?;
        facts.push((b"locks".as_slice().into(), b"session".as_slice().into()));
        Ok(facts)
    }

    fn changes(&mut self, timeout: Duration) -> Result<Option<Vec<Bytes>>, StoreError> {
        let mut changed = Vec::new();
        if self.session_error.is_none() {
            match self.check_changes(timeout) {
                Ok(free) => changed = free,
                Err(error) => _ = self.handle_error(error),
            }
        }
        match self.session_error() {
            Some(error) if error.fault != StoreFault::Busy => return Err(error),
            Some(_) => changed = self.lost_keys.iter().cloned().collect(),
            None => {}
        }
        Ok((!changed.is_empty()).then_some(changed))
    }

    fn polling_settings(&self) -> PollingSettings {
        PollingSettings {
            reports_all_changed_keys: true,
            interval_while_held: S::CHECK_INTERVAL,
            poll_while_idle: self.session_error.is_some() || !self.locked.is_empty(),
            ..PollingSettings::default()
        }
    }

    fn has_session_locks(&self) -> bool {
        true
    }

    fn set_change_notifier(&mut self, change_notifier: ChangeNotifier) {
        self.session.set_change_notifier(change_notifier.clone());
        self.change_notifier = change_notifier;
    }

    fn unix_time_us(&self) -> u64 {
        self.session.now().as_micros()
    }
}

impl<S: Session> Drop for SessionLocks<S> {
    fn drop(&mut self) {
        let awaited_keys = self.awaited_keys.keys();
        awaited_keys.for_each(|key| local_waiters::stop_waiting(&self.change_notifier, key));
    }
}

fn names<N: Clone>(commands_with_names: &[CommandWithLockName<'_, N>]) -> Vec<N> {
    commands_with_names
        .iter()
        .map(|(name, _)| name.clone())
        .collect()
}

/// Returns the token that the lock has after the command has succeeded.
fn new_token(command: &Command<'_>) -> Bytes {
    match command.action {
        Action::Acquire { attempt, .. }
        | Action::Swap {
            new_attempt: attempt,
            ..
        } => command.tokens.token(attempt).as_bytes().into(),
        _ => Bytes::default(),
    }
}

/// Creates a dummy token that contains `label`, the description of another session. It is used only to display the holder.
fn token_for_display(label: &str) -> Vec<u8> {
    let label = escape(label.as_bytes(), usize::MAX);
    Token::new(&label, 0, &[0; 16], 0).as_bytes().to_vec()
}

fn release_reply(was_held: bool) -> Reply<'static> {
    Reply::Released {
        was_held,
        force_release_marker: None,
    }
}
