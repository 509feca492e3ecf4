//! The engine for session locks. A session lock belongs to a database session, and the server releases the lock when the session ends.

use std::collections::{HashMap, HashSet};
use std::iter::zip;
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
    /// The idle timeout of the session. No lease in `locked` is longer.
    longest_lease: Option<Duration>,
    /// Whether a name was unlocked since the last check. The session may apply its new idle timeout only with that check.
    has_unlocked: bool,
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

/// A command, with the name of its lock.
struct NamedCommand<'a, S: Session> {
    command: &'a Command<'a>,
    name: S::Name,
    /// The position of the command's reply among the replies of its batch.
    position: usize,
}

type Replies = Vec<Result<Reply, StoreError>>;
/// A method that executes commands of the same kind with one SQL statement.
type Statement<S> = fn(&mut SessionLocks<S>, &[NamedCommand<'_, S>], Duration) -> Replies;

impl<S: Session> SessionLocks<S> {
    /// Creates a lock store that holds its locks in the database session `session`. The client opens the session later.
    pub fn new(session: S) -> SessionLocks<S> {
        SessionLocks {
            session,
            session_error: Some(StoreError::new(StoreFault::Io, "the session is not open")),
            locked: HashMap::new(),
            longest_lease: None,
            has_unlocked: false,
            awaited_keys: HashMap::new(),
            lost_keys: HashSet::new(),
            lost_keys_expire_at: Tick::ZERO,
            change_notifier: ChangeNotifier::new(|| ()),
        }
    }

    /// Executes the first command for each name, then the second, and so on.
    fn execute_in_rounds(&mut self, commands: &[Command<'_>], timeout: Duration) -> Replies {
        let named = commands
            .iter()
            .enumerate()
            .map(|(position, command)| NamedCommand {
                command,
                name: self.session.name(command.key),
                position,
            });
        let mut pending: Vec<NamedCommand<'_, S>> = named.collect();
        let mut replies = vec![None; commands.len()];
        // The position of the previous command for each name.
        let mut previous = HashMap::new();
        while !pending.is_empty() {
            let (mut names, round) = (HashSet::new(), std::mem::take(&mut pending));
            let mut group = Vec::new();
            for named in round {
                if !names.insert(named.name.clone()) {
                    pending.push(named);
                    continue;
                }
                // If an attempt follows one that has failed, it gets the same reply. Both were made before the server was asked.
                let is_attempt = |at: usize| matches!(commands[at].action, Action::Acquire { .. });
                let failed = previous
                    .insert(named.name.clone(), named.position)
                    .filter(|at| {
                        is_attempt(*at)
                            && is_attempt(named.position)
                            && !matches!(replies[*at], Some(Ok(Reply::Granted { .. })))
                    });
                match failed {
                    Some(at) => replies[named.position] = replies[at].clone(),
                    None => group.push(named),
                }
            }
            self.execute_group(group, &mut replies, timeout);
        }
        replies.into_iter().flatten().collect()
    }

    /// Executes commands with different names, and stores their replies. All commands of the same kind share one statement.
    fn execute_group(
        &mut self,
        group: Vec<NamedCommand<'_, S>>,
        replies: &mut [Option<Result<Reply, StoreError>>],
        timeout: Duration,
    ) {
        let (mut releases, mut renewals, mut attempts) = (Vec::new(), Vec::new(), Vec::new());
        for named in group {
            replies[named.position] = self.reply_from_local_state(&named).map(Ok);
            match named.command.action {
                _ if replies[named.position].is_some() => {}
                Action::Release { .. } => releases.push(named),
                Action::Swap { .. } | Action::Read { .. } => renewals.push(named),
                Action::Acquire { .. } => attempts.push(named),
            }
        }
        // Release locks first, so that waiting clients can acquire them earlier.
        let statements: [Statement<S>; 3] = [Self::release, Self::renew, Self::acquire];
        for (statement, commands) in zip(statements, [releases, renewals, attempts]) {
            if !commands.is_empty() {
                for (named, reply) in zip(&commands, statement(self, &commands, timeout)) {
                    replies[named.position] = Some(reply);
                }
            }
        }
    }

    /// Returns whether one of `attempts` may have acquired the command's lock. This is the case if the lock's entry in `self.locked` has
    /// the token of such an attempt. This method does not ask the server.
    fn may_hold_lock(&self, named: &NamedCommand<'_, S>, attempts: &[u32]) -> bool {
        let factory = named.command.tokens;
        let mut tokens = attempts.iter().map(|attempt| factory.token(*attempt));
        let locked = self.locked.get(&named.name);
        locked.is_some_and(|locked| tokens.any(|token| *locked.token == *token.as_bytes()))
    }

    /// Answers a command from local state. Returns `None` if the command has to go to the server.
    fn reply_from_local_state(&self, named: &NamedCommand<'_, S>) -> Option<Reply> {
        match (named.command.action, self.locked.get(&named.name)) {
            (Action::Acquire { .. }, None) => None,
            (Action::Swap { old_attempt, .. }, _) if self.may_hold_lock(named, &[old_attempt]) => {
                None
            }
            (Action::Release { attempts, .. }, _) if self.may_hold_lock(named, attempts) => None,
            (Action::Release { .. }, _) => Some(Reply::released(false)),
            (_, None) => Some(Reply::Refused(KeyState::new(KeyHolder::Nobody))),
            (_, Some(locked)) => Some(Reply::Refused(KeyState {
                remaining: Some(locked.held_until.saturating_since(self.session.now())),
                ..KeyState::new(KeyHolder::Token(locked.token.clone()))
            })),
        }
    }

    fn acquire(&mut self, commands: &[NamedCommand<'_, S>], timeout: Duration) -> Replies {
        if let Err(error) = self.check_session() {
            return vec![Err(error); commands.len()];
        }
        let (now, had_no_locks) = (self.session.now(), self.locked.is_empty());
        for NamedCommand { command, name, .. } in commands {
            // Record the name before locking it, so that the client unlocks it later even if the server's reply is lost. The entry counts
            // as expired (`held_until: now`) until the server confirms the lock.
            let locked = LockedName {
                key: command.key.into(),
                token: new_token(command),
                lease: command.ttl,
                held_until: now,
            };
            self.longest_lease = self.longest_lease.max(Some(command.ttl));
            self.locked.insert(name.clone(), locked);
        }
        self.set_idle_timeout();
        let granted = match self.lock(&names(commands), had_no_locks, timeout) {
            Ok(granted) => granted,
            Err(error) => return vec![Err(self.handle_error(error)); commands.len()],
        };
        let mut refused = Vec::new();
        for (NamedCommand { command, name, .. }, is_granted) in zip(commands, &granted) {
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
                    KeyHolder::Token(token_for_display(&label))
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
    fn renew(&mut self, commands: &[NamedCommand<'_, S>], timeout: Duration) -> Replies {
        let now = self.session.now();
        self.set_idle_timeout();
        let owners = match self.session.owners(&names(commands), timeout) {
            Ok(owners) => owners,
            Err(error) => return self.handle_failed_statement(commands, error),
        };
        let replies = zip(commands, owners).map(|(NamedCommand { command, name, .. }, owner)| {
            let (Some(locked), Owner::ThisSession) = (self.locked.get_mut(name), owner) else {
                self.locked.remove(name);
                return Reply::Refused(KeyState::new(KeyHolder::Nobody));
            };
            locked.token = new_token(command);
            locked.held_until = now + command.ttl;
            Reply::Granted { fence: None }
        });
        replies.map(Ok).collect()
    }

    fn release(&mut self, commands: &[NamedCommand<'_, S>], timeout: Duration) -> Replies {
        let was_held = |named: &NamedCommand<'_, S>| match named.command.action {
            Action::Release {
                attempts,
                holder_token_count,
                ..
            } => self.may_hold_lock(named, &attempts[..holder_token_count]),
            _ => false,
        };
        let was_held: Vec<bool> = commands.iter().map(was_held).collect();
        match self.unlock(&names(commands), timeout) {
            Ok(()) => was_held.into_iter().map(Reply::released).map(Ok).collect(),
            Err(error) => self.handle_failed_statement(commands, error),
        }
    }

    fn unlock(&mut self, names: &[S::Name], timeout: Duration) -> Result<(), StoreError> {
        let remove = |name| self.locked.remove_entry(name);
        let unlocked: Vec<(S::Name, LockedName)> = names.iter().filter_map(remove).collect();
        let longest_lease = self.longest_lease;
        self.set_idle_timeout();
        self.has_unlocked = true;
        if let Err(error) = self.session.unlock(names, timeout) {
            self.longest_lease = longest_lease;
            self.locked.extend(unlocked);
            return Err(error);
        }
        for (_, locked) in unlocked {
            local_waiters::wake_next(&self.change_notifier, &locked.key);
        }
        Ok(())
    }

    /// Handles a failed statement, and returns a reply for each of its commands. If the session is now closed, each reply says that the
    /// lock is no longer held. Otherwise, each command fails with the error.
    fn handle_failed_statement(
        &mut self,
        commands: &[NamedCommand<'_, S>],
        error: StoreError,
    ) -> Replies {
        let error = self.handle_error(error);
        let reply = |named| self.reply_from_local_state(named).ok_or(error.clone());
        commands.iter().map(reply).collect()
    }

    /// Decides whether to keep the session after an error. Returns the error that the store should report.
    ///
    /// Keeps the session if it is alive and holds at least one lock. Otherwise closes the session. The server then releases all locks of
    /// the session, even those that the client does not know about because a reply was lost.
    fn handle_error(&mut self, mut error: StoreError) -> StoreError {
        let now = self.session.now();
        let is_in_use = self.locked.values().any(|locked| locked.held_until > now);
        if is_in_use && !self.session.has_ended() {
            if error.fault == StoreFault::Io {
                error.fault = StoreFault::Busy;
            }
            error.maybe_executed = true;
            return error;
        }
        self.session.close();
        let locked = self.locked.drain().map(|(_, locked)| locked);
        let held_locks = locked.filter(|locked| locked.held_until > now);
        self.lost_keys.extend(held_locks.map(|locked| locked.key));
        self.lost_keys_expire_at = now + LOST_KEY_RETENTION;
        if matches!(error.fault, StoreFault::Busy | StoreFault::Full) {
            error.fault = StoreFault::Io;
        }
        self.session_error = Some(StoreError::new(error.fault, &error.text));
        // `check_session` always fails here. It reports `Busy` until the lost locks have been reported.
        self.check_session().err().unwrap_or(error)
    }

    /// If the session is closed, returns the reason as an error.
    ///
    /// The client should not open a new session until it knows which locks ended with the old one. So this method returns a `Busy` error
    /// until all lost locks are reported or `lost_keys_expire_at` has passed. On `Busy`, the client waits instead of reconnecting.
    fn check_session(&self) -> Result<(), StoreError> {
        let Some(mut error) = self.session_error.clone() else {
            return Ok(());
        };
        if !self.lost_keys.is_empty() && self.session.now() < self.lost_keys_expire_at {
            error.fault = StoreFault::Busy;
        }
        Err(error)
    }

    /// Sets the session's idle timeout to the longest lease among its locks. If the client freezes, the server ends the idle session, so
    /// the locks become free soon after their leases end.
    ///
    /// All leases end before the idle timeout closes the session. This is because a lease starts when the client sends a statement, but the
    /// server's idle timer starts only after that statement has arrived.
    fn set_idle_timeout(&mut self) {
        let leases = self.locked.values().map(|locked| locked.lease);
        // Most locks have the same lease, so this search usually ends at once.
        if !leases
            .clone()
            .any(|lease| Some(lease) == self.longest_lease)
        {
            self.longest_lease = leases.max();
        }
        self.session.set_idle_timeout(self.longest_lease);
    }

    /// Releases the locks whose leases have ended. Returns the keys whose waiters should try again. These are the keys in
    /// `awaited_keys` that are now free, or whose entries are older than [`AWAITED_KEY_LIFETIME`].
    fn check_changes(&mut self, timeout: Duration) -> Result<Vec<Bytes>, StoreError> {
        let now = self.session.now();
        let locked = self.locked.iter();
        let expired = locked.filter(|(_, locked)| locked.held_until <= now);
        let expired: Vec<S::Name> = expired.map(|(name, _)| name.clone()).collect();
        if !expired.is_empty() {
            self.unlock(&expired, timeout)?;
        }
        let has_unlocked = std::mem::take(&mut self.has_unlocked);
        if self.awaited_keys.is_empty() && self.locked.is_empty() {
            if has_unlocked {
                // If the session has ended, the next attempt opens a new one.
                let _ = self.session.owners(&[], timeout);
            }
            return Ok(Vec::new());
        }
        let keys: Vec<Bytes> = self.awaited_keys.keys().cloned().collect();
        let names: Vec<S::Name> = keys.iter().map(|key| self.session.name(key)).collect();
        let owners = self.session.owners(&names, timeout)?;
        let mut changed = Vec::new();
        for (key, owner) in zip(keys, owners) {
            if owner == Owner::Nobody || now >= self.awaited_keys[&key] + AWAITED_KEY_LIFETIME {
                self.remove_awaited_key(&key);
                changed.push(key);
            }
        }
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
        self.check_session()?;
        let owners = self.session.owners(names, timeout);
        owners.map_err(|error| self.handle_error(error))
    }
}

impl<S: Session> Engine for SessionLocks<S> {
    fn open(&mut self, timeout: Duration) -> Result<(), StoreError> {
        if self.session_error.is_some() {
            if let Err(error) = self.session.open(timeout) {
                // Save the error. Commands that are already queued will fail with it.
                self.session_error = Some(StoreError::new(error.fault, &error.text));
                return Err(error);
            }
            self.session_error = None;
            self.lost_keys.clear();
        }
        Ok(())
    }

    fn max_batch_size(&self) -> usize {
        MAX_NAMES_PER_STATEMENT
    }

    fn execute(&mut self, commands: &[Command<'_>], timeout: Duration) -> Replies {
        let replies = self.execute_in_rounds(commands, timeout);
        let now = self.session.now();
        for (command, reply) in commands.iter().zip(&replies) {
            match (command.action, reply) {
                (Action::Acquire { .. }, Ok(Reply::Refused(_))) => {
                    self.awaited_keys.insert(command.key.into(), now);
                    local_waiters::start_waiting(&self.change_notifier, command.key);
                }
                (Action::Acquire { .. }, Ok(_)) => self.remove_awaited_key(command.key),
                (Action::Acquire { .. }, Err(_)) => {}
                // The session has ended, so the reply to this renewal or release already reports the lock as lost. Remove the lock from
                // `lost_keys`, so that no loss is reported twice.
                _ if self.session_error.is_some() => _ = self.lost_keys.remove(command.key),
                _ => {}
            }
        }
        if self.session_error.is_some() {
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
                tokens: vec![token_for_display(&label)],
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
            }) => &format!(
                "end the session that holds the lock, with all its locks: {kill_session_sql}"
            ),
            Some(Owner::ThisSession) => "release the lock where it is held: in this client",
            Some(Owner::Nobody) | None => return Ok(None),
        };
        Err(StoreError::new(StoreFault::Unsupported, text))
    }

    fn facts(&mut self, timeout: Duration) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.check_session()?;
        let mut facts = self.session.facts(timeout)?;
        facts.push(("locks".into(), "session".into()));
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
        match self.check_session() {
            Err(error) if error.fault != StoreFault::Busy => return Err(error),
            Err(_) => changed = self.lost_keys.iter().cloned().collect(),
            Ok(()) => {}
        }
        Ok((!changed.is_empty()).then_some(changed))
    }

    fn polling_settings(&self) -> PollingSettings {
        PollingSettings {
            reports_all_changed_keys: true,
            interval_while_held: S::CHECK_INTERVAL,
            poll_while_idle: self.session_error.is_some()
                || !self.locked.is_empty()
                || self.has_unlocked,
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

fn names<S: Session>(commands: &[NamedCommand<'_, S>]) -> Vec<S::Name> {
    commands.iter().map(|named| named.name.clone()).collect()
}

/// Returns the token that the lock has after the command has succeeded.
fn new_token(command: &Command<'_>) -> Bytes {
    let attempt = match command.action {
        Action::Acquire { attempt, .. } => attempt,
        Action::Swap { new_attempt, .. } => new_attempt,
        _ => return Bytes::default(),
    };
    command.tokens.token(attempt).as_bytes().into()
}

/// Creates a dummy token that contains `label`, the description of another session. It is used only to display the holder.
fn token_for_display(label: &str) -> Bytes {
    let label = escape(label.as_bytes(), usize::MAX);
    Token::new(&label, 0, &[0; 16], 0).as_bytes().into()
}
