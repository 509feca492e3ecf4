//! A real cluster, or real servers behind sentinels. The scenarios of a process share them, so none
//! can inject a fault of a server.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tenure_client::{Config, Error};
use tenure_support::{Client, Cluster, Failure, Proxy, Sentinels, Server, ServerVersion, Side};

use super::{locked, make_list, proxy_error, read_key};
use crate::backend::{Backend, Connected, Key, Link, NetworkFault};
use crate::runtime::TestRuntime;

/// A way to run Redis or Valkey other than as one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deployment {
    /// Three primaries with one replica each.
    Cluster,
    /// A cluster whose only node has all slots, as some managed services show it.
    // https://github.com/redisson/redisson/issues/7116
    OneNode,
    /// A primary with two replicas, behind three sentinels.
    Sentinels,
}

impl Deployment {
    /// Returns the word for it in the name of a store.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Deployment::Cluster => "cluster",
            Deployment::OneNode => "one node",
            Deployment::Sentinels => "sentinels",
        }
    }
}

/// The running servers of a deployment. They end when this is dropped.
pub enum Deployed {
    /// A cluster.
    Cluster(Cluster),
    /// Servers behind sentinels.
    Sentinels(Sentinels),
}

impl Deployed {
    /// Returns the servers that the scenarios of this process share. They end with the last of
    /// them.
    ///
    /// # Errors
    /// If the servers do not start.
    pub fn shared(deployment: Deployment, kind: ServerVersion) -> Result<Arc<Deployed>, Failure> {
        type Running = ((Deployment, ServerVersion), Weak<Deployed>);
        static RUNNING: Mutex<Vec<Running>> = Mutex::new(Vec::new());
        let mut running = locked(&RUNNING);
        let mut known = running.iter().filter(|(it, _)| *it == (deployment, kind));
        if let Some(servers) = known.find_map(|(_, servers)| servers.upgrade()) {
            return Ok(servers);
        }
        // The nodes announce only their ports, so a client looks for all of them on the host of its
        // URL.
        let cluster = Cluster::setup(kind)
            .arguments(&["--cluster-preferred-endpoint-type", "unknown-endpoint"]);
        let servers = Arc::new(match deployment {
            Deployment::Cluster => Deployed::Cluster(cluster.start()?),
            Deployment::OneNode => Deployed::Cluster(cluster.shape(1, 0).start()?),
            Deployment::Sentinels => Deployed::Sentinels(Sentinels::start(kind)?),
        });
        running.push(((deployment, kind), Arc::downgrade(&servers)));
        Ok(servers)
    }

    fn owner(&self, key: &str) -> Result<Client, Failure> {
        match self {
            Deployed::Cluster(cluster) => cluster.node(cluster.owner(key)?).client(),
            Deployed::Sentinels(sentinels) => sentinels.servers()[0].client(),
        }
    }
}

impl Backend for Deployed {
    fn open(
        &self,
        runtime: &dyn TestRuntime,
        settings: &dyn Fn(Config) -> Config,
        prepare: &dyn Fn(&dyn Link),
    ) -> Result<Connected, Error> {
        let host = new_host();
        let (url, servers) = match self {
            Deployed::Cluster(cluster) => (cluster.node(0).url(), Vec::from_iter(cluster.nodes())),
            Deployed::Sentinels(all) => (
                all.url(),
                all.sentinels().iter().chain(all.servers()).collect(),
            ),
        };
        let proxies = servers.into_iter().map(|server| proxy_on(host, server));
        let proxies = proxies
            .collect::<io::Result<Vec<_>>>()
            .map_err(|error| proxy_error(&error))?;
        let config = Config::from_url(&url.replace(HOST, &host.to_string()))?;
        prepare(&proxies);
        Ok((runtime.open(&settings(config))?, Box::new(proxies)))
    }

    fn read_key(&self, key: &str) -> Result<Option<Key>, Failure> {
        read_key(&mut self.owner(key)?, key)
    }

    fn delete(&self, key: &str) -> Result<bool, Failure> {
        self.owner(key)?.del(key)
    }

    fn put(&self, key: &str, value: &str, ttl: Option<Duration>) -> Result<(), Failure> {
        self.owner(key)?.set(key, value, ttl)
    }

    fn make_list(&self, key: &str) -> Result<(), Failure> {
        make_list(&mut self.owner(key)?, key)
    }
}

/// The address of all servers.
const HOST: &str = "127.0.0.1";

/// Returns a loopback address that no other client uses, and that is as long as [`HOST`].
fn new_host() -> Ipv4Addr {
    static HOSTS: AtomicU16 = AtomicU16::new(0);
    let number = 100 + HOSTS.fetch_add(1, Ordering::Relaxed) % 900;
    let [a, b, c] = [100, 10, 1].map(|unit| (number / unit % 10) as u8);
    Ipv4Addr::new(127, a, b, c)
}

/// Starts a proxy on `host`, with the port of the server. Its replies name that host.
fn proxy_on(host: Ipv4Addr, server: &Server) -> io::Result<Proxy> {
    let proxy = Proxy::start_on(SocketAddr::from((host, server.port())), server.addr())?;
    proxy.filter(move || {
        Arc::new(move |side, chunk: &mut [u8]| {
            while side == Side::ToClient
                && let Some(at) = chunk
                    .windows(HOST.len())
                    .position(|it| it == HOST.as_bytes())
            {
                chunk[at..][..HOST.len()].copy_from_slice(host.to_string().as_bytes());
            }
        })
    });
    Ok(proxy)
}

impl Link for Vec<Proxy> {
    fn link(&self, event: NetworkFault) -> Result<(), Failure> {
        self.iter().try_for_each(|proxy| proxy.link(event))
    }
}
