//! A real cluster, started by the test that uses it.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use super::Setup;
use crate::free_address;
use crate::{Client, Failure, Proxy, Reply, Server, ServerVersion, wait_until};

const SLOTS: usize = 16_384;

/// The servers of a cluster. They are killed on drop.
///
/// Nodes are named by their index. The first primaries come first, followed by the replicas of each
/// of them in turn.
#[derive(Debug)]
pub struct Cluster {
    nodes: Vec<Node>,
}

#[derive(Debug)]
struct Node {
    server: Server,
    id: String,
    bus_port: u16,
    /// In front of the port for clients, and of the port of the cluster bus.
    proxies: Option<(Proxy, Proxy)>,
}

/// The settings with which a cluster is started.
#[derive(Clone, Debug)]
pub struct ClusterSetup {
    kind: ServerVersion,
    primaries: usize,
    replicas: usize,
    arguments: Vec<String>,
    has_proxies: bool,
}

impl Cluster {
    /// Starts three primaries with one replica each.
    ///
    /// # Errors
    /// If a server does not start, or the nodes do not agree.
    pub fn start(kind: ServerVersion) -> Result<Self, Failure> {
        Self::setup(kind).start()
    }

    /// Returns a builder for a cluster with other settings.
    #[must_use]
    pub const fn setup(kind: ServerVersion) -> ClusterSetup {
        ClusterSetup {
            kind,
            primaries: 3,
            replicas: 1,
            arguments: Vec::new(),
            has_proxies: false,
        }
    }

    /// Returns a plain URL of the first node.
    #[must_use]
    pub fn url(&self) -> String {
        self.url_of(0)
    }

    /// Returns a plain URL of a node.
    #[must_use]
    pub fn url_of(&self, node: usize) -> String {
        format!("redis://127.0.0.1:{}/", self.port(node))
    }

    /// Returns a `redis+cluster` URL that names every node.
    #[must_use]
    pub fn url_with_seeds(&self) -> String {
        let seeds = (0..self.nodes.len()).map(|node| format!("127.0.0.1:{}", self.port(node)));
        format!("redis+cluster://{}", seeds.collect::<Vec<_>>().join(","))
    }

    /// Returns the port that a node announces to clients.
    #[must_use]
    pub fn port(&self, node: usize) -> u16 {
        let node = &self.nodes[node];
        let proxies = node.proxies.as_ref();
        proxies.map_or_else(|| node.server.port(), |(proxy, _)| proxy.port())
    }

    /// Returns all servers, including those that were killed.
    pub fn nodes(&self) -> impl Iterator<Item = &Server> {
        self.nodes.iter().map(|node| &node.server)
    }

    /// Returns the server of a node, for example to freeze it.
    #[must_use]
    pub fn node(&self, node: usize) -> &Server {
        &self.nodes[node].server
    }

    /// Returns the ID of a node in the cluster.
    #[must_use]
    pub fn id(&self, node: usize) -> &str {
        &self.nodes[node].id
    }

    /// Returns the proxy through which clients and replicas reach a node.
    ///
    /// # Panics
    /// If the cluster was started without proxies.
    #[must_use]
    pub fn proxy(&self, node: usize) -> &Proxy {
        &self.proxies(node).0
    }

    /// Kills a node with `SIGKILL`.
    pub fn kill(&mut self, node: usize) {
        self.nodes[node].server.kill();
    }

    /// Starts a killed node again, without its keys. This does not work with proxies.
    ///
    /// # Errors
    /// If it does not start.
    pub fn restart(&mut self, node: usize) -> Result<(), Failure> {
        self.nodes[node].server.rerun(&[])
    }

    /// Sets whether a node is cut off from all other nodes. Clients still reach it.
    ///
    /// # Panics
    /// If the cluster was started without proxies.
    pub fn cut_off(&self, node: usize, on: bool) {
        let all = 0..self.nodes.len();
        for at in all.clone() {
            let is_parted = |&from: &usize| on && (from == node) != (at == node);
            let sources: Vec<_> = all.clone().filter(is_parted).map(source_address).collect();
            let (clients, bus) = self.proxies(at);
            clients.shut_out(&sources);
            bus.shut_out(&sources);
        }
    }

    /// Returns the slot of a key.
    ///
    /// # Errors
    /// If no node answers.
    pub fn slot(&self, key: &str) -> Result<u16, Failure> {
        let (_, mut client) = self.running().next().ok_or("no node is running")?;
        Ok(client.ok(&["CLUSTER", "KEYSLOT", key])?.text().parse()?)
    }

    /// Returns the primary that owns a key, in the view of the first running node.
    ///
    /// # Errors
    /// If that node does not answer, or the slot has no owner.
    pub fn owner(&self, key: &str) -> Result<usize, Failure> {
        let (_, mut client) = self.running().next().ok_or("no node is running")?;
        self.owner_in_view(&mut client, self.slot(key)?)
    }

    /// Returns a lock name that starts with `prefix` and whose key belongs to this primary.
    ///
    /// # Errors
    /// If no node answers, or the node has no slots.
    pub fn name_on(&self, node: usize, prefix: &str) -> Result<String, Failure> {
        for number in 0..1000 {
            let name = format!("{prefix}-{number}");
            if self.owner(&crate::key_of(&name))? == node {
                return Ok(name);
            }
        }
        Err(format!("node {node} has no slots").into())
    }

    /// Returns the keys of all running nodes, sorted. A key that a replica has too is listed once.
    ///
    /// # Errors
    /// If a node does not answer.
    pub fn keys(&self) -> Result<Vec<String>, Failure> {
        let mut keys = Vec::new();
        for (_, mut client) in self.running() {
            keys.extend(client.keys()?);
        }
        keys.sort();
        keys.dedup();
        Ok(keys)
    }

    /// Starts to move a slot key by key.
    ///
    /// # Errors
    /// If a node refuses.
    pub fn open_slot(&self, slot: u16, from: usize, to: usize) -> Result<(), Failure> {
        self.set_slot(to, slot, "IMPORTING", from)?;
        self.set_slot(from, slot, "MIGRATING", to)
    }

    /// Moves all keys of an open slot, with one command for as many as the source has.
    ///
    /// # Errors
    /// If a node refuses.
    pub fn move_keys(&self, slot: u16, from: usize, to: usize) -> Result<(), Failure> {
        let mut source = self.node(from).client()?;
        let (slot, port) = (slot.to_string(), self.node(to).port().to_string());
        loop {
            let keys = match source.ok(&["CLUSTER", "GETKEYSINSLOT", &slot, "100"])? {
                Reply::Array(keys) if !keys.is_empty() => keys,
                _ => return Ok(()),
            };
            let command = ["MIGRATE", "127.0.0.1", &port, "", "0", "10000", "KEYS"];
            let mut command = command.map(str::to_owned).to_vec();
            command.extend(keys.iter().map(Reply::text));
            source.ok(&command)?;
        }
    }

    /// Moves the remaining keys of an open slot, and gives the slot to the target. Returns when all
    /// nodes know.
    ///
    /// # Errors
    /// If a node refuses.
    pub fn close_slot(&self, slot: u16, from: usize, to: usize) -> Result<(), Failure> {
        self.move_keys(slot, from, to)?;
        self.set_slot(to, slot, "NODE", to)?;
        self.set_slot(from, slot, "NODE", to)?;
        self.wait_for_owner(slot, to)
    }

    /// Moves a slot key by key.
    ///
    /// # Errors
    /// If a node refuses.
    pub fn move_slot(&self, slot: u16, from: usize, to: usize) -> Result<(), Failure> {
        self.open_slot(slot, from, to)?;
        self.close_slot(slot, from, to)
    }

    /// Moves a slot with an atomic migration, which needs Redis 8.4 or Valkey 9. Returns when all
    /// nodes know.
    ///
    /// # Errors
    /// If a node refuses.
    pub fn move_slot_atomically(&self, slot: u16, from: usize, to: usize) -> Result<(), Failure> {
        let (number, target) = (&*slot.to_string(), self.id(to));
        let mut source = self.node(from).client()?;
        let is_valkey = source.info_field("server", "valkey_version")?.is_some();
        let (mut client, command) = match is_valkey {
            true => (
                source,
                vec!["MIGRATESLOTS", "SLOTSRANGE", number, number, "NODE", target],
            ),
            false => (
                self.node(to).client()?,
                vec!["MIGRATION", "IMPORT", number, number],
            ),
        };
        let command = [vec!["CLUSTER"], command].concat();
        // A node refuses while it cleans up after the previous migration.
        wait_until("the start of a migration", || {
            client.ok(&command).map(|_| true)
        });
        self.wait_for_owner(slot, to)
    }

    /// Makes a replica the primary of its shard with a planned failover. Returns when the old
    /// primary is its replica.
    ///
    /// # Errors
    /// If the node refuses, or the failover does not end.
    pub fn fail_over_to(&self, replica: usize) -> Result<(), Failure> {
        let mut client = self.node(replica).client()?;
        client.ok(&["CLUSTER", "FAILOVER"])?;
        wait_until("the failover", || {
            let info = client.info("replication")?;
            Ok(info.contains("role:master") && info.contains("state=online"))
        });
        self.wait_until_settled()
    }

    /// Waits until all running nodes serve requests and have the same map, and all replicas are in
    /// sync.
    ///
    /// # Errors
    /// On timeout.
    pub fn wait_until_settled(&self) -> Result<(), Failure> {
        wait_until("the agreement of the nodes", || {
            let mut maps = Vec::new();
            for (_, mut client) in self.running() {
                let state = client.ok(&["CLUSTER", "INFO"])?.text();
                let replication = client.info("replication")?;
                if !state.contains("cluster_state:ok") || replication.contains("link_status:down") {
                    return Ok(false);
                }
                let map = ranges(&mut client)?.into_iter();
                let owners = map.map(|(first, last, ids)| (first, last, ids[0].clone()));
                maps.push(owners.collect::<Vec<_>>());
            }
            Ok(maps.windows(2).all(|pair| pair[0] == pair[1]))
        });
        Ok(())
    }

    fn wait_for_owner(&self, slot: u16, owner: usize) -> Result<(), Failure> {
        self.running().try_for_each(|(_, mut client)| {
            wait_until("the new owner of a slot", || {
                Ok(self.owner_in_view(&mut client, slot)? == owner)
            });
            Ok(())
        })
    }

    fn owner_in_view(&self, client: &mut Client, slot: u16) -> Result<usize, Failure> {
        let mut ranges = ranges(client)?.into_iter();
        let range = ranges.find(|(first, last, _)| (*first..=*last).contains(&i64::from(slot)));
        let owner = range.and_then(|(.., ids)| self.nodes.iter().position(|it| it.id == ids[0]));
        owner.ok_or_else(|| format!("slot {slot} has no owner").into())
    }

    fn set_slot(&self, at: usize, slot: u16, state: &str, node: usize) -> Result<(), Failure> {
        let slot = slot.to_string();
        let command = ["CLUSTER", "SETSLOT", &slot, state, self.id(node)];
        self.node(at).client()?.ok(&command).map(drop)
    }

    fn running(&self) -> impl Iterator<Item = (usize, Client)> {
        let nodes = self.nodes().enumerate();
        nodes.filter_map(|(index, server)| Some((index, server.client().ok()?)))
    }

    fn proxies(&self, node: usize) -> &(Proxy, Proxy) {
        let proxies = self.nodes[node].proxies.as_ref();
        proxies.expect("the cluster has proxies")
    }

    /// Gives out the slots, introduces the nodes to each other, and attaches the replicas.
    fn join(&self, primaries: usize) -> Result<(), Failure> {
        for (index, mut client) in self.running() {
            client.ok(&["CLUSTER", "SET-CONFIG-EPOCH", &(index + 1).to_string()])?;
            // News spreads with the pings. Redis 7.0 does not have this setting.
            client.config_set("cluster-ping-interval", "100").ok();
            if index < primaries {
                let first = (index * SLOTS / primaries).to_string();
                let last = ((index + 1) * SLOTS / primaries - 1).to_string();
                client.ok(&["CLUSTER", "ADDSLOTSRANGE", &first, &last])?;
            }
        }
        for (index, mut client) in self.running() {
            for (other, node) in self.nodes.iter().enumerate().take(index) {
                let (port, bus_port) = (self.port(other).to_string(), node.bus_port.to_string());
                client.ok(&["CLUSTER", "MEET", "127.0.0.1", &port, &bus_port])?;
            }
        }
        for (index, mut client) in self.running().skip(primaries) {
            let command = ["CLUSTER", "REPLICATE", self.id(index % primaries)];
            wait_until("a replica", || client.ok(&command).map(|_| true));
        }
        for (_, mut client) in self.running() {
            wait_until("a map with all nodes", || {
                let listed = ranges(&mut client)?.into_iter().map(|(.., ids)| ids.len());
                Ok(listed.sum::<usize>() == self.nodes.len())
            });
        }
        self.wait_until_settled()?;
        for (_, mut client) in self.running() {
            client.config_set("cluster-ping-interval", "0").ok();
        }
        Ok(())
    }
}

impl ClusterSetup {
    /// Sets the number of primaries, and the number of replicas of each.
    #[must_use]
    pub const fn shape(mut self, primaries: usize, replicas: usize) -> Self {
        (self.primaries, self.replicas) = (primaries, replicas);
        self
    }

    /// Adds arguments to the command line of every node.
    #[must_use]
    pub fn arguments(mut self, arguments: &[&str]) -> Self {
        self.arguments
            .extend(arguments.iter().map(|&argument| argument.to_owned()));
        self
    }

    /// Sets `cluster-node-timeout`. Default: that of the server, 15 s.
    #[must_use]
    pub fn node_timeout(self, timeout: Duration) -> Self {
        self.arguments(&["--cluster-node-timeout", &timeout.as_millis().to_string()])
    }

    /// Makes every node announce the ports of proxies, for [`Cluster::proxy`] and
    /// [`Cluster::cut_off`].
    #[must_use]
    pub const fn with_proxies(mut self) -> Self {
        self.has_proxies = true;
        self
    }

    /// Starts the cluster. Returns when it serves requests, which a new primary does after 2 s.
    ///
    /// # Errors
    /// If a server does not start, or the nodes do not agree.
    pub fn start(self) -> Result<Cluster, Failure> {
        self.start_with(|_, setup| setup)
    }

    /// Like [`Self::start`], but `adjust` can change the settings of each node.
    ///
    /// # Errors
    /// If a server does not start, or the nodes do not agree.
    pub fn start_with(self, adjust: impl Fn(usize, Setup) -> Setup) -> Result<Cluster, Failure> {
        let nodes = (0..self.primaries * (1 + self.replicas)).map(|index| {
            // Another process can take the port of the bus before the server does.
            let start = || self.start_node(index, &adjust);
            start().or_else(|_| start())
        });
        let cluster = Cluster {
            nodes: nodes.collect::<Result<_, _>>()?,
        };
        cluster.join(self.primaries)?;
        Ok(cluster)
    }

    fn start_node(
        &self,
        index: usize,
        adjust: impl Fn(usize, Setup) -> Setup,
    ) -> Result<Node, Failure> {
        let mut bus_port = free_address().port();
        let arguments: Vec<&str> = self.arguments.iter().map(String::as_str).collect();
        let setup = Server::setup(self.kind)
            .arguments(&["--cluster-enabled", "yes"])
            .arguments(&["--cluster-port", &bus_port.to_string()])
            .arguments(&["--cluster-announce-ip", "127.0.0.1"])
            .arguments(&["--cluster-allow-replica-migration", "no"])
            .arguments(&["--cluster-replica-validity-factor", "0"])
            .arguments(&["--repl-diskless-sync-delay", "0"])
            // The map lists a replica only after it has received something.
            .arguments(&["--repl-ping-replica-period", "1"])
            .arguments(&arguments);
        let server = adjust(index, setup).start()?;
        let mut client = server.client()?;
        let mut proxies = None;
        if self.has_proxies {
            let clients = Proxy::start(server.addr())?;
            let bus = Proxy::start((Ipv4Addr::LOCALHOST, bus_port).into())?;
            bus_port = bus.port();
            client.config_set("cluster-announce-port", &clients.port().to_string())?;
            client.config_set("cluster-announce-bus-port", &bus_port.to_string())?;
            client.config_set("bind-source-addr", &source_address(index).to_string())?;
            proxies = Some((clients, bus));
        }
        Ok(Node {
            id: client.ok(&["CLUSTER", "MYID"])?.text(),
            server,
            bus_port,
            proxies,
        })
    }
}

/// The loopback address from which a server connects to others. A proxy tells the servers apart by
/// it.
pub(crate) fn source_address(index: usize) -> IpAddr {
    let last = u8::try_from(index + 2).unwrap_or(u8::MAX);
    Ipv4Addr::new(127, 0, 0, last).into()
}

/// Returns the first slot, the last slot and the IDs of the nodes of each range. The primary comes
/// first.
fn ranges(client: &mut Client) -> Result<Vec<(i64, i64, Vec<String>)>, Failure> {
    let range = |reply: &Reply| match reply.parts() {
        [Reply::Int(first), Reply::Int(last), nodes @ ..] => {
            let ids = nodes.iter().map(|node| node.parts()[2].text());
            Ok((*first, *last, ids.collect()))
        }
        _ => Err(format!("not a range of slots: {reply:?}").into()),
    };
    let reply = client.ok(&["CLUSTER", "SLOTS"])?;
    reply.parts().iter().map(range).collect()
}
