//! The handle through which a test moves the slots and keys of a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::World;
use super::machine::{ServerHandle, Snapshot, twin};
use crate::server::Role;
use crate::server::cluster::{ClusterNode, SLOT_COUNT, SlotMap, slot_of};
use crate::server::keys::ServerModel;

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
        form_cluster(&self.server(&format!("{name}0"), server_model), name, count)
    }
}

/// Turns a server into the first node of a cluster. The other nodes get a copy of its clock.
pub fn form_cluster(first: &ServerHandle, name: &str, count: usize) -> Cluster {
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

impl Cluster {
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

    /// Gives the slots of `old` to a new node with the keys of a [replica](ServerHandle::take_replica).
    /// All nodes learn that except `old`, which is cut off, and goes on serving its keys.
    pub fn promote(&self, old: &ServerHandle, replica: Snapshot) -> ServerHandle {
        let new = self.add_node();
        new.fail_over(replica, 0);
        let mut state = self.lock();
        let (source, target) = (state.index_of(old), state.index_of(&new));
        let owners = Arc::make_mut(&mut state.map).owners.iter_mut();
        owners
            .filter(|owner| **owner == source)
            .for_each(|owner| *owner = target);
        let others = (0..state.nodes.len()).filter(|index| *index != source);
        others.for_each(|index| state.tell(index));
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
        let node = twin(
            &self.nodes[0],
            &format!("{}{}", self.name, self.nodes.len()),
        );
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
