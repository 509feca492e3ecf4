//! The server and the replicas as hosts of turmoil.

use std::cell::Cell;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::rc::Rc;
use std::time::{Duration, UNIX_EPOCH};

use tenure_client::Locks;
use tenure_client::runtime::Driver;
use tokio::time::timeout;
use turmoil::net::{TcpListener, TcpStream};

use super::replica::Gate;
use super::sentinels::Place;
use super::{EPOCH, Network, Replica, TokioSim};

const HOST: &str = "redis";
const PORT: u16 = 6379;
/// How often the server reads the clock, and checks whether a replica has panicked.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

impl TokioSim {
    /// Builds a network of turmoil, with the server on the host `redis`. Sets the seed and the
    /// epoch of `builder`. Its `simulation_duration` is the limit that ends a deadlock.
    ///
    /// If turmoil crashes and restarts the server, it keeps its data. If a task panics, the run fails
    /// up to 100 ms later.
    pub fn turmoil<'a>(seed: u64, builder: &mut turmoil::Builder) -> (TokioSim, turmoil::Sim<'a>) {
        let sim = TokioSim::new(seed, Network::Turmoil);
        let mut network = builder.rng_seed(seed).epoch(UNIX_EPOCH + EPOCH).build();
        let server = sim.clone();
        let has_run = Cell::new(false);
        network.host(HOST, move || server.clone().listen(has_run.replace(true)));
        (sim, network)
    }

    async fn listen(self, is_restart: bool) -> turmoil::Result {
        if is_restart {
            self.restart_server_with_data();
        }
        let any_address: IpAddr = match turmoil::lookup(HOST) {
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let listener = TcpListener::bind((any_address, PORT)).await?;
        loop {
            self.now();
            if let Some(failure) = self.first_failure() {
                return Err(failure.into());
            }
            if let Ok(accepted) = timeout(CHECK_INTERVAL, listener.accept()).await {
                // Unlike other tasks, local ones are dropped in a fixed order at a crash.
                tokio::task::spawn_local(self.clone().accept(Place::Primary(0), accepted?.0));
            }
        }
    }
}

impl Replica {
    /// Adds a host with the name of this replica, which [runs](Replica::run) `service` with a new
    /// [client](Replica::locks) after each start. A crash also stops the tasks that it has spawned.
    /// In these tasks, a pause stops only work under `run`, `once`, `lead` or [`Replica::run`].
    ///
    /// Turmoil stops a host whose service returns, so await [`Locks::close`] before that.
    pub fn host<F>(&self, network: &mut turmoil::Sim<'_>, service: impl Fn(Locks) -> F + 'static)
    where
        F: Future<Output = turmoil::Result> + 'static,
    {
        let replica = self.clone();
        let service = Rc::new(service);
        network.host(self.name.as_str(), move || {
            let process = replica.clone();
            let service = Rc::clone(&service);
            let run = replica.run(async move { service(process.locks()).await });
            async { run.await.unwrap_or(Ok(())) }
        });
    }
}

pub(super) async fn dial() -> io::Result<TcpStream> {
    TcpStream::connect((HOST, PORT)).await
}

/// Runs `driver`, and tells the replica if turmoil crashes its host.
pub(super) async fn detect_crash(gate: Gate, driver: Driver) {
    let mut guard = CrashGuard(Some(gate));
    driver.await;
    guard.0.take();
}

struct CrashGuard(Option<Gate>);

impl Drop for CrashGuard {
    fn drop(&mut self) {
        // At the end of a run, turmoil drops its hosts outside the simulation.
        if let Some(gate) = &self.0
            && turmoil::in_simulation()
            && !gate.has_crashed()
        {
            gate.replica.crash();
        }
    }
}
