//! Lets a service reach the simulation in which it runs, without being passed anything.

use std::cell::RefCell;
use std::fmt::Display;
use std::sync::{Arc, Mutex, Weak};

use tokio::sync::Notify;

use super::{Network, Replica, State, TokioSim};
use crate::seeds::timeline::Timeline;

thread_local! {
    /// The simulation that this thread has created last.
    static SIMULATION: RefCell<Option<WeakSim>> = const { RefCell::new(None) };
    /// The name of the replica whose tasks this thread is polling.
    static REPLICA: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// A [`TokioSim`] that does not keep its server and its sockets alive.
struct WeakSim {
    network: Network,
    timeline: Timeline,
    state: Weak<Mutex<State>>,
    server_changed: Arc<Notify>,
}

/// Adds a line to the [report](TokioSim::report), after the time and the name of the replica that
/// calls it. Under turmoil, a spawned task has no such name.
///
/// # Panics
/// Panics outside a [`FaultTest`](super::FaultTest) or a [`TokioSim`], and on other threads.
#[track_caller]
pub fn log(what: impl Display) {
    let sim = simulation();
    let who = REPLICA.with_borrow(Clone::clone);
    let who = who.as_deref().unwrap_or("a task");
    sim.timeline.note(sim.now(), who, &what.to_string());
}

#[track_caller]
pub(super) fn replica() -> Replica {
    let name = REPLICA.with_borrow(Clone::clone);
    simulation().replica(&name.expect("this task belongs to no replica"))
}

#[track_caller]
pub(super) fn simulation() -> TokioSim {
    let sim = SIMULATION.with_borrow(|weak| {
        let weak = weak.as_ref()?;
        Some(TokioSim {
            network: weak.network.clone(),
            timeline: weak.timeline.clone(),
            state: weak.state.upgrade()?,
            server_changed: Arc::clone(&weak.server_changed),
        })
    });
    sim.expect("this thread runs no `FaultTest` and no `TokioSim`")
}

pub(super) fn set_simulation(sim: &TokioSim) {
    SIMULATION.set(Some(WeakSim {
        network: sim.network.clone(),
        timeline: sim.timeline.clone(),
        state: Arc::downgrade(&sim.state),
        server_changed: Arc::clone(&sim.server_changed),
    }));
}

/// Attributes the lines that are logged to a replica, until this is dropped.
pub(super) struct AsReplica {
    previous: Option<String>,
}

impl AsReplica {
    pub(super) fn enter(name: &str) -> AsReplica {
        let previous = REPLICA.replace(Some(name.to_owned()));
        AsReplica { previous }
    }
}

impl Drop for AsReplica {
    fn drop(&mut self) {
        REPLICA.set(self.previous.take());
    }
}
