//! The engine for session locks. A session lock belongs to a database session, and the server
//! releases the lock when the session ends.

use std::collections::{HashMap, HashSet};
use std::fmt::{self, Debug};
use std::iter::zip;
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};
use std::{mem, thread};

use tenure_core::commands::Risk;
use tenure_core::error::StoreFault;
use tenure_core::store::{Action, Command, KeyHolder, KeyState, Reply};
use tenure_core::time::Tick;

use super::in_parallel::in_parallel;
use super::one_session::{Holders, OneSession, WantedLock, holder_for_display, reply_without_lock};
use super::session::{Owner, Session};
use super::session_wait::SessionWait;
use crate::backends::leases::engine_trait::{
    Bytes, ChangeNotifier, ConnectionKind, Description, Engine, KeyInfo, PollingSettings, Progress,
};
use crate::config::Config;
use crate::config::session_timing::{SessionTiming, WaitEnd};
use crate::types::store_error::StoreError;

/// The largest number of names in one statement.
const MAX_NAMES_PER_STATEMENT: usize = 1_000;
/// How many sessions a client can have besides its first one. This is also the largest number of
/// waits, so one session is left for commands.
const MAX_EXTRA_SESSIONS: usize = 4;
/// An extra session is closed after this time without work.
const MAX_IDLE_TIME: Duration = Duration::from_secs(10);
/// How long a command waits for the end of a cancelled wait, if the client holds no lock.
const TIME_TO_CANCEL: Duration = Duration::from_millis(250);
/// The same if a renewal could be delayed.
const TIME_TO_CANCEL_WITH_LOCKS: Duration = Duration::from_millis(10);
/// After a wait has had to give up its connection, the client polls for this long.
const PAUSE_AT_CONNECTION_LIMIT: Duration = Duration::from_mins(1);
/// How long a server can take to notice that a waiting session was closed, and how often the client
/// tries to connect in that time.
const TIME_TO_FREE_CONNECTION: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// For this long, a waiter needs no new name of the holder. It shows that only when it times out.
const MAX_HOLDER_AGE: Duration = Duration::from_secs(15);

/// An [`Engine`] whose locks belong to a [`Session`].
///
/// A request that waits stands in the server's queue, if the session can
/// [`duplicate`](Session::duplicate) itself. It waits on a session that holds no lock, and the lock
/// then stays in that session. A client has at most five sessions. Further requests poll.
///
/// When a database session ends, all its locks are lost. `SessionLocks` does not reacquire them
/// automatically.
pub struct SessionLocks<S: Session> {
    /// The sessions that are not waiting.
    sessions: Vec<OneSession<S>>,
    waits: Vec<SessionWait<S>>,
    /// The source of further sessions, and of the time. It is never opened. Without it, there is
    /// always exactly one session.
    template: Option<S>,
    /// The keys whose last attempt was refused, unless it is known that no request waits for them.
    awaited: HashMap<Bytes, Awaited>,
    /// The keys for which the next commands include a single attempt. Empty, unless
    /// [`Session::OWNERS_READS_ALL_LOCKS`] is set.
    single_attempts: HashSet<Bytes>,
    /// No wait starts before this time.
    polls_until: Tick,
    /// The keys that the next call of [`Engine::changes`] reports.
    changed: Vec<Bytes>,
    /// Whether the next call of [`Engine::changes`] has more to do than to report granted waits.
    must_check: bool,
    change_notifier: ChangeNotifier,
    timing: SessionTiming,
}

/// What is known about the requests for a key that is taken.
#[derive(Debug)]
struct Awaited {
    since: Tick,
    /// When the last request gives up. It is in the past until `Engine::set_awaited` has told it.
    until: Tick,
    /// `false` if the requests poll by themselves.
    is_polled: bool,
    lease: Duration,
    holder: KeyHolder,
    /// Until then, the refusal of a waiter names `holder` without asking the server.
    holder_known_until: Tick,
}

impl<S: Session> SessionLocks<S> {
    /// Creates a lock store that holds its locks in the database session `session`. The client
    /// opens the session later.
    pub fn new(session: S) -> SessionLocks<S> {
        SessionLocks::with_config(session, &Config::in_memory())
    }

    /// Like [`new`](SessionLocks::new), but takes the timeouts and
    /// [`keep_place_for`](Config::keep_place_for) from `config` instead of using their defaults.
    pub fn with_config(session: S, config: &Config) -> SessionLocks<S> {
        SessionLocks {
            timing: config.session_timing(),
            template: session.duplicate(),
            sessions: vec![OneSession::new(session)],
            waits: Vec::new(),
            awaited: HashMap::new(),
            single_attempts: HashSet::new(),
            polls_until: Tick::ZERO,
            changed: Vec::new(),
            must_check: false,
            change_notifier: ChangeNotifier::new(|| ()),
        }
    }

    fn now(&self) -> Tick {
        match &self.template {
            Some(template) => template.now(),
            None => self.sessions[0].session.now(),
        }
    }

    fn session_count(&self) -> usize {
        self.sessions.len() + self.waits.len()
    }

    fn new_session(&self) -> Option<OneSession<S>> {
        let mut session = self.template.as_ref()?.duplicate()?;
        session.set_change_notifier(self.change_notifier.clone());
        Some(OneSession::new(session))
    }

    /// Returns the position of the session that has the lock of this key.
    fn session_of(&self, key: &[u8]) -> Option<usize> {
        self.sessions.iter().position(|one| one.has_key(key))
    }

    /// Returns whether a session waits for this key in the server's queue. Unlike `has_wait`, this
    /// leaves out a session that is still being opened.
    fn is_in_queue(&self, key: &[u8]) -> bool {
        self.waits
            .iter()
            .any(|wait| wait.is_in_queue && *wait.key == *key)
    }

    /// Returns whether a wait for this key runs, or its session is being opened.
    fn has_wait(&self, key: &[u8]) -> bool {
        self.waits.iter().any(|wait| *wait.key == *key)
    }

    /// Returns the position of the session for work that any session can do. If all are waiting,
    /// opens another one.
    fn main_session(&mut self, timeout: Duration) -> Result<usize, StoreError> {
        if self.sessions.is_empty() {
            self.finish_waits(timeout, |_| true);
        }
        if self.sessions.is_empty() {
            self.open_session(timeout)?;
        }
        Ok(self
            .sessions
            .iter()
            .position(OneSession::is_open)
            .unwrap_or(0))
    }

    /// Opens a session. If the server allows no further connection, takes one back from the
    /// waits.
    fn open_session(&mut self, timeout: Duration) -> Result<(), StoreError> {
        let Some(mut new) = self.new_session() else {
            return Err(StoreError::new(
                StoreFault::Unsupported,
                "there is no session",
            ));
        };

        let started_at = Instant::now();
        let had_waits = !self.waits.is_empty();
        while let Err(error) = new.open(timeout.saturating_sub(started_at.elapsed())) {
            if !had_waits
                || started_at.elapsed() + RETRY_DELAY >= timeout.min(TIME_TO_FREE_CONNECTION)
            {
                return Err(error);
            }
            self.polls_until = self.now() + PAUSE_AT_CONNECTION_LIMIT;
            self.cancel_waits();
            if !self.sessions.is_empty() {
                return Ok(());
            }
            thread::sleep(RETRY_DELAY);
        }
        self.sessions.push(new);
        Ok(())
    }

    fn cancel_waits(&mut self) {
        for wait in &mut self.waits {
            wait.cancel();
        }
        self.finish_waits(Duration::MAX, |_| true);
    }

    /// Takes back the sessions of the waits that have ended. Gives the cancelled waits for which
    /// `blocks` is `true` a part of `timeout` to end.
    fn finish_waits(&mut self, timeout: Duration, blocks: impl Fn(&[u8]) -> bool) {
        for mut wait in mem::take(&mut self.waits) {
            let may_hold_locks = self.sessions.iter().any(|one| one.idle_time().is_none());
            let grace = if !blocks(&wait.key) {
                Duration::ZERO
            } else if may_hold_locks {
                TIME_TO_CANCEL_WITH_LOCKS
            } else {
                TIME_TO_CANCEL
            };

            let end = match wait.finish(grace.min(timeout / 2)) {
                Err(RecvTimeoutError::Timeout) => {
                    self.waits.push(wait);
                    continue;
                }
                Ok((session, Ok(is_granted))) => {
                    self.sessions.push(session);
                    if wait.is_in_queue && !is_granted && !wait.is_cancelled() {
                        WaitEnd::Refused {
                            early_by: wait.time_left(),
                        }
                    } else {
                        WaitEnd::AsRequested
                    }
                }
                // Closing a session is one way to cancel, and no fault.
                Ok((_, Err(_))) if wait.is_cancelled() => WaitEnd::AsRequested,
                Ok((_, Err(_))) | Err(RecvTimeoutError::Disconnected) => WaitEnd::Failed,
            };

            self.polls_until = self.polls_until.max(self.now() + end.pause());
            if wait.is_in_queue && self.awaited.contains_key(&wait.key) {
                self.changed.push(wait.key);
            } else {
                self.must_check = true;
            }
        }
    }

    /// Puts the keys that have been awaited longest into the server's queue, as far as there are
    /// sessions for them.
    fn start_waits(&mut self) {
        let now = self.now();
        while self.template.is_some()
            && now >= self.polls_until
            && self.waits.len() < MAX_EXTRA_SESSIONS
        {
            let Some((key, awaited)) = self.longest_awaited(now) else {
                return;
            };
            let time_left = awaited.until.saturating_since(now);
            let lock = WantedLock {
                key: key.clone(),
                lease: awaited.lease,
            };
            let Some(session) = self.take_session_for_wait() else {
                return;
            };

            let default = session.session.default_wait_limit();
            let limit = self.timing.wait_limit(default, time_left);
            let notifier = self.change_notifier.clone();
            let wait = SessionWait::start(session, lock, limit, self.timing, notifier);
            self.waits.push(wait);
        }
    }

    /// Returns the key that has been awaited longest, among those for which a wait can start.
    fn longest_awaited(&self, now: Tick) -> Option<(&Bytes, &Awaited)> {
        self.awaited
            .iter()
            .filter(|(key, awaited)| {
                awaited.until > now && !self.has_wait(key) && self.session_of(key).is_none()
            })
            .min_by_key(|(_, awaited)| awaited.since)
    }

    /// Takes an idle session, or creates one if that is allowed now.
    fn take_session_for_wait(&mut self) -> Option<OneSession<S>> {
        // A waiting session can renew nothing, so it must hold no lock.
        let idle = self
            .sessions
            .iter()
            .rposition(|one| one.idle_time().is_some());
        if let Some(at) = idle {
            return Some(self.sessions.remove(at));
        }

        if self.session_count() > MAX_EXTRA_SESSIONS {
            return None;
        }
        // Logins at the same time would all count against an account with a new password.
        if self.waits.iter().any(|wait| !wait.is_in_queue) {
            return None;
        }
        self.new_session()
    }

    /// Returns the timeout for the statements of each session, in a call with this timeout.
    fn statement_timeouts(&self, timeout: Duration) -> Vec<Duration> {
        let mut timeouts = Vec::with_capacity(self.sessions.len());
        for (at, one) in self.sessions.iter().enumerate() {
            let others = self.sessions[..at].iter().chain(&self.sessions[at + 1..]);
            let other_lease = others.filter_map(OneSession::shortest_lease).min();
            let own_lease = one.longest_lease();
            let timeout = self
                .timing
                .statement_timeout(timeout, own_lease, other_lease);
            timeouts.push(timeout);
        }
        timeouts
    }

    /// Calls `call` for each session that is concerned, with the items for its locks. Returns the
    /// results in the order of the items.
    fn on_sessions<'a, T: ?Sized + Sync, R: Clone + Send>(
        &mut self,
        items: &[&'a T],
        key: impl Fn(&T) -> &[u8],
        timeout: Duration,
        call: impl Fn(&mut OneSession<S>, &[&'a T], Duration) -> Vec<Result<R, StoreError>> + Sync,
    ) -> Vec<Result<R, StoreError>> {
        if let [only] = &mut self.sessions[..] {
            let timeout = self
                .timing
                .statement_timeout(timeout, only.longest_lease(), None);
            return call(only, items, timeout);
        }

        let main = match self.main_session(timeout) {
            Ok(main) => main,
            Err(error) => return vec![Err(error); items.len()],
        };
        let mut routes = Vec::with_capacity(items.len());
        let mut items_by_session = vec![Vec::new(); self.sessions.len()];
        for &item in items {
            let at = self.session_of(key(item)).unwrap_or(main);
            routes.push(at);
            items_by_session[at].push(item);
        }

        let timeouts = self.statement_timeouts(timeout);
        let call = &call;
        let mut calls = Vec::new();
        for (at, (session, timeout)) in zip(&mut self.sessions, timeouts).enumerate() {
            let own = &items_by_session[at];
            if !own.is_empty() {
                calls.push(move || (at, call(session, own, timeout).into_iter()));
            }
        }
        let mut results_by_session: HashMap<_, _> = in_parallel(calls).into_iter().collect();

        // Each session answers in the order of its items, so the routes restore the whole order.
        let mut results = Vec::with_capacity(items.len());
        for at in routes {
            if let Some(own) = results_by_session.get_mut(&at) {
                results.extend(own.next());
            }
        }
        results
    }

    /// Answers a command for a key that is in the server's queue. As long as the wait runs, the
    /// lock is taken.
    fn reply_while_in_queue(&self, command: &Command<'_>) -> Reply {
        if let Some(reply) = reply_without_lock(command) {
            return reply;
        }
        let holder = match self.awaited.get(command.key) {
            Some(awaited) => awaited.holder.clone(),
            None => KeyHolder::Unknown,
        };
        Reply::Refused(KeyState::new(holder))
    }

    /// Asks who holds the keys of single attempts that are in the server's queue. The holder that
    /// their waiter knows may be long gone.
    fn update_holders_in_queue(&mut self, timeout: Duration) {
        let keys = self.single_attempts.iter();
        let keys = Vec::from_iter(keys.filter(|key| self.is_in_queue(key)).cloned());
        if keys.is_empty() {
            return;
        }
        let keys = Vec::from_iter(keys.iter().map(|key| &**key));
        let ask = |one: &mut OneSession<S>, keys: &[&[u8]], timeout| {
            for_each_key(keys.len(), one.owners(keys, timeout))
        };
        let owners = self.on_sessions(&keys, |key| key, timeout, ask);
        for (key, owner) in zip(keys, owners) {
            let awaited = self.awaited.get_mut(key);
            if let (Some(awaited), Ok(owner @ Owner::OtherSession { .. })) = (awaited, owner) {
                awaited.holder = holder_for_display(&owner);
            }
        }
    }

    /// Returns the holders that these commands need not ask for. A waiter only has to learn whether
    /// it can have the lock, so it asks at its first attempt, and then when the answer is old.
    fn reusable_holders<'a>(&mut self, commands: &[&Command<'a>]) -> Holders<'a> {
        for command in commands {
            let is_first = matches!(command.action, Action::Acquire { attempt: 1, .. });
            let must_ask = is_first || self.single_attempts.contains(command.key);
            if let (true, Some(awaited)) = (must_ask, self.awaited.get_mut(command.key)) {
                awaited.holder_known_until = Tick::ZERO;
            }
        }
        let now = self.now();
        let known = |command: &&Command<'a>| {
            let awaited = self.awaited.get(command.key)?;
            (now < awaited.holder_known_until).then(|| (command.key, awaited.holder.clone()))
        };
        commands.iter().filter_map(known).collect()
    }

    /// Records whether an attempt has found its lock taken. `is_holder_reused` says that a refusal
    /// has its holder from this record.
    fn record_attempt(&mut self, command: &Command<'_>, reply: &Reply, is_holder_reused: bool) {
        let Reply::Refused(state) = reply else {
            self.awaited.remove(command.key);
            return;
        };
        let now = self.now();
        let earlier = self.awaited.get(command.key);
        let is_worth_keeping = S::OWNERS_READS_ALL_LOCKS
            && matches!(state.holder, KeyHolder::Token(_))
            && self.session_of(command.key).is_none();
        let awaited = Awaited {
            since: earlier.map_or(now, |earlier| earlier.since),
            until: earlier.map_or(now, |earlier| earlier.until),
            is_polled: true,
            lease: command.ttl,
            holder: state.holder.clone(),
            holder_known_until: match earlier {
                _ if !is_worth_keeping => Tick::ZERO,
                Some(earlier) if is_holder_reused => earlier.holder_known_until,
                _ => now + MAX_HOLDER_AGE,
            },
        };
        self.awaited.insert(command.key.into(), awaited);
    }

    /// Returns the awaited keys that no wait covers.
    fn keys_to_poll(&self) -> Vec<Bytes> {
        let mut keys = Vec::new();
        for (key, awaited) in &self.awaited {
            let is_covered = if self.sessions.is_empty() {
                // Polling would open a further session, while one for this key is being opened.
                self.has_wait(key)
            } else {
                self.is_in_queue(key)
            };
            if awaited.is_polled && !is_covered {
                keys.push(key.clone());
            }
        }
        keys
    }

    /// Returns the locks that a poll may take: a request still waits, and no session has them.
    fn wanted_locks(&self, keys: Vec<Bytes>) -> Vec<WantedLock> {
        let now = self.now();
        let wanted = |key: Bytes| {
            let Awaited { until, lease, .. } = self.awaited[&key];
            (until > now && self.session_of(&key).is_none()).then_some(WantedLock { key, lease })
        };
        keys.into_iter().filter_map(wanted).collect()
    }

    /// Checks each session, and polls the awaited keys that are not in the server's queue.
    fn check_sessions(&mut self, timeout: Duration) -> Result<(), StoreError> {
        // A poll asks for the owners of its keys. If that is costly, it tries to lock them instead.
        let mut polled = self.keys_to_poll();
        let mut wanted = Vec::new();
        if S::OWNERS_READS_ALL_LOCKS {
            wanted = self.wanted_locks(mem::take(&mut polled));
        }
        let main = if polled.is_empty() && wanted.is_empty() {
            None
        } else {
            Some(self.main_session(timeout)?)
        };

        // The checks run in parallel, so that the delays of the sessions do not add up.
        let timeouts = self.statement_timeouts(timeout);
        let pause = self.timing.pause_after_check(S::CHECK_INTERVAL);
        let is_awaited = |key: &[u8]| self.awaited.contains_key(key);
        let mut checks = Vec::new();
        for (at, (session, timeout)) in zip(&mut self.sessions, timeouts).enumerate() {
            let is_main = main == Some(at);
            let polled = if is_main { &polled[..] } else { &[] };
            let wanted = if is_main { &wanted[..] } else { &[] };
            if session.needs_check() || is_main {
                checks.push(move || {
                    session.poll_for_locks(wanted, timeout);
                    (at, session.check(polled, is_awaited, pause, timeout))
                });
            }
        }
        let mut results: HashMap<_, _> = in_parallel(checks).into_iter().collect();

        // These keys stay awaited until they are claimed, or the next check would unlock them.
        for WantedLock { key, .. } in wanted {
            if self.session_of(&key).is_some() {
                self.changed.push(key);
            }
        }

        // Close the sessions that have failed or have long been idle, but keep one. Go backwards,
        // so that a removal does not move the sessions that are still to come.
        for at in (0..self.sessions.len()).rev() {
            let is_needed = match results.remove(&at).unwrap_or(Ok(Vec::new())) {
                Ok(keys) => {
                    for key in &keys {
                        self.awaited.remove(key);
                    }
                    self.changed.extend(keys);
                    self.sessions[at]
                        .idle_time()
                        .is_none_or(|time| time < MAX_IDLE_TIME)
                }
                Err(error) if self.session_count() == 1 => return Err(error),
                Err(_) => false,
            };
            if !is_needed && self.session_count() > 1 {
                self.sessions.remove(at).session.close();
            }
        }
        Ok(())
    }
}

impl<S: Session> Engine for SessionLocks<S> {
    fn open(&mut self, timeout: Duration) -> Result<(), StoreError> {
        // After this call, the client renews all locks. So it learns of those that have ended with
        // a session.
        self.sessions.sort_by_key(|one| !one.is_open());
        let open = self.sessions.partition_point(OneSession::is_open);
        self.sessions.truncate(open.max(1));
        let main = self.main_session(timeout)?;
        self.sessions[main].open(timeout)
    }

    fn max_batch_size(&self) -> usize {
        MAX_NAMES_PER_STATEMENT
    }

    fn execute(
        &mut self,
        commands: &[Command<'_>],
        timeout: Duration,
    ) -> Vec<Result<Progress, StoreError>> {
        self.finish_waits(timeout, |key| {
            commands.iter().any(|command| command.key == key)
        });
        self.update_holders_in_queue(timeout);

        // A key that is in the server's queue is taken, so its commands need no statement.
        let mut is_local = Vec::with_capacity(commands.len());
        let mut for_server = Vec::new();
        for command in commands {
            let is_in_queue = self.is_in_queue(command.key);
            is_local.push(is_in_queue);
            if !is_in_queue {
                for_server.push(command);
            }
        }
        let known = self.reusable_holders(&for_server);
        let server_replies = if for_server.is_empty() {
            Vec::new()
        } else {
            self.on_sessions(
                &for_server,
                |command| command.key,
                timeout,
                |session, commands, timeout| session.execute(commands, &known, timeout),
            )
        };

        // A session that has ended may have lost other locks too. Have them reported at once.
        if !self.sessions.iter().all(OneSession::is_open) {
            self.change_notifier.notify();
        }

        let mut server_replies = server_replies.into_iter();
        let mut replies = Vec::with_capacity(commands.len());
        for (command, is_local) in zip(commands, is_local) {
            let reply = if is_local {
                Ok(self.reply_while_in_queue(command))
            } else if let Some(reply) = server_replies.next() {
                reply
            } else {
                break;
            };
            if let (Action::Acquire { .. }, Ok(reply)) = (command.action, &reply) {
                self.record_attempt(command, reply, is_local || known.contains_key(command.key));
            }
            replies.push(reply.map(Progress::Done));
        }
        self.single_attempts.clear();
        replies
    }

    fn inspect(&mut self, keys: &[Bytes], timeout: Duration) -> Result<Vec<KeyInfo>, StoreError> {
        let keys: Vec<&[u8]> = keys.iter().map(|key| &**key).collect();
        let inspect = |one: &mut OneSession<S>, keys: &[&[u8]], timeout| {
            for_each_key(keys.len(), one.inspect(keys, timeout))
        };
        let found = self.on_sessions(&keys, |key| key, timeout, inspect);
        found.into_iter().collect()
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
        let main = self.main_session(timeout)?;
        let at = self.session_of(key).unwrap_or(main);
        let text = match self.sessions[at].owners(&[key], timeout)?.pop() {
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

    fn risk(&self) -> Option<Risk> {
        self.sessions.iter().find_map(|one| one.session.risk())
    }

    fn facts(&mut self, timeout: Duration) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let main = self.main_session(timeout)?;
        let mut facts = self.sessions[main].facts(timeout)?;
        facts.push(("locks".into(), "session".into()));
        Ok(facts)
    }

    fn changes(&mut self, timeout: Duration) -> Result<Option<Vec<Bytes>>, StoreError> {
        self.finish_waits(timeout, |_| false);

        // If there are keys to report and no check is due, report them before anything is sent,
        // and leave the checks to the next call. So the checks are never skipped twice in a row.
        let defers_checks = !self.must_check && !self.changed.is_empty();
        self.must_check = defers_checks;
        if !defers_checks {
            self.start_waits();
            self.check_sessions(timeout)?;
        }

        if self.changed.is_empty() {
            return Ok(None);
        }
        Ok(Some(mem::take(&mut self.changed)))
    }

    fn set_awaited(&mut self, key: &[u8], time_left: Option<Duration>) {
        let now = self.now();
        self.must_check = true;
        match (time_left, self.awaited.get_mut(key)) {
            (Some(time_left), Some(awaited)) => {
                awaited.until = now + time_left;
                awaited.is_polled = !time_left.is_zero();
            }
            // The refusal is out of date, so the request needs another attempt.
            (Some(_), None) => self.changed.push(key.into()),
            (None, _) => {
                self.awaited.remove(key);
                for wait in &mut self.waits {
                    if *wait.key == *key {
                        wait.cancel();
                    }
                }
            }
        }
    }

    fn announce_single_attempt(&mut self, key: &[u8]) {
        if S::OWNERS_READS_ALL_LOCKS {
            self.single_attempts.insert(key.into());
        }
    }

    fn polling_settings(&self) -> PollingSettings {
        let mut settings = PollingSettings {
            reports_all_changed_keys: true,
            interval_while_held: self.timing.check_interval(S::CHECK_INTERVAL),
            poll_while_idle: self.sessions.len() > 1
                || !self.waits.is_empty()
                || self.sessions.iter().any(OneSession::needs_check),
            ..PollingSettings::default()
        };
        if !self.waits.is_empty() && self.awaited.keys().all(|key| self.is_in_queue(key)) {
            settings.interval_while_waiting = settings
                .interval_while_waiting
                .max(settings.interval_while_held);
        }
        settings
    }

    fn description(&self) -> Description {
        Description::new(ConnectionKind::Session)
    }

    fn set_change_notifier(&mut self, change_notifier: ChangeNotifier) {
        for one in &mut self.sessions {
            one.session.set_change_notifier(change_notifier.clone());
        }
        self.change_notifier = change_notifier;
    }

    fn unix_time_us(&self) -> u64 {
        self.now().as_micros()
    }
}

/// Returns one result for each of `count` keys. If their statement has failed, each gets its error.
fn for_each_key<T: Clone>(
    count: usize,
    found: Result<Vec<T>, StoreError>,
) -> Vec<Result<T, StoreError>> {
    match found {
        Ok(found) => found.into_iter().map(Ok).collect(),
        Err(error) => vec![Err(error); count],
    }
}

impl<S: Debug + Session> Debug for SessionLocks<S>
where
    S::Name: Debug,
{
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SessionLocks")
            .field("sessions", &self.sessions)
            .field("awaited", &self.awaited)
            .finish_non_exhaustive()
    }
}

impl<S: Session> Drop for SessionLocks<S> {
    /// Leaves the server's queues, which some servers do not notice if the process just ends.
    fn drop(&mut self) {
        self.cancel_waits();
    }
}
