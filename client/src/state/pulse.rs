//! Lets the watchdog see whether a driver runs on time, and do its work if it does not.
//!
//! The driver itself stays in its task. The watchdog needs only the shared state, so it can stand
//! in even while that task is blocked in an observer or in a provider of credentials.

use std::sync::{Arc, Weak};
use std::task::{Context, Waker};
use std::time::Duration;

use super::Shared;
use super::backend::Backend;
use super::watchdog::reporter::Audience;
use super::watchdog::vigil::{Beat, Demand};
use crate::os::runtime::Runtime;

/// The watchdog's access to a client. It does not keep the client alive.
#[derive(Clone)]
pub(super) struct Pulse {
    main: Weak<dyn Connection>,
    for_replicas: Option<Weak<dyn Connection>>,
    /// See [`Runtime::allows_stand_in`].
    pub(super) allows_stand_in: bool,
}

impl Pulse {
    pub(super) fn new<M: Backend, R: Runtime>(
        main: &Arc<Shared<M, R>>,
        for_replicas: Option<&Arc<Shared<M, R>>>,
    ) -> Pulse {
        let downgrade = |shared: &Arc<Shared<M, R>>| Arc::downgrade(shared) as Weak<dyn Connection>;
        Pulse {
            main: downgrade(main),
            for_replicas: for_replicas.map(downgrade),
            allows_stand_in: main.runtime.allows_stand_in(),
        }
    }

    /// Returns how the driver is doing on its worst connection.
    ///
    /// Returns `None` if there is no lock and no request. The next request then wakes `on_work`, and
    /// the end of the driver drops it.
    pub(super) fn beat(&self, on_work: &Waker) -> Option<Beat> {
        self.connections().filter_map(|it| it.beat(on_work)).min()
    }

    /// Does once what the driver would do now, and returns when to do that again. Until the driver
    /// runs, whatever would wake it wakes `waker` instead.
    pub(super) fn stand_in(&self, waker: &Waker) -> Duration {
        let cx = &mut Context::from_waker(waker);
        let pauses = self.connections().filter_map(|it| it.stand_in(cx));
        pauses.map(Demand::pause).min().unwrap_or(Duration::ZERO)
    }

    /// Returns who is told of a stall.
    pub(super) fn audience(&self) -> Option<Audience> {
        Some(self.main.upgrade()?.audience())
    }

    /// Returns the shortest lease of the locks that are held.
    pub(super) fn shortest_lease(&self) -> Option<Duration> {
        self.connections()
            .filter_map(|it| it.shortest_lease())
            .min()
    }

    fn connections(&self) -> impl Iterator<Item = Arc<dyn Connection>> {
        let connections = self.for_replicas.iter().chain([&self.main]);
        connections.filter_map(Weak::upgrade)
    }
}

pub(super) trait Connection: Send + Sync {
    fn beat(&self, on_work: &Waker) -> Option<Beat>;
    /// Returns `None` if the connection has nothing to do.
    fn stand_in(&self, cx: &mut Context<'_>) -> Option<Demand>;
    fn audience(&self) -> Audience;
    fn shortest_lease(&self) -> Option<Duration>;
}
