//! Session locks in a database behind a proxy.
//!
//! A server has no table of these locks that a scenario could change. So one more client, which
//! bypasses the proxy, plays the other program.

mod server;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use tenure_blocking::{BlockingLock, BlockingLocks, open_with};
use tenure_client::{Config, Error};
use tenure_support::refuser::Answer;
use tenure_support::{Cut, Failure, Proxy};

use self::server::Server;
pub use self::server::SessionServer;
use super::{config_for_scenarios, locked, proxy_error, unsupported};
use crate::Boxed;
use crate::backend::{Backend, Connected, Impostor, Key, Link, ServerEvent};
use crate::runtime::{TestRuntime, open};
use crate::test_context::{LONG, with_long_timeouts};

/// The session locks of one scenario. All sessions of a server see the same names, so each scenario
/// must use names of its own.
pub struct InSessions {
    kind: SessionServer,
    server: Arc<dyn Server>,
    /// The proxies of the scenario's clients.
    proxies: Mutex<Vec<Weak<Proxy>>>,
    /// The other program. It connects when it is first needed.
    outsider: Arc<Mutex<Option<Outsider>>>,
}

struct Outsider {
    held: HashMap<String, BlockingLock>,
    locks: BlockingLocks,
}

impl InSessions {
    /// Uses the server that all scenarios of this process share, or a new one, which can be
    /// restarted.
    ///
    /// # Errors
    /// If there is no port for the server.
    pub fn new(kind: SessionServer, needs_own_server: bool) -> Result<InSessions, Failure> {
        Ok(InSessions {
            kind,
            server: server::start(kind, needs_own_server)?,
            proxies: Mutex::default(),
            outsider: Arc::default(),
        })
    }

    fn config_at(&self, address: SocketAddr) -> Result<Config, Error> {
        config_for_scenarios(&self.server.url_at(address))
    }

    /// Runs `work` with the other program, and the name of the lock that has this key.
    fn as_outsider<T: Send>(
        &self,
        key: &str,
        work: impl FnOnce(&mut Outsider, &str) -> Result<T, Error> + Send,
    ) -> Result<T, Failure> {
        let name = key.strip_prefix("lock:").ok_or("it is no key of a lock")?;
        let run = || {
            let mut slot = locked(&self.outsider);
            let outsider = match slot.take() {
                Some(outsider) => outsider,
                None => {
                    let config = with_long_timeouts(self.config_at(self.server.address())?);
                    Outsider {
                        held: HashMap::new(),
                        locks: open_with(&config, open)?,
                    }
                }
            };
            work(slot.insert(outsider), name)
        };
        // The call blocks, and the current thread may belong to a runtime.
        let result = thread::scope(|scope| scope.spawn(run).join());
        Ok(result.map_err(|_| "the other program has panicked")??)
    }
}

impl Backend for InSessions {
    fn open(
        &self,
        runtime: &dyn TestRuntime,
        settings: &dyn Fn(Config) -> Config,
        prepare: &dyn Fn(&dyn Link),
    ) -> Result<Connected, Error> {
        let proxy = Proxy::start(self.server.address()).map_err(|error| proxy_error(&error))?;
        let (config, proxy) = (settings(self.config_at(proxy.addr())?), Arc::new(proxy));
        locked(&self.proxies).push(Arc::downgrade(&proxy));
        prepare(&proxy);
        Ok((runtime.open(&config)?, Box::new(proxy)))
    }

    /// The description of the holder's session takes the place of the token.
    fn read_key(&self, key: &str) -> Result<Option<Key>, Failure> {
        let found = self.as_outsider(key, |outsider, name| outsider.locks.inspect(name))?;
        Ok(found.map(|found| (found.label.unwrap_or_default().as_bytes().to_vec(), None)))
    }

    /// Only the end of its session takes a lock from a client. So this ends the sessions of all
    /// clients, unless the other program holds it.
    fn delete(&self, key: &str) -> Result<bool, Failure> {
        let release = |outsider: &mut Outsider, name: &str| {
            let lock = outsider.held.remove(name);
            Ok(lock.map(BlockingLock::release).transpose()?)
        };
        if self.as_outsider(key, release)?.is_some() {
            return Ok(true);
        }
        let existed = self.read_key(key)?.is_some();
        let proxies = locked(&self.proxies).clone();
        for proxy in proxies.iter().filter_map(Weak::upgrade) {
            proxy.cut(Cut::Reset);
        }
        let until = Instant::now() + LONG;
        while self.read_key(key)?.is_some() {
            if Instant::now() > until {
                return Err("the lock has outlived its session".into());
            }
            thread::sleep(Duration::from_millis(3));
        }
        Ok(existed)
    }

    /// The lock must be free. It has no value.
    fn put(&self, key: &str, _: &str, ttl: Option<Duration>) -> Result<(), Failure> {
        self.as_outsider(key, |outsider, name| {
            let request = outsider.locks.request(name).wait(LONG);
            let request = match ttl {
                Some(ttl) => request.lease(ttl).no_renew(),
                None => request,
            };
            outsider.held.insert(name.to_owned(), request.acquire()?);
            Ok(())
        })
    }

    fn impostor(&self, answer: Answer) -> Result<Impostor, Failure> {
        server::impostor(self.kind, answer)
    }

    fn server(&self, event: ServerEvent) -> Boxed<Result<(), Failure>> {
        let (server, outsider) = (Arc::clone(&self.server), Arc::clone(&self.outsider));
        crate::runtimes::off_thread(move || {
            match event {
                ServerEvent::Restart { .. } => server.restart(),
                ServerEvent::Flush => server.end_sessions(),
                ServerEvent::Freeze(on) => {
                    server.freeze(on);
                    return Ok(());
                }
                _ => return unsupported(),
            }
            // Its session has ended too.
            *locked(&outsider) = None;
            Ok(())
        })
    }
}
