//! A model of a database behind a network, in virtual time. The real client for engines uses it.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tenure_client::engine::{
    Bytes, Command, Engine, KeyInfo, Progress, Reply, ResultChange, StoreError,
};
use tenure_client::internal::open_in_virtual_time;
use tenure_client::{Capabilities, Config, Error, StoreFault};
use tenure_core::record::Record;
use tenure_sim::{Client, World};
use tenure_support::Failure;
use tenure_support::refuser::Answer;

use super::locked;
use crate::backend::{Backend, Connected, Link, NetworkFault, unsupported};
use crate::runtime::TestRuntime;

/// As many as a database needs with TLS and a password.
const ROUND_TRIPS_OF_LOGIN: u32 = 8;
/// How long a call waits for a locked row.
const ROW_WAIT: Duration = Duration::from_millis(100);

/// The server.
#[derive(Clone)]
pub(crate) struct Model {
    world: World,
    table: Arc<Mutex<Table>>,
}

#[derive(Default)]
struct Table {
    rows: BTreeMap<Bytes, Record>,
    /// They never expire.
    results: BTreeMap<Bytes, Option<Bytes>>,
    /// A row is locked while its guard exists.
    locked_rows: BTreeMap<Bytes, Weak<()>>,
    /// The key of each release so far.
    releases: Vec<Bytes>,
}

/// The network of one client.
#[derive(Default)]
struct Network {
    socket: Socket,
    refuses: bool,
    /// What a login is answered with, instead of a success.
    answer: Option<Answer>,
    delay: Duration,
    login_delay: Duration,
    /// How long the current call takes.
    duration_of_call: Duration,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Socket {
    #[default]
    Closed,
    Open,
    Abandoned,
}

struct ModelLink(Arc<Mutex<Network>>, Client);

struct ModelEngine {
    model: Model,
    network: Arc<Mutex<Network>>,
    /// The keys that were refused, and how many releases the client has seen.
    awaited: BTreeSet<Bytes>,
    seen_releases: usize,
}

impl Model {
    pub(crate) fn new(world: World) -> Model {
        let table = Arc::default();
        Model { world, table }
    }
}

impl Backend for Model {
    fn open(
        &self,
        _: &dyn TestRuntime,
        settings: &dyn Fn(Config) -> Config,
        prepare: &dyn Fn(&dyn Link),
    ) -> Result<Connected, Error> {
        let (process, network) = (self.world.client(), Arc::<Mutex<Network>>::default());
        let link = ModelLink(Arc::clone(&network), process.clone());
        prepare(&link);
        let engine = ModelEngine {
            model: self.clone(),
            network: Arc::clone(&network),
            awaited: BTreeSet::new(),
            seen_releases: 0,
        };
        let (config, world) = (
            settings(Config::for_store("model", "model://")?),
            self.world.clone(),
        );
        let sleep = move |time| world.sleep(time);
        let duration = move || take(&mut locked(&network).duration_of_call);
        let (locks, driver, worker) =
            open_in_virtual_time(process.runtime(), &config, engine, sleep, duration)?;
        process.spawn(driver);
        process.spawn(worker);
        Ok((Box::new(locks), Box::new(link)))
    }

    fn lock_row(&self, key: &str) -> Box<dyn Send> {
        let (guard, mut table) = (Arc::new(()), locked(&self.table));
        table.locked_rows.insert(key.into(), Arc::downgrade(&guard));
        Box::new(guard)
    }
}

impl Link for ModelLink {
    fn link(&self, event: NetworkFault) -> Result<(), Failure> {
        let mut network = locked(&self.0);
        match event {
            NetworkFault::Cut => network.socket = Socket::Closed,
            NetworkFault::Abandoned => network.socket = Socket::Abandoned,
            NetworkFault::Refused(on) => network.refuses = on,
            NetworkFault::Diverted(to) => {
                network.answer = to.map(|(_, answer)| answer);
                network.socket = Socket::Closed;
            }
            NetworkFault::Slow(delay) => network.delay = delay,
            NetworkFault::SlowLogin(delay) => network.login_delay = delay,
            _ => return unsupported(),
        }
        Ok(())
    }

    fn simulated_process(&self) -> Option<&Client> {
        Some(&self.1)
    }
}

impl Network {
    /// Waits for a reply that takes these round trips and `work`. A timeout ends the connection.
    fn await_reply(
        &mut self,
        round_trips: u32,
        work: Duration,
        timeout: Duration,
    ) -> Result<(), StoreError> {
        let needed = match self.socket {
            Socket::Closed => return Err(StoreError::new(StoreFault::Io, "no connection")),
            Socket::Open => (2 * self.delay + Duration::from_millis(1)) * round_trips + work,
            Socket::Abandoned => Duration::MAX,
        };
        self.duration_of_call = needed.min(timeout);
        if needed > timeout {
            self.socket = Socket::Closed;
            return Err(StoreError::new(StoreFault::Io, "no reply").with_maybe_executed(true));
        }
        Ok(())
    }
}

impl Table {
    fn is_locked(&self, key: &[u8]) -> bool {
        self.locked_rows
            .get(key)
            .is_some_and(|guard| guard.strong_count() > 0)
    }
}

impl Engine for ModelEngine {
    fn open(&mut self, timeout: Duration) -> Result<(), StoreError> {
        let network = &mut *locked(&self.network);
        network.socket = if network.refuses {
            Socket::Closed
        } else {
            Socket::Open
        };
        network.await_reply(ROUND_TRIPS_OF_LOGIN, network.login_delay, timeout)?;
        let fault = match network.answer {
            None => return Ok(()),
            Some(Answer::NoAccess) => StoreFault::Denied,
            Some(Answer::Unknown) => StoreFault::Unknown,
        };
        network.socket = Socket::Closed;
        Err(StoreError::new(fault, "the login is refused"))
    }

    fn max_batch_size(&self) -> usize {
        100
    }

    fn execute(
        &mut self,
        commands: &[Command<'_>],
        timeout: Duration,
    ) -> Vec<Result<Progress, StoreError>> {
        let (now, mut table) = (self.unix_time_us(), locked(&self.model.table));
        let waits = commands.iter().any(|command| table.is_locked(command.key));
        let arrival = locked(&self.network).await_reply(1, ROW_WAIT * u32::from(waits), timeout);
        let execute = |command: &Command<'_>| {
            match &arrival {
                Err(error) if !(error.maybe_executed && self.model.world.chance(500)) => {
                    return Err(error.clone());
                }
                _ if table.is_locked(command.key) => {
                    return Err(StoreError::new(StoreFault::Busy, "the row is locked"));
                }
                _ => {}
            }
            let reply = table
                .rows
                .entry(command.key.into())
                .or_default()
                .execute(now, command);
            match reply {
                Reply::Granted { .. } => {}
                Reply::Refused(_) => _ = self.awaited.insert(command.key.into()),
                _ => table.releases.push(command.key.into()),
            }
            arrival.clone().map(|()| reply)
        };
        let replies = commands.iter().map(execute);
        replies.map(|reply| reply.map(Progress::Done)).collect()
    }

    fn changes(&mut self, timeout: Duration) -> Result<Option<Vec<Bytes>>, StoreError> {
        locked(&self.network).await_reply(1, Duration::ZERO, timeout)?;
        let releases = &locked(&self.model.table).releases;
        let new = releases[self.seen_releases..].iter();
        let changed = Vec::from_iter(new.filter_map(|key| self.awaited.take(key)));
        self.seen_releases = releases.len();
        Ok((!changed.is_empty()).then_some(changed))
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::LEASES
    }

    fn read_results(
        &mut self,
        keys: &[Bytes],
        timeout: Duration,
    ) -> Result<Vec<Option<Bytes>>, StoreError> {
        locked(&self.network).await_reply(1, Duration::ZERO, timeout)?;
        let results = &locked(&self.model.table).results;
        Ok(keys.iter().map(|key| results.get(key)?.clone()).collect())
    }

    fn change_results(
        &mut self,
        changes: &[(Bytes, ResultChange)],
        timeout: Duration,
    ) -> Result<Vec<bool>, StoreError> {
        locked(&self.network).await_reply(1, Duration::ZERO, timeout)?;
        let mut table = locked(&self.model.table);
        let change = |(key, change): &(Bytes, ResultChange)| {
            let token = change.token.as_ref();
            let is_allowed = token.is_none_or(|token| table.rows[key].is_exclusive_holder(token));
            if is_allowed {
                table
                    .results
                    .insert(key.clone(), change.value.clone().map(|it| it.0));
            }
            is_allowed
        };
        Ok(changes.iter().map(change).collect())
    }

    fn inspect(&mut self, _: &[Bytes], _: Duration) -> Result<Vec<KeyInfo>, StoreError> {
        Err(no_queries())
    }

    fn list(&mut self, _: &[u8], _: Duration) -> Result<Vec<Bytes>, StoreError> {
        Err(no_queries())
    }

    fn force_release(
        &mut self,
        _: &[u8],
        _: &str,
        _: Option<&[u8]>,
        _: Duration,
    ) -> Result<Option<Bytes>, StoreError> {
        Err(no_queries())
    }

    fn unix_time_us(&self) -> u64 {
        self.model.world.now().as_micros() as u64
    }
}

fn no_queries() -> StoreError {
    StoreError::new(StoreFault::Unsupported, "the model has no queries")
}
