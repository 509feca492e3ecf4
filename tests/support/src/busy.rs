//! Ordinary programs that keep their tokio runtime busy or blocked for two leases, while a rival
//! waits. `thread::sleep` stands for computing.

use std::future::pending;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use tenure_client::{Held, Locks, Request};
use tokio::runtime::{Builder, Runtime};
use tokio::task::{JoinSet, yield_now};

use crate::Stalls;

/// The lease of the programs.
pub const LEASE: Duration = Duration::from_secs(3);
/// The time that one step of the work takes.
pub const STEP: Duration = Duration::from_millis(5);
/// So many steps take two leases.
pub const STEPS: u32 = 1_200;

/// Counts the steps of some work that begin while a rival holds its lock.
pub struct Steps {
    rival: Locks,
    rival_holds: Arc<AtomicBool>,
    late_steps: AtomicU32,
    lock: OnceLock<Held>,
    has_ended_in_time: AtomicBool,
    stalls: Stalls,
    rival_runtime: tokio::runtime::Handle,
}

impl Steps {
    /// Runs `program`, and panics unless it has kept its lock. `open` opens a client of the store
    /// on the current tokio runtime.
    pub fn check(what: &str, open: impl Fn() -> Locks, program: impl FnOnce(Arc<Steps>)) {
        let rival_runtime = runtime(1);
        let steps = Arc::new(Steps {
            rival: rival_runtime.block_on(async { open() }),
            rival_holds: Arc::default(),
            late_steps: AtomicU32::new(0),
            lock: OnceLock::new(),
            has_ended_in_time: AtomicBool::new(false),
            stalls: Stalls::watch(),
            rival_runtime: rival_runtime.handle().clone(),
        });
        program(Arc::clone(&steps));

        let late_steps = steps.late_steps.load(SeqCst);
        let what = format!("{what}, with {late_steps} steps beside the rival");
        if !steps.has_ended_in_time.load(SeqCst) {
            let lock = steps.lock.get().expect("the work has begun");
            steps.stalls.assert_held(lock, &what);
        }
        assert!(late_steps == 0, "{what}");
    }

    /// Lets the rival wait for the lock.
    pub fn begin(&self, lock: &Held) {
        self.lock.get_or_init(|| lock.clone());
        let request = self.rival.acquire(lock.name());
        let rival_holds = Arc::clone(&self.rival_holds);
        self.rival_runtime.spawn(async move {
            let _lock = request.await.expect("the rival gets no error");
            rival_holds.store(true, SeqCst);
            pending::<()>().await;
        });
    }

    /// Blocks the thread for one step.
    pub fn take(&self, duration: Duration) {
        let is_late = self.rival_holds.load(SeqCst);
        self.late_steps.fetch_add(is_late.into(), SeqCst);
        thread::sleep(duration);
    }

    /// Call this after the last step, before the release.
    pub fn end(&self) {
        let is_held = self.lock.get().is_some_and(Held::is_held);
        self.has_ended_in_time.store(is_held, SeqCst);
    }
}

#[derive(Clone, Copy, Debug)]
enum Program {
    /// The work owns many short tasks.
    OwnsTasks,
    /// The work reads a channel that is never empty.
    ReadsBacklog,
    /// The work watches `lost()` outside the workers, whose queues other tasks fill.
    WatchesLoss,
    /// The work blocks every worker.
    Blocks,
}

/// Runs all programs at the same time, and panics if one begins a step beside its rival. `open`
/// opens a client of the store on the current tokio runtime.
pub fn assert_no_step_beside_a_rival(open: impl Fn() -> Locks + Sync) {
    use Program::{Blocks, OwnsTasks, ReadsBacklog, WatchesLoss};
    let cases = [
        (OwnsTasks, 0),
        (ReadsBacklog, 0),
        (ReadsBacklog, 1),
        (WatchesLoss, 2),
        (Blocks, 0),
        (Blocks, 2),
    ];
    let check = |program: Program, workers| {
        let name = format!("{program:?} on {workers} workers");
        Steps::check(&name, &open, |steps| {
            let runtime = runtime(workers);
            runtime.block_on(async {
                let request = open().lock(&name).lease(LEASE);
                program.run(request, workers.max(1), steps).await;
            });
        });
    };
    thread::scope(|scope| {
        for (program, workers) in cases {
            scope.spawn(move || check(program, workers));
        }
    });
}

/// Without workers, returns a current-thread runtime.
fn runtime(workers: u32) -> Runtime {
    let mut builder = Builder::new_current_thread();
    if workers > 0 {
        builder = Builder::new_multi_thread();
        builder.worker_threads(workers as usize);
    }
    builder.enable_all().build().expect("a runtime starts")
}

impl Program {
    /// Ignores a loss, which [`Steps::check`] reports.
    async fn run(self, request: Request, threads: u32, steps: Arc<Steps>) {
        if let Program::WatchesLoss = self {
            let lock = request.await.expect("the lock is free");
            tokio::select! {
                () = self.work(lock.held(), threads, steps) => {}
                _ = lock.lost() => {}
            }
        } else {
            let run = request.run(move |lock| self.work(lock, threads, steps));
            let _ = tokio::spawn(run).await;
        }
    }

    async fn work(self, lock: Held, threads: u32, steps: Arc<Steps>) {
        steps.begin(&lock);
        let task = |count| {
            let steps = Arc::clone(&steps);
            async move { (0..count).for_each(|_| steps.take(STEP)) }
        };
        match self {
            Program::OwnsTasks => {
                let tasks = JoinSet::from_iter((0..STEPS * threads).map(|_| task(1)));
                tasks.join_all().await;
            }
            Program::ReadsBacklog => {
                let (sender, mut items) = tokio::sync::mpsc::unbounded_channel();
                (0..100).for_each(|item| sender.send(item).expect("the channel is open"));
                drop(sender);
                while items.recv().await.is_some() {
                    steps.take(STEP * STEPS / 100);
                }
            }
            Program::WatchesLoss => {
                for _ in 0..STEPS * threads {
                    tokio::spawn(other_task());
                }
                for _ in 0..STEPS {
                    steps.take(STEP);
                    yield_now().await;
                }
            }
            Program::Blocks => {
                let tasks = JoinSet::from_iter((0..threads).map(|_| task(STEPS)));
                tasks.join_all().await;
            }
        }
        steps.end();
    }
}

async fn other_task() {
    loop {
        thread::sleep(STEP);
        yield_now().await;
    }
}
