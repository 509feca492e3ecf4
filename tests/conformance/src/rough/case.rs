//! One client holds a lock under one combination of conditions. The case checks that:
//!
//! - no lock has two holders
//! - the lock is kept, unless it belongs to a connection that has ended
//! - requests succeed soon after the fault
//! - a blocked name fails no attempt for another name
//! - work of `once` that ends during the fault has one effect
//! - a waiter, and a call of `once` that waits, outlast errors
//! - every name is free in the end, long before a forgotten lease would expire

use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use tenure_client::{Error, Held, LockOptions, Locks};
use tenure_support::refuser::Answer;
use tenure_support::witness::{Hold, Witness};

use super::{Conditions, Fault, Load, keeps_lock};
use crate::backend::{Impostor, NetworkFault};
use crate::runtimes::off_thread;
use crate::test_context::LONG;
use crate::{Need, Outcome, TestClient, TestContext};

const SECOND: Duration = Duration::from_secs(1);
/// Just before the first renewal is due.
const FAULT_START: Duration = Duration::from_secs(5);
/// The time from the end of the fault until requests must succeed.
const RECOVERY: Duration = Duration::from_secs(5);
/// How long they are then observed. This ends after a lock without renewals would be lost.
const OBSERVATION: Duration = Duration::from_secs(5);
/// The number of names that a busy client uses in turn.
const FREE_NAMES: u32 = 40;

/// What a case has found.
pub(super) enum Flaw {
    /// A rule is broken.
    Broken(String),
    /// A busy machine can cause this too.
    Late(String),
}

struct Case<'a> {
    context: &'a TestContext,
    conditions: Conditions,
    witness: &'a Witness,
    /// One for each `Answer`.
    impostors: &'a [Impostor],
    flaws: &'a Mutex<Vec<Flaw>>,
    /// The client under the conditions, and one without faults.
    client: &'a TestClient,
    other: &'a TestClient,
    start: Duration,
}

pub(super) async fn run(
    context: TestContext,
    conditions: Conditions,
    witness: &Witness,
    impostors: &[Impostor],
) -> Vec<Flaw> {
    let (context, flaws) = (&context, Mutex::default());
    let run = async {
        let (client, other) = (
            &context.client("client").await?,
            &context.client("other").await?,
        );
        let start = context.now();
        let case = Case {
            context,
            conditions,
            witness,
            impostors,
            flaws: &flaws,
            client,
            other,
            start,
        };
        case.run().await
    };
    let flaw = run.await.err().map(|failure| match failure.downcast_ref() {
        Some(Error::Unavailable(_) | Error::Taken { .. }) => Flaw::Late(failure.to_string()),
        _ => Flaw::Broken(failure.to_string()),
    });
    flaws
        .into_inner()
        .unwrap()
        .into_iter()
        .chain(flaw)
        .collect()
}

impl Case<'_> {
    async fn run(&self) -> Outcome {
        self.set_round_trip(self.conditions.round_trip)?;
        let name = self.context.name("held");
        let lock = self.client.acquire_free(&name, self.options(LONG)).await?;
        let held = lock.held();
        let hold = self.hold(self.client, &held, self.end());
        let (fault, load, once, waits, ()) = tokio::join!(
            self.fault(),
            self.load(),
            self.once(),
            self.outlast_errors(),
            hold
        );
        if held.is_held() != self.keeps_lock() {
            self.report(Flaw::Broken(format!("the lock: {:?}", held.check())));
        }
        fault.and(load).and(once).and(waits)?;
        drop(lock.release().await);
        let free = (0..FREE_NAMES).filter(|_| self.conditions.load == Load::Busy);
        let others = [
            "held", "turns", "blocked", "single", "once", "awaited", "result",
        ]
        .map(str::to_owned);
        for name in free.map(|it| it.to_string()).chain(others) {
            let name = self.context.name(&name);
            match self.other.acquire(&name, self.options(5 * SECOND)).await {
                Err(Error::Taken { .. }) => return Err(format!("{name} stays taken").into()),
                lock => drop(lock?.release().await?),
            }
        }
        Ok(())
    }

    async fn fault(&self) -> Outcome {
        let inject = |fault| self.client.inject_fault(fault);
        let until_end = || self.context.sleep(self.fault_end() - FAULT_START);
        self.context
            .sleep(FAULT_START.saturating_sub(self.now()))
            .await;
        match self.conditions.fault {
            Fault::Outage => {
                inject(NetworkFault::Refused(true))?;
                inject(NetworkFault::Cut)?;
                until_end().await;
                inject(NetworkFault::Refused(false))
            }
            // A session lock needs this very connection again.
            Fault::SilentConnection if self.context.can(Need::Session) => {
                inject(NetworkFault::Silent(true))?;
                until_end().await;
                inject(NetworkFault::Silent(false))
            }
            Fault::SilentConnection => inject(NetworkFault::Abandoned),
            Fault::SlowReplies => {
                self.set_round_trip(3 * SECOND)?;
                until_end().await;
                self.set_round_trip(self.conditions.round_trip)
            }
            Fault::SlowLogin => {
                inject(NetworkFault::SlowLogin(3 * SECOND / 2))?;
                inject(NetworkFault::Cut)
            }
            Fault::Pause => {
                let Some(process) = self.client.link.simulated_process() else {
                    return off_thread(pause_this_process).await;
                };
                process.pause();
                until_end().await;
                process.resume();
                Ok(())
            }
            Fault::BlockedName => self.block_name().await,
            Fault::Errors(answer) => {
                let address = self.impostors[answer as usize].address;
                inject(NetworkFault::Diverted(Some((address, answer))))?;
                until_end().await;
                inject(NetworkFault::Diverted(None))
            }
        }
    }

    /// The client waits for a lock and for a result, which the other one has until the errors end.
    async fn outlast_errors(&self) -> Outcome {
        if !matches!(self.conditions.fault, Fault::Errors(_)) {
            return Ok(());
        }
        let name = self.context.name("awaited");
        let lock = self.other.acquire_free(&name, self.options(LONG)).await?;
        let hold = async {
            self.hold(self.other, &lock.held(), self.fault_end()).await;
            lock.release().await.map_err(Error::from)
        };
        let wait = async {
            let lock = self.client.acquire(&name, self.options(self.end())).await?;
            self.hold(self.client, &lock.held(), self.now()).await;
            if self.now() > self.recovered_at() {
                self.report(Flaw::Late(format!(
                    "the waiter got its lock at {:?}",
                    self.now()
                )));
            }
            lock.release().await.map_err(Error::from)
        };
        let call = |locks: Locks, at, value: u32| async move {
            if !self.context.can(Need::Once) {
                return Ok(1);
            }
            self.sleep_until(at).await;
            let request = locks.lock(self.context.name("result")).wait(self.end());
            let work = |_| async move {
                self.sleep_until(self.fault_end()).await;
                Ok::<_, Error>(value)
            };
            Ok::<_, Error>(request.once(600 * SECOND, work).await?.value)
        };
        let (held, waited, first, second) = tokio::join!(
            hold,
            wait,
            call(self.other.locks(), Duration::ZERO, 1),
            call(self.client.locks(), 3 * SECOND, 2)
        );
        held.and(waited)?;
        match first? == second? {
            true => Ok(()),
            false => Err("the work of `once` ran twice".into()),
        }
    }

    /// Another program has the name and keeps its row locked, while the client waits for it.
    async fn block_name(&self) -> Outcome {
        let name = self.context.name("blocked");
        let lock = self
            .other
            .acquire_free(&name, LockOptions::new().no_renew())
            .await?;
        let row = self.context.backend.lock_row(&format!("lock:{name}"));
        let options = self.options(self.fault_end() - FAULT_START);
        // A fair request has to write the row.
        let options = if self.context.can(Need::Queues) {
            options.fair()
        } else {
            options
        };
        let attempts = async {
            while self.now() < self.fault_end() {
                self.single_attempt().await?;
                self.context.sleep(SECOND / 2).await;
            }
            Ok(())
        };
        let (waited, attempts) = tokio::join!(self.client.acquire(&name, options), attempts);
        drop(row);
        lock.release().await?;
        waited.map_or(attempts, |_| Err("a held lock was granted".into()))
    }

    async fn single_attempt(&self) -> Outcome {
        let name = self.context.name("single");
        let lock = self.client.acquire_free(&name, LockOptions::new()).await?;
        if !lock.release().await?.confirmed {
            self.report(Flaw::Late("a release was not confirmed".into()));
        }
        Ok(())
    }

    async fn load(&self) -> Outcome {
        match self.conditions.load {
            Load::Idle => {}
            Load::Busy => self.be_busy().await,
            Load::Rivals => {
                let rival = async {
                    let (name, options) = (
                        self.context.name("held"),
                        self.options(self.end() - 2 * SECOND),
                    );
                    if let Ok(lock) = self.other.acquire(&name, options).await {
                        self.hold(self.other, &lock.held(), self.now()).await;
                    }
                };
                tokio::join!(
                    self.take_turns(self.client),
                    self.take_turns(self.other),
                    rival
                );
            }
        }
        self.sleep_until(self.recovered_at()).await;
        self.single_attempt().await
    }

    async fn once(&self) -> Outcome {
        let is_calm = self.conditions.load == Load::Idle
            && !matches!(self.conditions.fault, Fault::Errors(_));
        if is_calm || !self.context.can(Need::Once) {
            return Ok(());
        }
        let effects = &AtomicU32::new(0);
        let call = |locks: Locks, at| async move {
            self.sleep_until(at).await;
            let request = locks.lock(self.context.name("once")).wait(self.end());
            let work = |_| async move {
                effects.fetch_add(1, Ordering::Relaxed);
                self.sleep_until(FAULT_START + SECOND / 10).await;
                Ok::<_, Error>(())
            };
            request.once(600 * SECOND, work).await
        };
        let (first, retry) = tokio::join!(
            call(self.client.locks(), SECOND),
            call(self.other.locks(), FAULT_START)
        );
        if effects.load(Ordering::Relaxed) > 1 {
            self.report(Flaw::Broken("the work of `once` ran twice".into()));
        }
        Ok(first.and(retry).map(drop)?)
    }

    async fn be_busy(&self) {
        let request = |number: u32| async move {
            self.sleep_until(SECOND / 20 * number).await;
            let name = self.context.name(&(number % FREE_NAMES).to_string());
            let lock = self.client.acquire(&name, self.options(SECOND)).await?;
            lock.release().await.map_err(Error::from)
        };
        let results = join_all((0..self.end().as_secs() as u32 * 20).map(request)).await;
        let observed = &results[self.recovered_at().as_secs() as usize * 20..];
        let errors = Vec::from_iter(observed.iter().filter_map(|it| it.as_ref().err()));
        // A real machine can stall for the second that a request waits.
        let allowed = if self.context.combination.is_simulated() {
            0
        } else {
            observed.len() / 5
        };
        if errors.len() > allowed {
            let (failed, all) = (errors.len(), observed.len());
            self.report(Flaw::Late(format!(
                "{failed} of {all} requests fail: {}",
                errors[0]
            )));
        }
    }

    async fn take_turns(&self, client: &TestClient) {
        let (name, mut last_turn) = (self.context.name("turns"), Duration::ZERO);
        while self.now() < self.end() {
            if let Ok(lock) = client.acquire(&name, self.options(3 * SECOND)).await {
                last_turn = self.now();
                self.hold(client, &lock.held(), last_turn + SECOND / 10)
                    .await;
                drop(lock.release().await);
            }
            self.sleep_until(self.now() + SECOND / 2).await;
        }
        if last_turn < self.recovered_at() {
            self.report(Flaw::Late(format!(
                "a rival had its last turn at {last_turn:?}"
            )));
        }
    }

    /// Records a hold with the witness.
    async fn hold(&self, client: &TestClient, held: &Held, until: Duration) {
        let (from, fence) = (self.context.now(), held.fence());
        let hold = Hold {
            from,
            fence,
            ..Hold::new(&String::from_utf8_lossy(held.name()))
        };
        loop {
            let now = self.context.now();
            // The server frees a session lock before its holder can learn of the cut.
            let is_cut = !self.keeps_lock()
                && std::ptr::eq(client, self.client)
                && self.now() >= FAULT_START
                && from < self.start + self.fault_end();
            if held.is_held() && !is_cut {
                self.witness.record(&hold, now);
            }
            if self.now() >= until {
                return;
            }
            self.context.sleep(SECOND / 10).await;
        }
    }

    /// Sleeps until this time, or until the end of a simulated pause.
    async fn sleep_until(&self, mut time: Duration) {
        let is_paused =
            self.conditions.fault == Fault::Pause && self.context.combination.is_simulated();
        if is_paused && time >= FAULT_START {
            time = time.max(self.fault_end());
        }
        self.context.sleep(time.saturating_sub(self.now())).await;
    }

    fn set_round_trip(&self, time: Duration) -> Outcome {
        match self.context.can(Need::Link) {
            true => self.client.inject_fault(NetworkFault::Slow(time / 2)),
            false => Ok(()),
        }
    }

    fn options(&self, wait: Duration) -> LockOptions {
        match self.conditions.load == Load::Rivals && self.context.can(Need::Fences) {
            true => LockOptions::new().wait(wait).fenced(),
            false => LockOptions::new().wait(wait),
        }
    }

    fn keeps_lock(&self) -> bool {
        keeps_lock(self.context.combination, self.conditions.fault)
    }

    fn report(&self, flaw: Flaw) {
        self.flaws.lock().unwrap().push(flaw);
    }

    fn now(&self) -> Duration {
        self.context.now() - self.start
    }

    /// In virtual time, the fault lasts as long as rule S7 allows. A real machine needs a margin.
    fn fault_end(&self) -> Duration {
        let seconds = match self.conditions.fault {
            Fault::Errors(Answer::NoAccess) => 8,
            Fault::Errors(Answer::Unknown) => 3,
            _ if self.context.combination.is_simulated() => 10,
            _ => 6,
        };
        FAULT_START + seconds * SECOND
    }

    fn recovered_at(&self) -> Duration {
        self.fault_end() + RECOVERY
    }

    fn end(&self) -> Duration {
        self.recovered_at() + OBSERVATION
    }
}

/// Stops this process several times, so that some pause hits a call. The other cases feel it too.
fn pause_this_process() -> Outcome {
    let script = "for time in .02 .02 .02 .02 .02 1; do kill -STOP $PPID; sleep $time; kill -CONT $PPID; sleep .1; done";
    match Command::new("sh").args(["-c", script]).status()?.success() {
        true => Ok(()),
        false => Err("the process was not paused".into()),
    }
}
