//! The backends: real servers and databases behind a proxy, memory, a file, and the simulated
//! server.

mod database;
mod deployment;
mod etcd;
mod file;
#[cfg(feature = "kubernetes")]
mod kubernetes;
mod model;
mod ruvio;
mod sessions;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tenure_client::runtime::connect_with;
use tenure_client::{Config, Error};
use tenure_sim::{Client as SimClient, ServerHandle, ServerMode, World};
use tenure_support::servers::redis::faults::{Busy, ServerFault};
use tenure_support::{Client, Cut, Failure, Proxy, Server, ServerVersion, Side};

use crate::Boxed;
use crate::backend::{
    Backend, Connected, Key, Link, NetworkFault, Refusal, ServerEvent, unsupported,
};
use crate::runtime::TestRuntime;
use crate::test_client::ClientApi;
pub use database::{Database, InDatabase};
pub use deployment::{Deployed, Deployment};
pub use etcd::InEtcd;
pub use file::InFile;
#[cfg(feature = "kubernetes")]
pub use kubernetes::InKubernetes;
pub(crate) use model::Model;
pub(crate) use ruvio::InRuvio;
pub use sessions::{InSessions, SessionServer};

/// A real server.
pub struct RealServer(Arc<Mutex<State>>);

struct State {
    server: Server,
    client: Client,
    busy: Option<Busy>,
}

impl RealServer {
    /// Starts a server that can keep its keys across a restart.
    ///
    /// # Errors
    /// If the server does not start.
    pub fn start(kind: ServerVersion) -> Result<Self, Failure> {
        let server = Server::start_with_data(kind, &[])?;
        let client = server.client()?;
        Ok(Self(Arc::new(Mutex::new(State {
            server,
            client,
            busy: None,
        }))))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.0)
    }
}

impl Backend for RealServer {
    fn open(
        &self,
        runtime: &dyn TestRuntime,
        settings: &dyn Fn(Config) -> Config,
        prepare: &dyn Fn(&dyn Link),
    ) -> Result<Connected, Error> {
        let proxy =
            Proxy::start(self.state().server.addr()).map_err(|error| proxy_error(&error))?;
        let config = settings(Config::from_url(&proxy.url())?);
        prepare(&proxy);
        Ok((runtime.open(&config)?, Box::new(proxy)))
    }

    fn read_key(&self, key: &str) -> Result<Option<Key>, Failure> {
        read_key(&mut self.state().client, key)
    }

    fn delete(&self, key: &str) -> Result<bool, Failure> {
        self.state().client.del(key)
    }

    fn put(&self, key: &str, value: &str, ttl: Option<Duration>) -> Result<(), Failure> {
        self.state().client.set(key, value, ttl)
    }

    fn make_list(&self, key: &str) -> Result<(), Failure> {
        make_list(&mut self.state().client, key)
    }

    fn server(&self, event: ServerEvent) -> Boxed<Result<(), Failure>> {
        let state = Arc::clone(&self.0);
        // These calls block, so they must not run on the runtime.
        crate::runtimes::off_thread(move || {
            let State {
                server,
                client,
                busy,
            } = &mut *locked(&state);
            let set_fault = |fault: ServerFault, on| match on {
                true => fault.enter(server),
                false => fault.leave(server),
            };
            match event {
                ServerEvent::Restart { with_data } => {
                    match with_data {
                        true => server.restart_with_data()?,
                        false => server.restart_empty()?,
                    }
                    *client = server.client()?;
                    Ok(())
                }
                ServerEvent::Flush => client.ok(&["FLUSHALL"]).map(drop),
                ServerEvent::ForgetScripts => client.ok(&["SCRIPT", "FLUSH"]).map(drop),
                ServerEvent::Freeze(on) => {
                    server.freeze(on);
                    Ok(())
                }
                ServerEvent::PrimaryDown(on) => set_fault(ServerFault::PrimaryDown, on),
                ServerEvent::Busy(on) => {
                    *busy = on.then(|| Busy::start(server)).transpose()?;
                    Ok(())
                }
                ServerEvent::ReadOnly(on) => set_fault(ServerFault::ReadOnly, on),
                ServerEvent::OutOfMemory(on) => set_fault(ServerFault::OutOfMemory, on),
                ServerEvent::NoReplicas(on) => set_fault(ServerFault::NoReplicas, on),
            }
        })
    }

    fn refusals(&self) -> &[Refusal] {
        REDIS_REFUSALS
    }
}

fn read_key(client: &mut Client, key: &str) -> Result<Option<Key>, Failure> {
    let value = client.get(key)?;
    Ok(match value {
        // `pttl` returns `Duration::MAX` for a key that never expires.
        Some(value) => Some((
            value,
            client.pttl(key)?.filter(|left| *left != Duration::MAX),
        )),
        None => None,
    })
}

fn make_list(client: &mut Client, key: &str) -> Result<(), Failure> {
    // Use a transaction, so that no client finds the key missing.
    client.ok(&["MULTI"])?;
    client.ok(&["DEL", key])?;
    client.ok(&["RPUSH", key, "an element"])?;
    client.ok(&["EXEC"]).map(drop)
}

const REDIS_REFUSALS: &[Refusal] = &[
    (ServerEvent::PrimaryDown, "replica"),
    (ServerEvent::Busy, "BUSY"),
    (ServerEvent::ReadOnly, "READONLY"),
    (ServerEvent::OutOfMemory, "OOM"),
    (ServerEvent::NoReplicas, "NOREPLICAS"),
];

impl Link for Proxy {
    fn traffic(&self) -> Option<u64> {
        Some(self.counts().to_server.received)
    }

    fn link(&self, event: NetworkFault) -> Result<(), Failure> {
        let hold = |side, on| match on {
            true => self.hold(side),
            false => self.release(side),
        };
        match event {
            NetworkFault::Cut => self.cut(Cut::Reset),
            NetworkFault::Silent(on) => {
                hold(Side::ToServer, on);
                hold(Side::ToClient, on);
            }
            NetworkFault::HoldReplies(on) => hold(Side::ToClient, on),
            NetworkFault::Refused(on) => self.refuse(on),
            NetworkFault::Diverted(to) => self.divert(to.map(|(address, _)| address)),
            NetworkFault::Abandoned => self.abandon_connections(),
            NetworkFault::SlowLogin(delay) => self.delay_logins(delay),
            NetworkFault::Slow(delay) => {
                self.delay(Side::ToServer, delay);
                self.delay(Side::ToClient, delay);
            }
            NetworkFault::InPieces(on) => {
                self.trickle(Side::ToServer, on);
                self.trickle(Side::ToClient, on);
            }
        }
        Ok(())
    }
}

/// The store in memory. All clients of a scenario are clones of one client.
#[derive(Default)]
pub struct Memory(Mutex<Option<Box<dyn ClientApi>>>);

impl Backend for Memory {
    fn open(
        &self,
        runtime: &dyn TestRuntime,
        settings: &dyn Fn(Config) -> Config,
        prepare: &dyn Fn(&dyn Link),
    ) -> Result<Connected, Error> {
        let config = settings(Config::in_memory());
        let mut first = locked(&self.0);
        let api = match &*first {
            Some(api) => api.clone_handle(),
            None => {
                let api = runtime.memory(&config)?;
                first.insert(api).clone_handle()
            }
        };
        prepare(&NoLink);
        Ok((api, Box::new(NoLink)))
    }
}

impl<L: Link> Link for Arc<L> {
    fn traffic(&self) -> Option<u64> {
        L::traffic(self)
    }

    fn link(&self, event: NetworkFault) -> Result<(), Failure> {
        L::link(self, event)
    }
}

struct NoLink;

impl Link for NoLink {
    fn link(&self, _: NetworkFault) -> Result<(), Failure> {
        unsupported()
    }
}

/// The simulated server, in its world.
pub struct Simulated {
    pub(crate) world: World,
    pub(crate) server: ServerHandle,
}

struct SimLink(SimClient, ServerHandle, World);

impl Backend for Simulated {
    fn open(
        &self,
        _: &dyn TestRuntime,
        settings: &dyn Fn(Config) -> Config,
        prepare: &dyn Fn(&dyn Link),
    ) -> Result<Connected, Error> {
        let config = Config::from_url(&format!("redis://{}", self.server.host()))?;
        let client = self.world.client();
        let (locks, driver) = connect_with(client.runtime(), &settings(config))?;
        let link = SimLink(client.clone(), self.server.clone(), self.world.clone());
        prepare(&link);
        client.spawn(driver);
        Ok((Box::new(locks), Box::new(link)))
    }

    fn read_key(&self, key: &str) -> Result<Option<Key>, Failure> {
        Ok(self.server.text(key))
    }

    fn delete(&self, key: &str) -> Result<bool, Failure> {
        Ok(self.server.delete(key))
    }

    fn put(&self, key: &str, value: &str, ttl: Option<Duration>) -> Result<(), Failure> {
        self.server.set(key, value, ttl);
        Ok(())
    }

    fn make_list(&self, key: &str) -> Result<(), Failure> {
        self.server.make_list(key);
        Ok(())
    }

    fn attempt_count(&self) -> Option<usize> {
        let executed = self.server.executed();
        let attempts = executed.iter().filter(|it| it.command[0] == b"SET");
        Some(attempts.count())
    }

    fn server(&self, event: ServerEvent) -> Boxed<Result<(), Failure>> {
        let server = &self.server;
        let server_mode =
            |server_mode, on| server.server_mode(if on { server_mode } else { ServerMode::Normal });
        match event {
            ServerEvent::Restart { with_data } => {
                server.stop();
                server.start(with_data);
            }
            ServerEvent::Flush => server.flush(),
            ServerEvent::ForgetScripts => server.forget_scripts(),
            ServerEvent::Freeze(true) => server.freeze(),
            ServerEvent::Freeze(false) => server.thaw(),
            ServerEvent::PrimaryDown(on) => server_mode(ServerMode::MasterDown, on),
            ServerEvent::Busy(on) => server_mode(ServerMode::Busy, on),
            ServerEvent::ReadOnly(on) => server_mode(ServerMode::ReadOnly, on),
            ServerEvent::OutOfMemory(on) => server_mode(ServerMode::OutOfMemory, on),
            ServerEvent::NoReplicas(on) => server_mode(ServerMode::NoReplicas, on),
        }
        Box::pin(async { Ok(()) })
    }

    fn refusals(&self) -> &[Refusal] {
        REDIS_REFUSALS
    }
}

impl SimLink {
    /// The simulated network has no faults of single connections, so the whole link has it briefly.
    fn briefly(&self, fault: fn(bool) -> NetworkFault, span: Duration) -> Result<(), Failure> {
        let link = SimLink(self.0.clone(), self.1.clone(), self.2.clone());
        self.2.spawn(async move {
            link.2.sleep(span).await;
            link.link(fault(false)).unwrap();
        });
        self.link(fault(true))
    }
}

impl Link for SimLink {
    fn traffic(&self) -> Option<u64> {
        Some(self.1.executed_count())
    }

    fn simulated_process(&self) -> Option<&SimClient> {
        Some(&self.0)
    }

    fn link(&self, event: NetworkFault) -> Result<(), Failure> {
        let SimLink(client, server, _) = self;
        match event {
            NetworkFault::Cut => client.cut(server),
            NetworkFault::Diverted(_) => return unsupported(),
            NetworkFault::Abandoned => {
                self.briefly(NetworkFault::Silent, Duration::from_secs(9))?
            }
            NetworkFault::SlowLogin(delay) => self.briefly(NetworkFault::HoldReplies, delay)?,
            NetworkFault::Silent(on) => client.link(server, |link| link.silent = on),
            NetworkFault::HoldReplies(on) => client.link(server, |link| link.holds_replies = on),
            NetworkFault::Refused(on) => client.link(server, |link| link.refuses = on),
            NetworkFault::Slow(delay) => client.link(server, |link| link.latency = (delay, delay)),
            NetworkFault::InPieces(on) => {
                client.link(server, |link| {
                    link.max_chunk = if on { 1 } else { usize::MAX }
                });
            }
        }
        Ok(())
    }
}

/// Selects the quick schedule where a refused password has the slow one. By default, a refusal of
/// more than 5 s costs the lock there.
fn config_for_scenarios(url: &str) -> Result<Config, Error> {
    let separator = if url.contains('?') { '&' } else { '?' };
    match url.starts_with("postgres:") {
        true => Config::from_url(url),
        false => Config::from_url(&format!("{url}{separator}login_retry=quick")),
    }
}

fn proxy_error(error: &std::io::Error) -> Error {
    // `Error` has no variant for this, so use the error of an invalid URL.
    Config::from_url(&format!("the proxy does not start: {error}"))
        .map_or_else(|error| error, |_| Error::Closed)
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
