//! An etcd member behind a proxy. Scenarios act as another program with `etcdctl`.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tenure_client::{Config, Error};
use tenure_support::refuser::{Answer, Protocol};
use tenure_support::servers::etcd::Server;
use tenure_support::{Failure, Proxy};

use super::{locked, proxy_error, unsupported};
use crate::Boxed;
use crate::backend::{Backend, Connected, Impostor, Key, Link, ServerEvent};
use crate::runtime::TestRuntime;

/// The etcd of one scenario.
pub struct InEtcd(Arc<Server>);

impl InEtcd {
    /// Starts a member, or uses the one that other scenarios of this process are using.
    #[must_use]
    pub fn new(needs_own_server: bool) -> InEtcd {
        static SHARED: Mutex<Weak<Server>> = Mutex::new(Weak::new());
        let start = || Arc::new(Server::start(&[]));
        if needs_own_server {
            return InEtcd(start());
        }
        let mut shared = locked(&SHARED);
        let server = shared.upgrade().unwrap_or_else(start);
        *shared = Arc::downgrade(&server);
        InEtcd(server)
    }
}

/// Returns the start of the keys of all who hold this lock.
fn contenders(key: &str) -> String {
    key.replace('/', "%2F") + "/"
}

impl Backend for InEtcd {
    fn open(
        &self,
        runtime: &dyn TestRuntime,
        settings: &dyn Fn(Config) -> Config,
        prepare: &dyn Fn(&dyn Link),
    ) -> Result<Connected, Error> {
        let proxy = Proxy::start(self.0.address).map_err(|error| proxy_error(&error))?;
        let config = settings(Config::from_url(&format!("etcd://{}", proxy.addr()))?);
        prepare(&proxy);
        Ok((runtime.open(&config)?, Box::new(proxy)))
    }

    /// The key of the holder takes the place of the token.
    fn read_key(&self, key: &str) -> Result<Option<Key>, Failure> {
        let keys = (self.0).ctl(&["get", "--prefix", "--keys-only", &contenders(key)]);
        let first = keys.split_whitespace().next();
        Ok(first.map(|key| (key.into(), None)))
    }

    fn delete(&self, key: &str) -> Result<bool, Failure> {
        Ok(self.0.ctl(&["del", "--prefix", &contenders(key)]).trim() != "0")
    }

    /// The lock must be free. A lease of etcd has whole seconds.
    fn put(&self, key: &str, value: &str, ttl: Option<Duration>) -> Result<(), Failure> {
        let mut lease = "--lease=0".to_owned();
        if let Some(ttl) = ttl {
            let seconds = ttl.as_millis().div_ceil(1_000).to_string();
            let granted = self.0.ctl(&["lease", "grant", &seconds]);
            lease = format!("--lease={}", granted.split(' ').nth(1).ok_or("no lease")?);
        }
        (self.0).ctl(&["put", &lease, &(contenders(key) + "other"), value]);
        Ok(())
    }

    fn impostor(&self, answer: Answer) -> Result<Impostor, Failure> {
        Impostor::start(Protocol::Etcd, answer)
    }

    fn server(&self, event: ServerEvent) -> Boxed<Result<(), Failure>> {
        let server = Arc::clone(&self.0);
        crate::runtimes::off_thread(move || {
            let clear = || drop(server.ctl(&["del", "--prefix", "lock:"]));
            match event {
                ServerEvent::Restart { with_data } => {
                    server.restart();
                    if !with_data {
                        clear();
                    }
                }
                ServerEvent::Flush => clear(),
                ServerEvent::Freeze(on) => server.freeze(on),
                _ => return unsupported(),
            }
            Ok(())
        })
    }
}
