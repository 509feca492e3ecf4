//! Runtimes with paused time that take turns on one thread.
//!
//! Tokio cannot suspend a task, so a process needs a runtime of its own to be paused as a whole.

use std::fmt::Display;
use std::future::{pending, poll_fn};
use std::ops::Range;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure_client::Locks;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::JoinHandle;
use tokio::time::{Instant, advance, sleep, sleep_until};

use super::current::AsReplica;
use super::replica::Gate;
use super::{Network, Replica};

/// The usual length of a turn. Tokio does not reveal its next timer, so the clocks cannot jump
/// together.
pub(super) const STEP: Duration = Duration::from_millis(10);

#[allow(unexpected_cfgs, unused_variables)]
pub(super) fn paused_runtime(seed: u64, on_wake_up: impl Fn() + Send + Sync + 'static) -> Runtime {
    let mut builder = Builder::new_current_thread();
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    builder.on_thread_unpark(on_wake_up);
    let runtime = builder.enable_time().start_paused(true).build();
    runtime.expect("a runtime without I/O needs no resources")
}

/// The runtime of a replica, from its start until its crash.
pub(super) struct Process {
    runtime: Runtime,
    gate: Gate,
    /// The time of the start, in the simulation and on the clock of `runtime`.
    started_at: (Duration, Instant),
    turn: Arc<Mutex<Turn>>,
}

/// Tells which wake-ups of a runtime are due to the timers of its tasks.
#[derive(Default)]
struct Turn {
    /// When the runtime was created. Its timer wheel counts from there.
    origin: Option<Instant>,
    /// What is left of the turn, in milliseconds since `origin`, without its end.
    rest: Range<u128>,
}

impl Turn {
    fn begin(&mut self, end: Instant) {
        self.rest = self.millis(Instant::now()) + 1..self.millis(end);
    }

    /// Call this when the runtime wakes. Its timers have fired then, but no task has run yet.
    fn has_timer_fired(&mut self) -> bool {
        // Tokio also wakes without moving its clock, and to turn its wheel every 64 ms.
        let now = self.millis(Instant::now());
        if !self.rest.contains(&now) || now.is_multiple_of(64) {
            return false;
        }
        self.rest.start = now + 1;
        true
    }

    fn millis(&self, time: Instant) -> u128 {
        self.origin.map_or(0, |origin| (time - origin).as_millis())
    }
}

impl Replica {
    /// Starts `service` with a new [client](Replica::locks), on a runtime of its own. A pause stops
    /// all tasks that it spawns, and a crash cancels them. They keep running if `service` returns.
    ///
    /// Until the crash, the simulation advances in steps of 10 ms. The runtime has its own clock,
    /// so do not pass clients, guards, timers or instants into it or out of it.
    ///
    /// An error of `service` fails the simulation, unless the test
    /// [expects errors](super::TokioSim::expect_errors).
    ///
    /// # Panics
    /// Panics outside [`TokioSim::paused`](super::TokioSim::paused). Under turmoil, use `host`.
    pub fn start<T: Send + 'static, E: Display + Send + 'static, F>(
        &self,
        service: impl FnOnce(Locks) -> F + Send + 'static,
    ) -> JoinHandle<Result<T, E>>
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
    {
        let replica = self.clone();
        let run = self.run(async move {
            let output = service(replica.locks()).await;
            output.inspect_err(|error| replica.record_error(&error.to_string()))
        });
        self.new_process().spawn(async {
            match run.await {
                Some(output) => output,
                None => pending().await,
            }
        })
    }

    /// Creates a runtime that takes turns with the others until this replica crashes.
    pub(super) fn new_process(&self) -> Handle {
        let starts = match &self.sim.network {
            Network::InMemory { starts, .. } => starts,
            #[cfg(feature = "turmoil")]
            Network::Turmoil => panic!("under turmoil, use `Replica::host`"),
        };

        let turn = Arc::new(Mutex::new(Turn::default()));
        let on_wake_up = {
            let replica = self.clone();
            let turn = Arc::clone(&turn);
            move || {
                if turn.lock().unwrap().has_timer_fired() {
                    replica.count_timer();
                }
            }
        };
        let runtime = paused_runtime(self.sim.state().client_rng.next_u64(), on_wake_up);
        let handle = runtime.handle().clone();
        let origin = now_on(&handle);
        turn.lock().unwrap().origin = Some(origin);

        let process = Process {
            started_at: (self.sim.now(), origin),
            turn,
            gate: self.gate(),
            runtime,
        };
        starts.send(process).expect("the simulation has ended");
        handle
    }
}

impl Process {
    /// Runs the tasks until their clock has reached that of the simulation.
    fn catch_up(&self, step: Duration) {
        let replica = &self.gate.replica;
        replica.sim.collect_panics("a task");
        let _as_replica = AsReplica::enter(&replica.name);
        let (sim_start, own_start) = self.started_at;
        self.runtime.block_on(async {
            let end = own_start + replica.sim.now().saturating_sub(sim_start);
            // After a pause, the clock jumps before any task runs.
            let missed = end.duration_since(Instant::now() + step);
            if !missed.is_zero() {
                // Tokio polls the woken tasks before it fires the timers. Locked work has only one
                // poll before its lock is checked, and has to see its timers in that poll.
                replica.hold_locked_work(true);
                advance(missed).await;
                replica.hold_locked_work(false);
            }

            // An armed pause ends the turn before the tasks see their timers.
            self.turn.lock().unwrap().begin(end);
            tokio::select! {
                biased;
                () = poll_fn(|cx| self.gate.poll_armed_pause(cx)) => {}
                () = sleep_until(end) => {}
            }
        });
        replica.sim.collect_panics(&replica.name);
    }
}

/// Runs `test` on `main`, in turns with the processes that arrive through `starts`.
pub(super) fn take_turns<F: Future>(
    main: &Runtime,
    step: Duration,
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
                () = sleep(step), if !processes.is_empty() => {}
            }
            None
        });
        if let Some(output) = output {
            return output;
        }
        processes.retain(|process| {
            if process.gate.is_running() {
                process.catch_up(step);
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
