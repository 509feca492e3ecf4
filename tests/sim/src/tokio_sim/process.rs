//! Runtimes with paused time that take turns on one thread.
//!
//! Tokio cannot suspend a task, so a process needs a runtime of its own to be paused as a whole.

use std::future::pending;
use std::pin::Pin;
use std::time::Duration;

use tenure_client::Locks;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::JoinHandle;
use tokio::time::{Instant, advance, sleep, sleep_until};

use super::replica::Gate;
use super::{Network, Replica};

/// The length of a turn. Tokio does not reveal its next timer, so the clocks cannot jump together.
const STEP: Duration = Duration::from_millis(10);

#[allow(unexpected_cfgs, unused_variables)]
pub(super) fn paused_runtime(seed: u64) -> Runtime {
    let mut builder = Builder::new_current_thread();
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    let runtime = builder.enable_time().start_paused(true).build();
    runtime.expect("a runtime without I/O needs no resources")
}

/// The runtime of a replica, from its start until its crash.
pub(super) struct Process {
    runtime: Runtime,
    gate: Gate,
    /// The time of the start, in the simulation and on the clock of `runtime`.
    started_at: (Duration, Instant),
}

impl Replica {
    /// Starts `service` with a new [client](Replica::locks), on a runtime of its own. A pause stops
    /// all tasks that it spawns, and a crash cancels them. They keep running if `service` returns.
    ///
    /// Until the crash, the simulation advances in steps of 10 ms. The runtime has its own clock,
    /// so do not pass clients, guards, timers or instants into it or out of it.
    ///
    /// # Panics
    /// Panics outside [`TokioSim::paused`](super::TokioSim::paused). Under turmoil, use `host`.
    pub fn start<F>(
        &self,
        service: impl FnOnce(Locks) -> F + Send + 'static,
    ) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let starts = match &self.sim.network {
            Network::InMemory { starts, .. } => starts,
            #[cfg(feature = "turmoil")]
            Network::Turmoil => panic!("under turmoil, use `Replica::host`"),
        };
        let (replica, runtime) = (self.clone(), paused_runtime(self.sim.below(u64::MAX)));
        let run = self.run(async move { service(replica.locks()).await });
        let task = runtime.spawn(async {
            match run.await {
                Some(output) => output,
                None => pending().await,
            }
        });
        let process = Process {
            started_at: (self.sim.now(), now_on(runtime.handle())),
            gate: self.gate(),
            runtime,
        };
        starts.send(process).expect("the simulation has ended");
        task
    }
}

impl Process {
    /// Runs the tasks until their clock has reached that of the simulation.
    fn catch_up(&self) {
        let (sim_start, own_start) = self.started_at;
        self.runtime.block_on(async {
            let end = own_start + self.gate.replica.sim.now().saturating_sub(sim_start);
            // After a pause, the clock jumps before any task runs.
            let missed = end.duration_since(Instant::now() + STEP);
            if !missed.is_zero() {
                advance(missed).await;
            }
            sleep_until(end).await;
        });
    }
}

/// Runs `test` on `main`, in turns with the processes that arrive through `starts`.
pub(super) fn take_turns<F: Future>(
    main: &Runtime,
    mut starts: UnboundedReceiver<Process>,
    mut test: Pin<&mut F>,
) -> F::Output {
    let mut processes = Vec::new();
    loop {
        let output = main.block_on(async {
            tokio::select! {
                biased;
                output = &mut test => return Some(output),
                Some(process) = starts.recv() => processes.push(process),
                () = sleep(STEP), if !processes.is_empty() => {}
            }
            None
        });
        if let Some(output) = output {
            return output;
        }
        processes.retain(|process| {
            if process.gate.is_running() {
                process.catch_up();
            }
            !process.gate.has_crashed()
        });
    }
}

/// Reads the clock of `runtime`, whichever runtime is the current one.
pub(super) fn now_on(runtime: &Handle) -> Instant {
    let _context = runtime.enter();
    Instant::now()
}
