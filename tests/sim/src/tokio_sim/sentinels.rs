//! Three sentinels, and the failovers in which two primaries run at once.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use tenure_core::time::Tick;
use tokio::sync::Notify;

use super::failover::update_replicas;
use super::fault_plan::NAMES;
use super::{EPOCH, State, TokioSim};
use crate::server::Role;
use crate::server::keys::Entries;
use crate::server::sentinel::{Announcement, SentinelState};
use crate::{FakeServer, ServerModel};

pub(super) const URL: &str = "redis+sentinel://sentinel-0,sentinel-1,sentinel-2/main";
pub(super) const COUNT: usize = 3;
/// The nearer replica is promoted. With only that one, a `WAIT` alone would look safe.
const LAGS: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(5)];

/// Where a connection leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// The server that has become the primary in this epoch.
    Primary(u64),
    Sentinel(usize),
}

/// One step of a failover.
#[derive(Clone, Copy)]
pub(super) enum Switch {
    /// This sentinel begins a planned failover.
    Elect(usize),
    Kill,
    /// Cuts the primary and this replica of the service off from everybody else.
    Isolate(&'static str),
    /// The old primary keeps its other replica.
    Promote,
    /// The sentinels name the new primary, and the other replica follows it.
    Announce,
    /// The old primary closes its connections, and a partition ends.
    Retire,
}

pub(super) struct Sentinels {
    servers: [FakeServer; COUNT],
    /// The hosts that URLs have named as sentinels.
    hosts: Vec<String>,
    epoch: u64,
    old_primary: Option<FakeServer>,
    /// The replica of the service that is cut off, and the epoch of the primary beside it.
    isolated: Option<(&'static str, u64)>,
    pub(super) is_switching: bool,
    /// Wakes the connections of the sentinels, which a command to a primary does not concern.
    pub(super) changed: Arc<Notify>,
}

impl Sentinels {
    pub(super) fn new() -> Sentinels {
        let hosts = Vec::from_iter((0..COUNT).map(|number| format!("sentinel-{number}")));
        let sentinel = |number| {
            let mut state = SentinelState::new("main", host_of(0));
            state.replica_count = LAGS.len();
            state.others = hosts.clone();
            state.others.remove(number);
            let mut fake = FakeServer::new(ServerModel::Redis8);
            fake.server.role = Role::Sentinel(state);
            fake
        };
        Sentinels {
            servers: std::array::from_fn(sentinel),
            hosts,
            epoch: 0,
            old_primary: None,
            isolated: None,
            is_switching: false,
            changed: Arc::default(),
        }
    }

    pub(super) fn advance(&mut self, time: Duration) {
        let servers = self.servers.iter_mut().chain(&mut self.old_primary);
        servers.for_each(|it| it.advance(time));
    }

    /// Returns where `host` leads. `None` stands for the host of a plain URL.
    pub(super) fn place_of(&mut self, host: Option<&str>) -> Place {
        let Some(host) = host else {
            return Place::Primary(self.epoch);
        };
        if let Some(epoch) = (0..=self.epoch).find(|epoch| host_of(*epoch) == host) {
            return Place::Primary(epoch);
        }
        let known = self.hosts.iter().position(|it| it == host);
        let number = known.unwrap_or(self.hosts.len());
        self.hosts.extend(known.is_none().then(|| host.to_owned()));
        Place::Sentinel(number % COUNT)
    }

    /// Returns whether a partition lies between a replica of the service and `place`.
    pub(super) fn separates(&self, replica: &str, place: Place) -> bool {
        (self.isolated)
            .is_some_and(|(name, epoch)| (name == replica) != (place == Place::Primary(epoch)))
    }

    /// Changes the state of a sentinel, and sends what it announces.
    fn change(
        &mut self,
        number: usize,
        change: impl FnOnce(&mut SentinelState) -> Option<Announcement>,
    ) {
        let fake = &mut self.servers[number];
        if let Role::Sentinel(state) = &mut fake.server.role
            && let Some(Announcement { listeners, message }) = change(state)
        {
            listeners
                .into_iter()
                .for_each(|id| fake.reply(id, &message));
        }
    }

    fn miss_primary(&mut self) {
        for number in 0..COUNT {
            self.change(number, |state| {
                state.hears_primary = false;
                None
            });
        }
    }
}

impl State {
    /// Returns `None` if nothing runs there.
    pub(super) fn server_at(&mut self, place: Place) -> Option<&mut FakeServer> {
        let sentinels = &mut self.sentinels;
        let server = match place {
            Place::Sentinel(number) => &mut sentinels.servers[number],
            Place::Primary(epoch) if epoch == sentinels.epoch => &mut self.server,
            Place::Primary(epoch) if epoch + 1 == sentinels.epoch => {
                sentinels.old_primary.as_mut()?
            }
            Place::Primary(_) => return None,
        };
        Some(server).filter(|it| !it.server.down)
    }

    pub(super) fn add_lagging_replicas(&mut self) {
        self.server.server.replicas.clear();
        LAGS.into_iter()
            .for_each(|lag| _ = self.server.server.add_replica(lag));
    }

    fn promote(&mut self, entries: Entries) {
        let mut new = FakeServer::new(ServerModel::Redis8);
        new.set_clock(EPOCH);
        new.advance(self.now);
        new.server.restart(Tick::ZERO, entries);
        new.server
            .leases_ms
            .clone_from(&self.server.server.leases_ms);
        self.sentinels.epoch += 1;
        self.sentinels.old_primary = Some(mem::replace(&mut self.server, new));
        self.add_lagging_replicas();
    }

    fn switch(&mut self, step: Switch) -> String {
        update_replicas(&mut self.server);
        let (sentinels, server) = (&mut self.sentinels, &mut self.server.server);
        sentinels.is_switching = !matches!(step, Switch::Retire);
        match step {
            Switch::Elect(number) => {
                sentinels.change(number, |it| Some(it.begin_promotion(&it.name.clone())));
                "is about to be replaced in a planned failover".to_owned()
            }
            Switch::Kill => {
                server.down = true;
                sentinels.miss_primary();
                "is killed".to_owned()
            }
            Switch::Isolate(name) => {
                server.replicas.iter_mut().for_each(|it| it.frozen = true);
                sentinels.isolated = Some((name, sentinels.epoch));
                sentinels.miss_primary();
                format!("is cut off from everybody but {name}")
            }
            Switch::Promote => {
                let (_, entries) = server.replicas.remove(0).received;
                self.promote(entries);
                "has its replica promoted".to_owned()
            }
            Switch::Announce => {
                let epoch = sentinels.epoch;
                (sentinels.old_primary.iter_mut()).for_each(|it| it.server.replicas.clear());
                for number in 0..COUNT {
                    sentinels.change(number, |it| Some(it.announce(epoch, host_of(epoch))));
                }
                "is the new primary for the sentinels".to_owned()
            }
            Switch::Retire => {
                (sentinels.old_primary, sentinels.isolated) = (None, None);
                "is the only primary again".to_owned()
            }
        }
    }
}

impl TokioSim {
    pub(super) fn switch(&self, step: Switch) {
        self.now();
        let what = self.state().switch(step);
        self.log_server_fault(&what);
        self.server_changed.notify_waiters();
        let changed = Arc::clone(&self.state().sentinels.changed);
        changed.notify_waiters();
        // A partition holds back the bytes of their connections.
        NAMES
            .into_iter()
            .for_each(|name| self.replica(name).change(|_| ()));
    }
}

fn host_of(epoch: u64) -> String {
    format!("primary-{epoch}")
}
