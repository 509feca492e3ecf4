//! The stores there are: real servers behind a proxy, memory, a file, and the simulated server.

mod database;
mod file;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tenure_client::runtime::connect_with;
use tenure_client::{Config, Error};
use tenure_sim::{Client as SimClient, ServerHandle, ServerMode, World};
use tenure_tests::trouble::{Busy, Trouble};
use tenure_tests::{Client, Cut, Failure, Proxy, Server, ServerKind, Side};

use crate::backend::{Backend, Connected, Key, Link, NetworkFault, Refusal, ServerEvent};
use crate::runtime::TestRuntime;
use crate::test_client::ClientApi;
use crate::{Boxed, Need};
pub use database::{Database, InDatabase};
pub use file::InFile;

/// A real server.
pub struct Real(Arc<Mutex<Site>>);

struct Site {
    server: Server,
    client: Client,
    busy: Option<Busy>,
}

impl Real {
    /// A server of its own, which keeps its keys over a restart that is with data.
    ///
    /// # Errors
    /// When it does not come up.
    pub fn start(kind: ServerKind) -> Result<Self, Failure> {
        let server = Server::start_with_data(kind, &[])?;
        let client = server.client()?;
        Ok(Self(Arc::new(Mutex::new(Site {
            server,
            client,
            busy: None,
        }))))
    }

    fn site(&self) -> MutexGuard<'_, Site> {
        locked(&self.0)
    }
}

impl Backend for Real {
    fn can(&self, _: Need) -> bool {
        true
    }

    fn open(
        &self,
        runtime: &dyn TestRuntime,
        settings: &dyn Fn(Config) -> Config,
    ) -> Result<Connected, Error> {
        let proxy = Proxy::start(self.site().server.addr()).map_err(|error| unusable(&error))?;
        let config = settings(Config::from_url(&proxy.url())?);
        Ok((runtime.open(&config)?, Box::new(proxy)))
    }

    fn look(&self, key: &str) -> Result<Option<Key>, Failure> {
        let client = &mut self.site().client;
        let value = client.get(key)?;
        Ok(match value {
            // The client says `MAX` for a key that never expires.
            Some(value) => Some((
                value,
                client.pttl(key)?.filter(|left| *left != Duration::MAX),
            )),
            None => None,
        })
    }

    fn delete(&self, key: &str) -> Result<bool, Failure> {
        self.site().client.del(key)
    }

    fn put(&self, key: &str, value: &str, ttl: Option<Duration>) -> Result<(), Failure> {
        self.site().client.set(key, value, ttl)
    }

    fn make_list(&self, key: &str) -> Result<(), Failure> {
        let client = &mut self.site().client;
        // In one step, so that nobody finds the key missing.
        client.ok(&["MULTI"])?;
        client.ok(&["DEL", key])?;
        client.ok(&["RPUSH", key, "an element"])?;
        client.ok(&["EXEC"]).map(drop)
    }

    fn server(&self, what: ServerEvent) -> Boxed<Result<(), Failure>> {
        let site = Arc::clone(&self.0);
        // It may take as long as it likes: the runtime goes on.
        crate::runtimes::off_thread(move || {
            let Site {
                server,
                client,
                busy,
            } = &mut *locked(&site);
            let trouble = |trouble: Trouble, on| match on {
                true => trouble.enter(server),
                false => trouble.leave(server),
            };
            match what {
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
                ServerEvent::Freeze(true) => server.freeze(),
                ServerEvent::Freeze(false) => server.thaw(),
                ServerEvent::PrimaryDown(on) => trouble(Trouble::PrimaryDown, on),
                ServerEvent::Busy(on) => {
                    *busy = on.then(|| Busy::start(server)).transpose()?;
                    Ok(())
                }
                ServerEvent::ReadOnly(on) => trouble(Trouble::ReadOnly, on),
                ServerEvent::OutOfMemory(on) => trouble(Trouble::OutOfMemory, on),
                ServerEvent::NoReplicas(on) => trouble(Trouble::NoReplicas, on),
            }
        })
    }

    fn refusals(&self) -> &[Refusal] {
        REDIS_REFUSALS
    }
}

const REDIS_REFUSALS: &[Refusal] = &[
    (ServerEvent::PrimaryDown, "MASTERDOWN"),
    (ServerEvent::Busy, "BUSY"),
    (ServerEvent::ReadOnly, "READONLY"),
    (ServerEvent::OutOfMemory, "OOM"),
    (ServerEvent::NoReplicas, "NOREPLICAS"),
];

impl Link for Proxy {
    fn link(&self, what: NetworkFault) -> Result<(), Failure> {
        let hold = |side, on| match on {
            true => self.hold(side),
            false => self.release(side),
        };
        match what {
            NetworkFault::Cut => self.cut(Cut::Reset),
            NetworkFault::Silent(on) => {
                hold(Side::ToServer, on);
                hold(Side::ToClient, on);
            }
            NetworkFault::Deaf(on) => hold(Side::ToClient, on),
            NetworkFault::Refused(on) => self.refuse(on),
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

/// The store in memory: every client of a scene is a handle of the same one.
#[derive(Default)]
pub struct Memory(Mutex<Option<Box<dyn ClientApi>>>);

impl Backend for Memory {
    fn can(&self, _: Need) -> bool {
        false
    }

    fn open(
        &self,
        runtime: &dyn TestRuntime,
        settings: &dyn Fn(Config) -> Config,
    ) -> Result<Connected, Error> {
        let config = settings(Config::in_memory());
        let mut first = locked(&self.0);
        let verbs = match &*first {
            Some(verbs) => verbs.another(),
            None => {
                let verbs = runtime.memory(&config)?;
                first.insert(verbs).another()
            }
        };
        Ok((verbs, Box::new(Nothing)))
    }

    fn look(&self, _: &str) -> Result<Option<Key>, Failure> {
        nothing()
    }

    fn delete(&self, _: &str) -> Result<bool, Failure> {
        nothing()
    }

    fn put(&self, _: &str, _: &str, _: Option<Duration>) -> Result<(), Failure> {
        nothing()
    }

    fn make_list(&self, _: &str) -> Result<(), Failure> {
        nothing()
    }

    fn server(&self, _: ServerEvent) -> Boxed<Result<(), Failure>> {
        Box::pin(async { nothing() })
    }
}

struct Nothing;

impl Link for Nothing {
    fn link(&self, _: NetworkFault) -> Result<(), Failure> {
        nothing()
    }
}

fn nothing<T>() -> Result<T, Failure> {
    Err("the store cannot do this: the scenario needs more than it says".into())
}

/// The simulated server, in its world.
pub struct Simulated {
    pub(crate) world: World,
    pub(crate) server: ServerHandle,
}

struct SimLink(SimClient, ServerHandle);

impl Backend for Simulated {
    fn can(&self, _: Need) -> bool {
        true
    }

    fn open(
        &self,
        _: &dyn TestRuntime,
        settings: &dyn Fn(Config) -> Config,
    ) -> Result<Connected, Error> {
        let config = Config::from_url(&format!("redis://{}", self.server.host()))?;
        let client = self.world.client();
        let (locks, driver) = connect_with(client.runtime(), &settings(config))?;
        client.spawn(driver);
        let link = SimLink(client, self.server.clone());
        Ok((Box::new(locks), Box::new(link)))
    }

    fn look(&self, key: &str) -> Result<Option<Key>, Failure> {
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

    fn server(&self, what: ServerEvent) -> Boxed<Result<(), Failure>> {
        let server = &self.server;
        let server_mode =
            |server_mode, on| server.server_mode(if on { server_mode } else { ServerMode::Normal });
        match what {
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

impl Link for SimLink {
    fn link(&self, what: NetworkFault) -> Result<(), Failure> {
        let SimLink(client, server) = self;
        match what {
            NetworkFault::Cut => client.cut(server),
            NetworkFault::Silent(on) => client.link(server, |link| link.silent = on),
            NetworkFault::Deaf(on) => client.link(server, |link| link.holds_replies = on),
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

fn unusable(error: &std::io::Error) -> Error {
    // There is no better one for a proxy that does not start.
    Config::from_url(&format!("the proxy does not start: {error}"))
        .map_or_else(|error| error, |_| Error::Closed)
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
