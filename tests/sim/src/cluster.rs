//! Cluster mode: slots with owners, redirects and migrations. This module shares no logic with the
//! client's router.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::keys::{ServerModel, ServerReply, number};
use crate::machine::ServerHandle;
use crate::server::{Role, Server};
use crate::world::World;

const SLOT_COUNT: usize = 16_384;
const PORT: i64 = 6379;

/// Who owns which slot, as far as one node knows.
#[derive(Clone, Default)]
struct SlotMap {
    hosts: Vec<String>,
    /// For each slot, an index into `hosts`.
    owners: Vec<usize>,
    /// How many replicas `CLUSTER SLOTS` lists for each primary. They do not exist.
    replicas: usize,
}

/// The state of a server in cluster mode.
pub(crate) struct ClusterNode {
    index: usize,
    map: Arc<SlotMap>,
    /// The open slots that this node is giving away or receiving, each with its target.
    open_slots: BTreeMap<usize, usize>,
    /// The connections whose last command was `ASKING`.
    asking: BTreeSet<usize>,
    /// Creates the error for every command with a key, from the slot of the key. A boxed mutex
    /// keeps the auto traits of a server.
    refusal: Option<Box<Mutex<Refusal>>>,
}

type Refusal = Box<dyn FnMut(usize) -> String + Send>;

/// A simulated Redis Cluster. Cheap to clone.
///
/// A change of owners is known at once to the two nodes that it concerns. The others keep their old
/// map until [`gossip`](Cluster::gossip).
#[derive(Clone)]
pub struct Cluster(Arc<Mutex<ClusterState>>);

struct ClusterState {
    name: String,
    nodes: Vec<ServerHandle>,
    map: Arc<SlotMap>,
    /// The open slots, each with its target.
    open_slots: BTreeMap<usize, usize>,
}

impl World {
    /// Adds a cluster of `count` primaries with equal ranges of slots. Their host names are `name`
    /// and a number, starting at 0.
    pub fn cluster(&self, name: &str, server_model: ServerModel, count: usize) -> Cluster {
        Cluster::of(&self.server(&format!("{name}0"), server_model), name, count)
    }
}

impl Cluster {
    /// Turns a server into the first node of a cluster. The other nodes get a copy of its clock.
    pub(crate) fn of(first: &ServerHandle, name: &str, count: usize) -> Cluster {
        let owners = (0..SLOT_COUNT).map(|slot| slot * count / SLOT_COUNT);
        let mut state = ClusterState {
            name: name.to_owned(),
            nodes: Vec::new(),
            map: Arc::new(SlotMap {
                owners: owners.collect(),
                ..SlotMap::default()
            }),
            open_slots: BTreeMap::new(),
        };
        state.join(first.clone());
        (1..count).for_each(|_| drop(state.add_node()));
        let cluster = Cluster(Arc::new(Mutex::new(state)));
        cluster.gossip();
        cluster
    }

    /// Returns all nodes, in the order of their creation.
    pub fn nodes(&self) -> Vec<ServerHandle> {
        self.lock().nodes.clone()
    }

    /// Adds a node without slots.
    pub fn add_node(&self) -> ServerHandle {
        let mut state = self.lock();
        let node = state.add_node();
        state.tell(state.nodes.len() - 1);
        node
    }

    /// Makes a server a node of this cluster, without slots. It leaves any other cluster, which
    /// must not change afterwards.
    pub fn adopt(&self, server: &ServerHandle) {
        self.lock().join(server.clone());
        self.gossip();
    }

    /// Returns the node that owns the slot of `key`.
    pub fn owner(&self, key: &str) -> ServerHandle {
        let state = self.lock();
        state.nodes[state.map.owners[slot_of(key.as_bytes())]].clone()
    }

    /// Tells all nodes the current owners.
    pub fn gossip(&self) {
        let state = self.lock();
        (0..state.nodes.len()).for_each(|index| state.tell(index));
    }

    /// Deals out the slots in turn, so that each slot is a range of its own, and lists `replicas`
    /// for each range. This moves no keys.
    pub fn fragment(&self, replicas: usize) {
        let mut state = self.lock();
        let map = Arc::make_mut(&mut state.map);
        map.owners = (0..SLOT_COUNT).map(|slot| slot % map.hosts.len()).collect();
        map.replicas = replicas;
        drop(state);
        self.gossip();
    }

    /// Begins to move the slot of `key` to `target`, key by key. Does nothing if the slot is
    /// already open.
    pub fn open_slot(&self, key: &str, target: &ServerHandle) {
        let mut state = self.lock();
        let slot = slot_of(key.as_bytes());
        let target = state.index_of(target);
        let source = state.map.owners[slot];
        if source != target {
            let target = *state.open_slots.entry(slot).or_insert(target);
            [source, target].into_iter().for_each(|at| state.tell(at));
        }
    }

    /// Moves a key to the target of its slot, if the slot is open.
    pub fn move_key(&self, key: &str) {
        let state = self.lock();
        let slot = slot_of(key.as_bytes());
        if let Some(target) = state.open_slots.get(&slot) {
            state.move_keys(state.map.owners[slot], *target, |it| it == key.as_bytes());
        }
    }

    /// Gives the slot of `key` and its keys to `target` in one step. If the slot is open, that
    /// migration is completed first.
    pub fn move_slot(&self, key: &str, target: &ServerHandle) {
        let mut state = self.lock();
        let slot = slot_of(key.as_bytes());
        let target = state.index_of(target);
        state.close_slot(slot);
        let source = state.map.owners[slot];
        state.hand_over(source, target, |it| it == slot);
    }

    /// Completes all migrations, and replaces `old` with a new node that has all its slots and
    /// keys. If `old` runs, it redirects.
    pub fn fail_over(&self, old: &ServerHandle) -> ServerHandle {
        let new = self.add_node();
        let mut state = self.lock();
        for slot in Vec::from_iter(state.open_slots.keys().copied()) {
            state.close_slot(slot);
        }
        let source = state.index_of(old);
        let target = state.index_of(&new);
        state.hand_over(source, target, |_| true);
        new
    }

    /// Makes `node` refuse every command that has a key. `error` creates the reply from the slot of
    /// the key.
    pub fn refuse_keys(
        &self,
        node: &ServerHandle,
        error: impl FnMut(usize) -> String + Send + 'static,
    ) {
        with_node(node, |node| {
            node.refusal = Some(Box::new(Mutex::new(Box::new(error))))
        });
    }

    fn lock(&self) -> MutexGuard<'_, ClusterState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ClusterState {
    fn add_node(&mut self) -> ServerHandle {
        let node = self.nodes[0].twin(&format!("{}{}", self.name, self.nodes.len()));
        self.join(node.clone());
        node
    }

    fn join(&mut self, server: ServerHandle) {
        let node = ClusterNode {
            index: self.nodes.len(),
            map: Arc::default(),
            open_slots: BTreeMap::new(),
            asking: BTreeSet::new(),
            refusal: None,
        };
        server.with(|server, _| server.role = Role::Cluster(node));
        Arc::make_mut(&mut self.map).hosts.push(server.host());
        self.nodes.push(server);
    }

    fn index_of(&self, node: &ServerHandle) -> usize {
        let index = self.nodes.iter().position(|other| other.id == node.id);
        index.expect("the node belongs to this cluster")
    }

    fn tell(&self, index: usize) {
        with_node(&self.nodes[index], |node| {
            node.map = Arc::clone(&self.map);
            node.open_slots.clone_from(&self.open_slots);
        });
    }

    fn close_slot(&mut self, slot: usize) {
        if let Some(target) = self.open_slots.remove(&slot) {
            self.hand_over(self.map.owners[slot], target, |it| it == slot);
        }
    }

    fn hand_over(&mut self, source: usize, target: usize, moves: impl Fn(usize) -> bool) {
        self.move_keys(source, target, |key| moves(slot_of(key)));
        for (slot, owner) in Arc::make_mut(&mut self.map).owners.iter_mut().enumerate() {
            if *owner == source && moves(slot) {
                *owner = target;
            }
        }
        self.tell(source);
        self.tell(target);
    }

    /// The keys keep their expiry times. The source notifies their readers.
    fn move_keys(&self, source: usize, target: usize, moves: impl Fn(&[u8]) -> bool) {
        let entries = self.nodes[source].with(|server, _| {
            let mut entries = server.keys.entries().clone();
            entries.retain(|key, _| moves(key) && server.keys.remove(key));
            server.keys.tracking.notify_expired(&moves);
            entries
        });
        self.nodes[target].with(|server, _| {
            for (key, entry) in entries {
                server.keys.put(&key, entry.stored, entry.expires);
            }
        });
    }
}

fn with_node(server: &ServerHandle, change: impl FnOnce(&mut ClusterNode)) {
    server.with(|server, _| {
        if let Role::Cluster(node) = &mut server.role {
            change(node);
        }
    });
}

impl Server {
    /// Answers a command of cluster mode, or redirects a command. Returns `None` if the server
    /// should execute it as usual.
    pub(crate) fn route(
        &mut self,
        connection: usize,
        name: &[u8],
        args: &[Vec<u8>],
    ) -> Option<ServerReply> {
        let Role::Cluster(node) = &mut self.role else {
            return None;
        };

        // `ASKING` applies only to the next command, even if that one has no key.
        let is_asking = node.asking.remove(&connection);
        let keys = match (name, args) {
            (b"ASKING", []) => return node.asking.insert(connection).then_some(ServerReply::Ok),
            (b"CLUSTER", [what]) if what.eq_ignore_ascii_case(b"SLOTS") => {
                return Some(node.map.ranges());
            }
            (b"EVAL" | b"EVALSHA", [_, count, rest @ ..]) => {
                rest.get(..usize::try_from(number(count)?).ok()?)?
            }
            (b"DEL" | b"EXISTS", keys) => keys,
            (
                b"SET" | b"GET" | b"GETRANGE" | b"PTTL" | b"PEXPIRE" | b"TYPE" | b"RPUSH"
                | b"DELEX" | b"DELIFEQ" | b"ZRANK" | b"ZRANGEBYSCORE",
                args,
            ) => args.get(..1)?,
            _ => return None,
        };

        // While a slot is open, its source serves the keys that it still has. Its target serves
        // a command only after `ASKING`. If a command has several keys, it needs them all on one
        // node, or it gets `TRYAGAIN`.
        let slot = slot_of(keys.first()?);
        let missing = keys.iter().filter(|key| self.keys.stored(key).is_none());
        let missing = missing.count();
        let owner = node.map.owners[slot];
        let redirect = |kind, to: usize| format!("{kind} {slot} {}:{PORT}", node.map.hosts[to]);
        let try_again = || "TRYAGAIN Multiple keys request during rehashing of slot".to_owned();
        let error = match (node.open_slots.get(&slot), &mut node.refusal) {
            (_, Some(refusal)) => refusal.get_mut().expect("it is never locked")(slot),
            _ if keys.iter().any(|key| slot_of(key) != slot) => {
                "CROSSSLOT Keys in request don't hash to the same slot".to_owned()
            }
            (Some(target), _) if owner == node.index && missing == keys.len() => {
                redirect("ASK", *target)
            }
            (Some(_), _) if owner == node.index => (missing > 0).then(try_again)?,
            (Some(target), _) if *target == node.index && is_asking => {
                (missing > 0 && keys.len() > 1).then(try_again)?
            }
            _ => (owner != node.index).then(|| redirect("MOVED", owner))?,
        };
        Some(ServerReply::Error(error))
    }

    /// On the source of an open slot, a script cannot use a key that it has emptied.
    pub(crate) fn check_local(&self, key: &[u8]) -> Result<(), ServerReply> {
        let is_leaving = |node: &ClusterNode, slot: usize| {
            node.open_slots.contains_key(&slot) && node.map.owners[slot] == node.index
        };
        match (&self.role, self.keys.stored(key)) {
            (Role::Cluster(node), None) if is_leaving(node, slot_of(key)) => {
                let text = "ERR Script attempted to access a non local key in a cluster node";
                Err(ServerReply::Error(text.to_owned()))
            }
            _ => Ok(()),
        }
    }
}

impl SlotMap {
    /// `CLUSTER SLOTS`
    fn ranges(&self) -> ServerReply {
        let node = |host: String| {
            let id = ServerReply::Bulk(format!("{host:0>40}").into_bytes());
            let host = ServerReply::Bulk(host.into_bytes());
            ServerReply::Array(vec![host, ServerReply::Int(PORT), id])
        };
        let mut end = 0;
        let ranges = self.owners.chunk_by(|a, b| a == b).map(|range| {
            let host = &self.hosts[range[0]];
            let start = end;
            end += range.len() as i64;
            let mut items = vec![ServerReply::Int(start), ServerReply::Int(end - 1)];
            items.push(node(host.clone()));
            items.extend((0..self.replicas).map(|at| node(format!("{host}-replica{at}"))));
            ServerReply::Array(items)
        });
        ServerReply::Array(ranges.collect())
    }
}

/// The CRC-16 of a key, or of its first text in braces, modulo the number of slots.
fn slot_of(key: &[u8]) -> usize {
    let after_brace = key.splitn(2, |byte| *byte == b'{').nth(1);
    let tag = after_brace.and_then(|rest| rest.get(..rest.iter().position(|it| *it == b'}')?));
    let mut crc = 0_u16;
    for byte in tag.filter(|tag| !tag.is_empty()).unwrap_or(key) {
        crc ^= u16::from(*byte) << 8;
        for _ in 0..8 {
            crc = (crc << 1) ^ ((crc >> 15) * 0x1021);
        }
    }
    usize::from(crc) % SLOT_COUNT
}
