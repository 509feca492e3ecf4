//! The handles through which a test controls simulated clients and servers.

use std::future::Future;
use std::time::Duration;

use tenure_client::runtime::connect_with;
use tenure_client::{Config, Error, Locks};
use tenure_core::commands;
use tenure_core::time::Tick;

use super::runtime::SimRuntime;
use super::{ClientMachine, World, client_name};
use crate::clock::MachineClock;
use crate::network::connection::Direction;
use crate::network::link::Link;
use crate::server::keys::{Entries, KeyValue, ServerModel};
use crate::server::{Executed, Role, Server, ServerMode};

/// The Unix time at which the clock of a server starts, in November 2023.
const SERVER_EPOCH: Duration = Duration::from_secs(1_700_000_000);

/// A client machine with its own clock. Its process can be paused and killed.
#[derive(Clone)]
pub struct Client {
    pub(crate) world: World,
    pub(crate) id: usize,
}

/// A handle to a simulated server. A test can freeze or restart the server, change its keys and set
/// its clock.
#[derive(Clone)]
pub struct ServerHandle {
    pub(crate) world: World,
    pub(crate) id: usize,
}

impl World {
    /// Adds a server with this host name.
    pub fn server(&self, host: &str, server_model: ServerModel) -> ServerHandle {
        self.server_with_drift(host, server_model, 0)
    }

    /// Adds a server whose clock runs `ppm` parts per million fast, or slow if `ppm` is negative.
    pub fn server_with_drift(
        &self,
        host: &str,
        server_model: ServerModel,
        ppm: i64,
    ) -> ServerHandle {
        let mut inner = self.lock();
        let clock = MachineClock::new(inner.now, SERVER_EPOCH, ppm);
        let mut server = Server::new(server_model, clock);
        server.number = inner.servers.len() as u64;
        server.started = inner.now;
        inner.servers.push((host.to_owned(), server));
        ServerHandle {
            world: self.clone(),
            id: inner.servers.len() - 1,
        }
    }

    /// Adds a client whose clock does not drift.
    pub fn client(&self) -> Client {
        self.client_with_drift(0)
    }

    /// Adds a client whose clock runs `ppm` parts per million fast, or slow if `ppm` is negative.
    pub fn client_with_drift(&self, ppm: i64) -> Client {
        let mut inner = self.lock();
        let clock = MachineClock::new(inner.now, Duration::ZERO, ppm);
        inner.clients.push(ClientMachine {
            clock,
            drift_ppm: ppm,
            wall_clock_offset_ms: 0,
            paused: false,
            resumed: None,
            killed: false,
        });
        Client {
            world: self.clone(),
            id: inner.clients.len() - 1,
        }
    }
}

impl Client {
    /// Connects to `server` with the default settings.
    ///
    /// # Errors
    /// Fails if the first attempt to connect fails.
    pub async fn connect(&self, server: &ServerHandle) -> Result<Locks, Error> {
        let config = Config::from_url(&format!("redis://{}", server.host()))?;
        self.connect_config(&config).await
    }

    /// Connects to the server whose host name is in `config`.
    ///
    /// # Errors
    /// Fails if `config` is invalid, or if the first attempt to connect fails.
    pub async fn connect_config(&self, config: &Config) -> Result<Locks, Error> {
        let (locks, driver) = connect_with(self.runtime(), &self.observed(config))?;
        self.spawn(driver);
        locks.ready().await?;
        Ok(locks)
    }

    /// Adds the observer that writes this client's locks into the timeline.
    pub(crate) fn observed(&self, config: &Config) -> Config {
        let client = self.clone();
        let clock = move || (!client.is_killed()).then(|| client.world.now());
        let timeline = self.world.lock().timeline.clone();
        config
            .clone()
            .observe(timeline.observer(client_name(self.id), clock))
    }

    /// Returns the runtime of this client, for `connect_with` and `memory_with`.
    pub fn runtime(&self) -> SimRuntime {
        SimRuntime::new(self.world.clone(), self.id)
    }

    /// Spawns a task in this client's process. The task does not run while the client is paused.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.world
            .lock()
            .spawned
            .push((Some(self.id), Box::pin(task)));
    }

    /// Returns the time on this client's clock.
    pub fn now(&self) -> Tick {
        self.world.client_now(self.id)
    }

    /// Sets this client's wall clock to a Unix time. Leases do not use the wall clock, but the
    /// periods of `once` do.
    pub fn set_wall_clock(&self, unix: Duration) {
        let offset_ms = unix.as_millis() as i64 - (self.now().as_micros() / 1_000) as i64;
        self.world.lock().clients[self.id].wall_clock_offset_ms = offset_ms;
    }

    /// Returns whether the process was killed.
    pub fn is_killed(&self) -> bool {
        self.world.lock().clients[self.id].killed
    }

    /// Returns how many parts per million this client's clock runs fast.
    pub fn drift_ppm(&self) -> i64 {
        self.world.lock().clients[self.id].drift_ppm
    }

    /// Returns the ID of this client. Clients are numbered from 0 in the order of their creation.
    pub fn id(&self) -> usize {
        self.id
    }

    /// Pauses the process while its clock keeps running, like a stopped process or a suspended
    /// machine.
    pub fn pause(&self) {
        self.world.lock().pause(self.id, true);
    }

    /// Pauses the process and its clock, like a paused virtual machine. The process cannot detect
    /// this pause.
    pub fn pause_machine(&self) {
        let mut inner = self.world.lock();
        let now = inner.now;
        inner.clients[self.id].clock.stop(now);
        inner.pause(self.id, true);
    }

    /// Resumes the process and its clock.
    pub fn resume(&self) {
        let mut inner = self.world.lock();
        let now = inner.now;
        inner.clients[self.id].clock.start(now);
        inner.pause(self.id, false);
    }

    /// Kills the process. Its tasks are dropped, and its connections are reset.
    pub fn kill(&self) {
        let now = self.world.now();
        let mut inner = self.world.lock();
        inner
            .timeline
            .end_process(now, &client_name(self.id), "crashes");
        inner.dead.push(self.id);
        inner.clients[self.id].killed = true;
        let connections = 0..inner.connections.len();
        for id in connections
            .filter(|id| inner.connections[*id].client == self.id)
            .collect::<Vec<_>>()
        {
            inner.abort(id);
        }
    }

    /// Changes how the network between this client and `server` behaves.
    pub fn link(&self, server: &ServerHandle, change: impl FnOnce(&mut Link)) {
        self.world.lock().change_link(self.id, server.id, change);
    }

    /// Cuts all connections of this client to `server`. Both ends notice this after the latency of
    /// the link.
    pub fn cut(&self, server: &ServerHandle) {
        let mut inner = self.world.lock();
        for id in 0..inner.connections.len() {
            let connection = &inner.connections[id];
            if connection.client == self.id && connection.server == server.id && !connection.dropped
            {
                inner.end(id, Direction::ToClient);
                inner.end(id, Direction::ToServer);
            }
        }
    }
}

impl ServerHandle {
    /// Returns the host name of the server.
    pub fn host(&self) -> String {
        self.world.lock().servers[self.id].0.clone()
    }

    /// Returns how many parts per million the server's clock runs fast.
    pub fn drift_ppm(&self) -> i64 {
        self.with(|server, _| server.clock.drift_ppm())
    }

    /// Sets the mode, which decides whether the server refuses commands with an error.
    pub fn server_mode(&self, server_mode: ServerMode) {
        self.with(|server, _| server.server_mode = server_mode);
    }

    /// Requires this password from new connections.
    pub fn password(&self, password: &str) {
        self.with(|server, _| server.password = Some(password.to_owned()));
    }

    /// Stops requiring a password.
    pub fn no_password(&self) {
        self.with(|server, _| server.password = None);
    }

    /// Freezes the server. It accepts bytes, but executes nothing. Keys still expire.
    pub fn freeze(&self) {
        self.with(|server, _| server.frozen = true);
    }

    /// Ends a freeze, and executes the commands that have arrived in the meantime.
    pub fn thaw(&self) {
        self.with(|server, _| server.frozen = false);
        self.world.lock().serve_all(self.id);
    }

    /// Stops the server. It closes its connections and refuses new ones.
    pub fn stop(&self) {
        let mut inner = self.world.lock();
        inner.servers[self.id].1.down = true;
        for id in 0..inner.connections.len() {
            if inner.connections[id].server == self.id && !inner.connections[id].dropped {
                inner.end(id, Direction::ToClient);
                inner.connections[id].dropped = true;
            }
        }
        inner.servers[self.id].1.keys.tracking.lose();
    }

    /// Starts the server again, with or without its data.
    pub fn start(&self, with_data: bool) {
        self.with(|server, now| {
            let entries = if with_data {
                server.keys.entries().clone()
            } else {
                Entries::new()
            };
            server.restart(now, entries);
            server.has_replayed_log = with_data && server.has_aof();
        });
    }

    /// Deletes all keys and notifies all tracking connections.
    pub fn flush(&self) {
        self.with(|server, _| server.keys.flush(false));
    }

    /// Clears the script cache.
    pub fn forget_scripts(&self) {
        self.with(|server, _| server.forget_scripts());
    }

    /// Silently turns off tracking for all connections, as if a proxy had reconnected to the
    /// server. A client gets no notifications until it enables tracking again.
    pub fn lose_tracking(&self) {
        self.with(|server, _| server.keys.tracking.lose());
    }

    /// Sets whether the server refuses `CLIENT TRACKING`, as an ACL or a proxy can. Connections
    /// that already use tracking keep it.
    pub fn refuse_tracking(&self, refused: bool) {
        self.with(|server, _| server.keys.tracking.refused = refused);
    }

    /// Sends a notification for every tracked key, although no key has changed. Real servers do
    /// this when their tracking table is full.
    pub fn overflow_tracking(&self) {
        self.with(|server, _| server.keys.tracking.overflow());
    }

    /// Sets the value that `CONFIG GET` returns for `name`.
    pub fn configure(&self, name: &str, value: &str) {
        self.with(|server, _| {
            server.settings.insert(name.to_owned(), value.to_owned());
        });
    }

    /// Deletes a key, as another program or an eviction would. Returns whether the key existed.
    pub fn delete(&self, key: &str) -> bool {
        self.with(|server, _| server.keys.remove(key.as_bytes()))
    }

    /// Releases a lock by force, like
    /// [`Locks::force_release`](tenure_client::Locks::force_release). `by` is the label of the
    /// operator.
    pub fn force_release(&self, key: &str, by: &str) {
        let helper = format!("lock:{{{key}}}:forced");
        let words = ["EVAL", commands::FORCE_RELEASE.text, "2", key, &helper, by];
        let words: Vec<Vec<u8>> = words.iter().map(|word| word.as_bytes().to_vec()).collect();
        // The operator uses a connection ID that no client has.
        self.with(|server, now| server.execute(now, usize::MAX, &words, &mut true));
    }

    /// Writes a string to a key, as another program would.
    pub fn set(&self, key: &str, value: &str, ttl: Option<Duration>) {
        self.with(|server, now| {
            let expires = ttl.map(|ttl| server.now_ms(now) + ttl.as_millis() as u64);
            server.keys.put(
                key.as_bytes(),
                KeyValue::Text(value.as_bytes().to_vec()),
                expires,
            );
        });
    }

    /// Replaces a key with a list, as another program would.
    pub fn make_list(&self, key: &str) {
        self.with(|server, _| server.keys.put(key.as_bytes(), KeyValue::List(1), None));
    }

    /// Sets the server's clock forward, or back if `millis` is negative.
    pub fn step_clock(&self, millis: i64) {
        self.world.lock().cancel_sweep(self.id);
        self.with(|server, now| server.clock.step(now, millis * 1_000));
    }

    /// Makes the next script that writes fail after its write.
    pub fn fail_next_script(&self) {
        self.with(|server, _| server.script_fails = true);
    }

    /// Executes the next command twice and sends only the second reply, as if a proxy had retried
    /// the command.
    pub fn repeat_next_command(&self) {
        self.repeat_commands(1);
    }

    /// Like [`repeat_next_command`](ServerHandle::repeat_next_command), for the next `count`
    /// commands.
    pub fn repeat_commands(&self, count: u32) {
        self.with(|server, _| server.repeats = count);
    }

    /// Simulates a failover. The server restarts with the keys of `snapshot`, and its clock jumps
    /// by `skew_millis`.
    pub fn fail_over(&self, snapshot: Snapshot, skew_millis: i64) {
        self.stop();
        self.with(|server, now| {
            if matches!(server.role, Role::Replica) {
                server.role = Role::Primary;
            }
            server.keys.restart(snapshot.0);
            server.clock.step(now, skew_millis * 1_000);
        });
        self.start(true);
    }

    /// Cancels pending script failures and repeats, removes the password, and accepts connections
    /// and tracking again. This does not end a freeze or reset the [`ServerMode`].
    pub fn heal(&self) {
        self.with(|server, _| {
            server.down = false;
            server.script_fails = false;
            server.repeats = 0;
            server.password = None;
            server.keys.tracking.refused = false;
        });
    }

    /// Returns a copy of the current keys, for [`fail_over`](ServerHandle::fail_over).
    pub fn snapshot(&self) -> Snapshot {
        Snapshot(self.with(|server, _| server.keys.entries().clone()))
    }

    /// Returns the name, the value and the remaining TTL of every key.
    pub fn keys(&self) -> Vec<(String, String, Option<Duration>)> {
        self.with(|server, now| {
            let now_ms = server.now_ms(now);
            server.keys.expire(now_ms);
            let show = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            let keys = server.keys.iter().map(|(key, entry)| {
                let value = match &entry.stored {
                    KeyValue::Text(value) => show(value),
                    KeyValue::List(_) => "(a list)".to_owned(),
                    KeyValue::Sorted(_) => "(a sorted set)".to_owned(),
                    KeyValue::Fenced { .. } => "(a hash)".to_owned(),
                };
                (
                    show(key),
                    value,
                    entry.expires.map(|at| Duration::from_millis(at - now_ms)),
                )
            });
            keys.collect()
        })
    }

    /// Returns the string in `key`, and its remaining TTL in true time.
    pub fn text(&self, key: &str) -> Option<(Vec<u8>, Option<Duration>)> {
        self.with(|server, now| {
            let now_ms = server.now_ms(now);
            server.keys.expire(now_ms);
            let text = server.keys.text(key.as_bytes()).ok()??.clone();
            let expires = server.keys.expires(key.as_bytes());
            let left = expires.map(|at| server.clock.when(now, at * 1_000).saturating_since(now));
            Some((text, left))
        })
    }

    /// Returns the commands that the server has executed or refused so far.
    pub fn executed(&self) -> Vec<Executed> {
        self.with(|server, _| {
            let executed = server.executed.iter().map(|(at, command, reply)| Executed {
                at: *at,
                client: command.client,
                connection: command.connection,
                command: command.words.clone(),
                reply: format!("{reply:?}"),
            });
            executed.collect()
        })
    }

    /// Returns the number of commands that the server has executed or refused so far.
    pub fn executed_count(&self) -> u64 {
        self.with(|server, _| server.executed.len() as u64)
    }

    pub(crate) fn with<R>(&self, change: impl FnOnce(&mut Server, Tick) -> R) -> R {
        let mut inner = self.world.lock();
        let now = inner.now;
        let server = &mut inner.servers[self.id].1;
        let before = server.keys.changes;
        let result = change(server, now);
        if server.keys.changes != before {
            inner.replicate(self.id);
        }
        inner.send_notifications(self.id);
        result
    }
}

/// Adds a server with the same model and the same clock as `original`.
pub fn twin(original: &ServerHandle, host: &str) -> ServerHandle {
    let (model, clock) = original.with(|server, _| (server.server_model, server.clock.clone()));
    let twin = original.world.server(host, model);
    twin.with(|server, _| server.clock = clock);
    twin
}

/// The keys of a server at one moment.
#[derive(Clone)]
pub struct Snapshot(Entries);

impl Snapshot {
    pub(crate) fn of(entries: Entries) -> Snapshot {
        Snapshot(entries)
    }
}
