//! A simulated database server, and the sessions on it.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::iter;
use std::slice;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

use tenure_client::StoreFault;
use tenure_client::engine::{Bytes, Owner, Session, StoreError, TryLockOutcome};
use tenure_core::time::Tick;

/// A simulated database server. The test controls its clock.
#[derive(Clone)]
pub(super) struct Server(Arc<Mutex<ServerState>>, Arc<Condvar>);

pub(super) struct ServerState {
    pub(super) now: Tick,
    /// The open sessions. The value is the time at which the server ends the session. Each
    /// statement that the session executes sets a new time.
    pub(super) sessions: BTreeMap<u32, Tick>,
    /// How many sessions were opened.
    pub(super) sessions_opened: u32,
    /// For each locked name: the ID of the session that has locked the name, and how many times
    /// this session has locked it.
    pub(super) locked: BTreeMap<Bytes, (u32, u32)>,
    /// How many statements were executed.
    pub(super) statements_executed: u32,
    /// The fault that affects the next statement.
    pub(super) fault: Option<StatementFault>,
    /// A statement with a shorter timeout fails. If its session has a lock, so does the test.
    pub(super) reply_time: Duration,
    /// How far each statement advances the clock.
    pub(super) round_trip: Duration,
    /// Whether an attempt also names the owners of the names that it does not get, as on MySQL.
    pub(super) names_owners: bool,
    /// The session whose statements use up their timeout, and then fail.
    pub(super) silent: Option<u32>,
    /// The limit and the reply timeout of each wait.
    pub(super) waits: Vec<(Duration, Duration)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StatementFault {
    /// The server executes the statement but reports an error.
    ExecutedWithError,
    /// The server reports an error and does not execute the statement.
    NotExecuted,
    /// The session ends before the statement is executed.
    SessionKilled,
}

impl Server {
    pub(super) fn new() -> Server {
        Server(
            Arc::new(Mutex::new(ServerState {
                now: Tick::from_micros(1),
                sessions: BTreeMap::new(),
                sessions_opened: 0,
                locked: BTreeMap::new(),
                statements_executed: 0,
                fault: None,
                reply_time: Duration::ZERO,
                round_trip: Duration::ZERO,
                names_owners: false,
                silent: None,
                waits: Vec::new(),
            })),
            Arc::default(),
        )
    }

    pub(super) fn state(&self) -> MutexGuard<'_, ServerState> {
        self.0.lock().unwrap()
    }

    pub(super) fn advance(&self, by: Duration) {
        let mut state = self.state();
        state.now = state.now + by;
        let now = state.now;
        let expired = state.sessions.iter().filter(|(_, end)| **end <= now);
        let expired: Vec<u32> = expired.map(|(id, _)| *id).collect();
        drop(state);
        expired.into_iter().for_each(|id| self.kill(id));
    }

    pub(super) fn kill(&self, session: u32) {
        let mut state = self.state();
        state.sessions.remove(&session);
        state.locked.retain(|_, (owner, _)| *owner != session);
    }

    pub(super) fn is_locked(&self, name: &[u8]) -> bool {
        self.state().locked.contains_key(name)
    }
}

/// A session on the simulated server. With `POLLS`, its waiters poll by trying to lock.
pub(super) struct FakeSession<const POLLS: bool = false> {
    server: Server,
    id: u32,
    /// The idle timeout that the next statement sets, and the one that the last has set.
    idle_timeout: Option<Duration>,
    sent_idle_timeout: Cell<Option<Duration>>,
}

impl FakeSession {
    pub(super) fn new(server: &Server) -> FakeSession {
        FakeSession::on(server)
    }
}

impl<const POLLS: bool> FakeSession<POLLS> {
    pub(super) fn on(server: &Server) -> Self {
        FakeSession {
            server: server.clone(),
            id: 0,
            idle_timeout: None,
            sent_idle_timeout: Cell::new(None),
        }
    }

    fn owner(&self, state: &ServerState, name: &Bytes) -> Owner {
        match state.locked.get(name) {
            None => Owner::Nobody,
            Some((owner, _)) if *owner == self.id => Owner::ThisSession,
            Some((owner, _)) => Owner::OtherSession {
                label: format!("session={owner}"),
                kill_session_sql: format!("kill {owner}"),
            },
        }
    }

    /// Executes a statement, or simulates the fault that the test has set.
    fn execute<T>(
        &self,
        timeout: Duration,
        statement: impl FnOnce(&mut ServerState) -> T,
    ) -> Result<T, StoreError> {
        let fault = self.server.state().fault.take();
        if fault == Some(StatementFault::SessionKilled) {
            self.server.kill(self.id);
        }
        let mut state = self.server.state();
        state.statements_executed += 1;
        state.now = state.now + state.round_trip;
        let error = |fault| Err(StoreError::new(fault, "on purpose"));
        self.sent_idle_timeout.set(self.idle_timeout);
        let end = self
            .idle_timeout
            .map_or(Tick::MAX, |limit| state.now + limit);
        match state.sessions.get_mut(&self.id) {
            Some(ends) => *ends = end,
            None => return error(StoreFault::Io),
        }
        if state.silent == Some(self.id) {
            state.now = state.now + timeout;
            return error(StoreFault::Io);
        }
        if timeout < state.reply_time {
            let has_lock = state.locked.values().any(|(owner, _)| *owner == self.id);
            assert!(!has_lock, "the holder gives up too early");
            return error(StoreFault::Io);
        }
        match fault {
            None => Ok(statement(&mut state)),
            Some(StatementFault::ExecutedWithError) => {
                statement(&mut state);
                error(StoreFault::Busy)
            }
            Some(_) => error(StoreFault::Busy),
        }
    }
}

impl<const POLLS: bool> Session for FakeSession<POLLS> {
    type Name = Bytes;

    const OWNERS_READS_ALL_LOCKS: bool = POLLS;

    fn open(&mut self, _: Duration) -> Result<(), StoreError> {
        let mut state = self.server.state();
        state.sessions_opened += 1;
        self.id = state.sessions_opened;
        state.sessions.insert(self.id, Tick::MAX);
        Ok(())
    }

    fn close(&mut self) {
        self.server.kill(self.id);
    }

    fn has_ended(&self) -> bool {
        !self.server.state().sessions.contains_key(&self.id)
    }

    fn name(&self, key: &[u8]) -> Bytes {
        key.into()
    }

    fn set_idle_timeout(&mut self, limit: Option<Duration>) {
        self.idle_timeout = limit;
    }

    fn try_lock(
        &mut self,
        names: &[Bytes],
        timeout: Duration,
    ) -> Result<Vec<TryLockOutcome>, StoreError> {
        let lock = |state: &mut ServerState, name: &Bytes| {
            let (owner, count) = state.locked.entry(name.clone()).or_insert((self.id, 0));
            let is_own = *owner == self.id;
            *count += u32::from(is_own);
            assert!(*count == 1 || !is_own, "a name is locked twice");
            is_own
        };

        // `OWNERS_READS_ALL_LOCKS` demands that only a grant changes the idle timeout.
        let wanted_timeout = self.idle_timeout;
        if POLLS && names.iter().all(|name| self.server.is_locked(name)) {
            self.idle_timeout = self.sent_idle_timeout.get();
        }
        let granted = self.execute(timeout, |state| {
            Vec::from_iter(names.iter().map(|name| lock(state, name)))
        });
        self.idle_timeout = wanted_timeout;

        let granted = granted?;
        let state = self.server.state();
        let outcome = |(name, is_granted): (&Bytes, bool)| {
            if is_granted {
                return TryLockOutcome::Granted;
            }
            TryLockOutcome::Refused(state.names_owners.then(|| self.owner(&state, name)))
        };
        Ok(iter::zip(names, granted).map(outcome).collect())
    }

    fn duplicate(&self) -> Option<Self> {
        (!POLLS).then(|| FakeSession::on(&self.server))
    }

    /// The simulated server cannot cancel a wait.
    fn wait_for_lock(
        &mut self,
        name: &Bytes,
        limit: Duration,
        timeout: Duration,
        _: impl Future<Output = ()>,
    ) -> Result<bool, StoreError> {
        self.server.state().waits.push((limit, timeout));
        let is_taken = |state: &mut ServerState| state.locked.contains_key(name);
        drop(self.server.1.wait_while(self.server.state(), is_taken));
        Ok(self.try_lock(slice::from_ref(name), timeout)? == [TryLockOutcome::Granted])
    }

    /// Like PostgreSQL, this shows only that the session lives, and that nobody else has the name.
    fn confirm_wait(&mut self, name: &Bytes, timeout: Duration) -> Result<bool, StoreError> {
        let owners = self.owners(slice::from_ref(name), timeout)?;
        Ok(!matches!(owners[0], Owner::OtherSession { .. }))
    }

    fn unlock(&mut self, names: &[Bytes], timeout: Duration) -> Result<(), StoreError> {
        let is_own = |state: &ServerState, name| {
            let owner = state.locked.get(name);
            owner.is_some_and(|(owner, _)| *owner == self.id)
        };
        self.execute(timeout, |state| {
            for name in names {
                if is_own(state, name) {
                    state.locked.remove(name);
                    self.server.1.notify_all();
                }
            }
        })
    }

    fn owners(&mut self, names: &[Bytes], timeout: Duration) -> Result<Vec<Owner>, StoreError> {
        self.execute(timeout, |state| {
            names.iter().map(|name| self.owner(state, name)).collect()
        })
    }

    fn facts(&mut self, _: Duration) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        Ok(Vec::new())
    }

    fn now(&self) -> Tick {
        self.server.state().now
    }
}
