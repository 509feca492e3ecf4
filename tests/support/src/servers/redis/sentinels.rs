//! A primary with replicas and three real sentinels, started by the test that uses them.

use std::time::Duration;

use super::cluster::source_address;
use crate::wait::LONG;
use crate::{
    Client, Failure, Proxy, Server, ServerVersion, assert_in_time, eventually, wait_until,
};

const SENTINELS: usize = 3;

/// Servers and the sentinels that watch them. All are killed on drop.
///
/// Servers are named by their index. Server 0 is the first primary.
#[derive(Debug)]
pub struct Sentinels {
    watchers: Vec<Server>,
    servers: Vec<Server>,
    /// One for each server, or none.
    proxies: Vec<Proxy>,
}

/// The settings with which servers and their sentinels are started.
#[derive(Clone, Debug)]
pub struct SentinelsSetup {
    kind: ServerVersion,
    replicas: usize,
    down_after: Duration,
    arguments: Vec<String>,
    has_proxies: bool,
}

impl Sentinels {
    /// The name under which the sentinels know the primary.
    pub const NAME: &str = "locks";

    /// Starts a primary, two replicas and three sentinels.
    ///
    /// # Errors
    /// If a server does not start, or the sentinels do not find each other.
    pub fn start(kind: ServerVersion) -> Result<Self, Failure> {
        Self::setup(kind).start()
    }

    /// Returns a builder for other settings.
    #[must_use]
    pub const fn setup(kind: ServerVersion) -> SentinelsSetup {
        SentinelsSetup {
            kind,
            replicas: 2,
            down_after: Duration::from_secs(30),
            arguments: Vec::new(),
            has_proxies: false,
        }
    }

    /// Returns a `redis+sentinel` URL that names every sentinel.
    #[must_use]
    pub fn url(&self) -> String {
        let hosts = self.watchers.iter().map(|it| it.addr().to_string());
        let hosts = hosts.collect::<Vec<_>>().join(",");
        format!("redis+sentinel://{hosts}/{}", Self::NAME)
    }

    /// Returns the primary and its replicas, including those that were killed.
    #[must_use]
    pub fn servers(&self) -> &[Server] {
        &self.servers
    }

    /// Returns the sentinels, including those that were killed.
    #[must_use]
    pub fn sentinels(&self) -> &[Server] {
        &self.watchers
    }

    /// Returns the port that the sentinels announce for a server.
    #[must_use]
    pub fn port(&self, server: usize) -> u16 {
        let proxy = self.proxies.get(server);
        proxy.map_or_else(|| self.servers[server].port(), Proxy::port)
    }

    /// Returns the proxy through which clients, replicas and sentinels reach a server. It needs
    /// [`SentinelsSetup::with_proxies`].
    #[must_use]
    pub fn proxy(&self, server: usize) -> &Proxy {
        &self.proxies[server]
    }

    /// Kills a server with `SIGKILL`.
    pub fn kill(&mut self, server: usize) {
        self.servers[server].kill();
    }

    /// Starts a killed server again, without its keys. This does not work with proxies.
    ///
    /// # Errors
    /// If it does not start.
    pub fn restart(&mut self, server: usize) -> Result<(), Failure> {
        self.servers[server].rerun(&[])
    }

    /// Kills a sentinel with `SIGKILL`.
    pub fn kill_sentinel(&mut self, sentinel: usize) {
        self.watchers[sentinel].kill();
    }

    /// Sets whether a primary is cut off from its replicas and the sentinels. Clients still reach
    /// it.
    pub fn cut_off(&self, server: usize, on: bool) {
        let sources = [source_address(0)];
        self.proxy(server).shut_out(if on { &sources } else { &[] });
    }

    /// Returns the primary, in the view of the first running sentinel.
    ///
    /// # Errors
    /// If no sentinel answers.
    pub fn primary(&self) -> Result<usize, Failure> {
        let mut client = self.running().next().ok_or("no sentinel is running")?;
        let address = client.ok(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", Self::NAME])?;
        let address = address.text();
        (0..self.servers.len())
            .find(|&server| address == format!("127.0.0.1 {}", self.port(server)))
            .ok_or_else(|| format!("an unknown primary: {address}").into())
    }

    /// Starts a manual failover, and returns the new primary. The old one accepts writes for about
    /// 10 s more.
    ///
    /// # Errors
    /// If the failover does not happen.
    pub fn fail_over(&self) -> Result<usize, Failure> {
        let old = self.primary()?;
        let mut client = self.running().next().ok_or("no sentinel is running")?;
        // A sentinel refuses until the previous failover has ended and it knows a suitable replica.
        let command = ["SENTINEL", "FAILOVER", Self::NAME];
        wait_until("the start of a failover", || {
            client.ok(&command).map(|_| true)
        });
        self.wait_for_other_primary(old)
    }

    /// Waits until another server than `old` is the primary, and returns it.
    ///
    /// # Errors
    /// On timeout.
    pub fn wait_for_other_primary(&self, old: usize) -> Result<usize, Failure> {
        let has_changed = eventually(LONG, || self.primary().is_ok_and(|new| new != old));
        let logs = self.watchers.iter().map(|watcher| watcher.log());
        assert_in_time!(has_changed, "no failover\n{}", String::from_iter(logs));
        self.primary()
    }

    /// Waits until all running sentinels have ended their failover to this primary. Before that,
    /// they cannot handle another failure.
    ///
    /// # Errors
    /// On timeout.
    pub fn wait_until_settled(&self, primary: usize) -> Result<(), Failure> {
        let address = format!("address=127.0.0.1:{},", self.port(primary));
        self.running().try_for_each(|mut client| {
            wait_until("the end of the failover", || {
                Ok(client.info("sentinel")?.contains(&address))
            });
            Ok(())
        })
    }

    fn running(&self) -> impl Iterator<Item = Client> {
        self.watchers.iter().filter_map(|it| it.client().ok())
    }
}

impl SentinelsSetup {
    /// Sets the number of replicas.
    #[must_use]
    pub const fn replicas(mut self, replicas: usize) -> Self {
        self.replicas = replicas;
        self
    }

    /// Sets `down-after-milliseconds`. Default: that of the server, 30 s.
    #[must_use]
    pub const fn down_after(mut self, time: Duration) -> Self {
        self.down_after = time;
        self
    }

    /// Adds arguments to the command line of the primary and of every replica.
    #[must_use]
    pub fn arguments(mut self, arguments: &[&str]) -> Self {
        self.arguments
            .extend(arguments.iter().map(|&argument| argument.to_owned()));
        self
    }

    /// Puts a proxy in front of every server, for [`Sentinels::proxy`] and [`Sentinels::cut_off`].
    #[must_use]
    pub const fn with_proxies(mut self) -> Self {
        self.has_proxies = true;
        self
    }

    /// Starts everything. Returns when each sentinel reaches the others, and knows all replicas.
    ///
    /// # Errors
    /// If a server does not start, or the sentinels do not find each other.
    pub fn start(self) -> Result<Sentinels, Failure> {
        let mut all = Sentinels {
            watchers: Vec::new(),
            servers: Vec::new(),
            proxies: Vec::new(),
        };
        for _ in 0..=self.replicas {
            self.add_server(&mut all)?;
        }
        let mut primary = all.servers[0].client()?;
        wait_until("the replicas", || {
            Ok(primary.info("replication")?.matches("state=online").count() == self.replicas)
        });
        for _ in 0..SENTINELS {
            all.watchers.push(self.start_sentinel(all.port(0))?);
        }
        let complete = format!("slaves={},sentinels={SENTINELS}", self.replicas);
        for mut client in all.running() {
            wait_until("the other sentinels", || {
                Ok(client.info("sentinel")?.contains(&complete))
            });
            // A coordinated failover asks for votes only once, and only on open connections.
            wait_until("the connections to the other sentinels", || {
                let others = client.ok(&["SENTINEL", "SENTINELS", Sentinels::NAME])?;
                Ok(!others.text().contains("disconnected"))
            });
        }
        Ok(all)
    }

    fn add_server(&self, all: &mut Sentinels) -> Result<(), Failure> {
        let arguments: Vec<&str> = self.arguments.iter().map(String::as_str).collect();
        let server = Server::setup(self.kind)
            .arguments(&["--repl-diskless-sync-delay", "0"])
            .arguments(&["--replica-announce-ip", "127.0.0.1"])
            .arguments(&arguments)
            .start()?;
        let mut client = server.client()?;
        if self.has_proxies {
            let proxy = Proxy::start(server.addr())?;
            client.config_set("replica-announce-port", &proxy.port().to_string())?;
            client.config_set("bind-source-addr", &source_address(0).to_string())?;
            all.proxies.push(proxy);
        }
        if !all.servers.is_empty() {
            client.ok(&["REPLICAOF", "127.0.0.1", &all.port(0).to_string()])?;
        }
        all.servers.push(server);
        Ok(())
    }

    fn start_sentinel(&self, primary_port: u16) -> Result<Server, Failure> {
        let (name, down_after) = (Sentinels::NAME, self.down_after.as_millis());
        // After a split vote, the next election begins after twice the failover timeout.
        let settings = format!(
            "sentinel monitor {name} 127.0.0.1 {primary_port} 2\n\
             sentinel down-after-milliseconds {name} {down_after}\n\
             sentinel failover-timeout {name} 3000\n\
             sentinel announce-ip 127.0.0.1\n"
        );
        let mut setup = Server::setup(self.kind)
            .sentinel()
            .file("sentinel.conf", &settings);
        if self.has_proxies {
            setup = setup.arguments(&["--bind-source-addr", &source_address(0).to_string()]);
        }
        setup.start()
    }
}
