//! Tests which commands a caller's thread executes if the store has a blocking interface.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::task::{Context, Waker};
use std::thread;
use std::time::Duration;

use tenure_blocking::{Config, Error, LockOptions, open_with};
use tenure_client::engine::{
    Action, Bytes, Command, Engine, KeyInfo, Progress, Reply, StoreError, open_with as open_engine,
};
use tenure_support::Attempted;

/// Every wait ends after this time. Nothing takes this long unless it never happens.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns settings with which no reply is late and no renewal is due during a test.
pub(crate) fn config() -> Config {
    let options = LockOptions::new().lease(Duration::from_hours(1));
    Config::in_memory()
        .connect_timeout(TIMEOUT)
        .reply_timeout(3 * TIMEOUT)
        .defaults_for_locks(options)
}

/// A store that passes each batch of commands to a function.
struct Stub<F> {
    max_batch_size: usize,
    execute: F,
}

impl<F: FnMut(&[Command<'_>]) -> Vec<Reply> + Send + 'static> Engine for Stub<F> {
    fn open(&mut self, _: Duration) -> Result<(), StoreError> {
        Ok(())
    }

    fn max_batch_size(&self) -> usize {
        self.max_batch_size
    }

    fn execute(
        &mut self,
        commands: &[Command<'_>],
        _: Duration,
    ) -> Vec<Result<Progress, StoreError>> {
        (self.execute)(commands)
            .into_iter()
            .map(Progress::Done)
            .map(Ok)
            .collect()
    }

    fn inspect(&mut self, _: &[Bytes], _: Duration) -> Result<Vec<KeyInfo>, StoreError> {
        Ok(Vec::new())
    }

    fn list(&mut self, _: &[u8], _: Duration) -> Result<Vec<Bytes>, StoreError> {
        Ok(Vec::new())
    }

    fn force_release(
        &mut self,
        _: &[u8],
        _: &str,
        _: Option<&[u8]>,
        _: Duration,
    ) -> Result<Option<Bytes>, StoreError> {
        Ok(None)
    }
}

/// Returns a store that answers one command at a time.
pub(crate) fn store_with(run: impl Fn(&Command<'_>) -> Reply + Send + 'static) -> impl Engine {
    Stub {
        max_batch_size: 1,
        execute: move |commands: &[Command<'_>]| commands.iter().map(&run).collect(),
    }
}

/// Whether a store has released the lock `last`.
static LAST_IS_RELEASED: AtomicBool = AtomicBool::new(false);

/// A store that grants every request. The request for `slow` takes 300 ms. The request for `stuck`
/// waits until the test lets it continue.
struct SlowStore {
    slow_started: Sender<()>,
    let_continue: Receiver<()>,
}

impl SlowStore {
    fn run(&self, command: &Command<'_>) -> Reply {
        if let Action::Release { .. } = command.action {
            LAST_IS_RELEASED.fetch_or(command.key.ends_with(b"last"), Ordering::Relaxed);
            return Reply::Released {
                was_held: true,
                force_release_marker: None,
            };
        }
        if command.key.ends_with(b"slow") {
            let _ = self.slow_started.send(());
            thread::sleep(Duration::from_millis(300));
        }
        if command.key.ends_with(b"stuck") {
            let _ = self.let_continue.recv_timeout(2 * TIMEOUT);
        }
        Reply::Granted { fence: None }
    }
}

#[test]
fn slow_thread_leaves_jobs_of_other_threads_to_the_worker_thread() -> Result<(), Error> {
    let (slow_started, slow_has_started) = channel();
    let (let_continue, may_continue) = channel();
    let store = SlowStore {
        slow_started,
        let_continue: may_continue,
    };
    let locks = open_with(&config(), |runtime, config| {
        open_engine(runtime, config, store_with(move |it| store.run(it)))
    })?;
    let (done, is_done) = channel();
    let client = locks.clone();
    // This thread must not drop the lock. To release it, the thread would first execute the
    // commands that are already in the queue.
    let slow = thread::spawn(move || done.send(client.acquire("slow")));
    slow_has_started
        .recv_timeout(TIMEOUT)
        .expect("the store receives the request");
    let client = locks.clone();
    let stuck = thread::spawn(move || client.acquire("stuck").map(drop));
    let answer = is_done.recv_timeout(TIMEOUT);
    let_continue.send(()).unwrap();
    let lock = answer.expect("it does not wait for the other one")?;
    assert!(slow.join().unwrap().is_ok());
    stuck.join().unwrap()?;
    drop(lock);
    locks.close();
    Ok(())
}

#[test]
fn async_caller_is_not_blocked_by_the_store() -> Result<(), Error> {
    let (let_continue, may_continue) = channel();
    let store = SlowStore {
        slow_started: channel().0,
        let_continue: may_continue,
    };
    let locks = open_with(&config(), |runtime, config| {
        open_engine(runtime, config, store_with(move |it| store.run(it)))
    })?;
    locks.acquire("first")?.release()?;
    let acquiring = std::pin::pin!(locks.into_async().acquire("stuck"));
    let poll = acquiring.poll(&mut Context::from_waker(Waker::noop()));
    let_continue.send(()).unwrap();
    assert!(poll.is_pending());
    Ok(())
}

#[test]
fn dropping_the_last_handle_waits_for_the_worker_thread() -> Result<(), Error> {
    let (slow_started, slow_has_started) = channel();
    let store = SlowStore {
        slow_started,
        let_continue: channel().1,
    };
    let locks = open_with(&config(), |runtime, config| {
        open_engine(runtime, config, store_with(move |it| store.run(it)))
    })?;
    let lock = locks.acquire("last")?.into_async();
    let mut acquiring = Box::pin(locks.into_async().acquire("slow"));
    let _ = acquiring
        .as_mut()
        .poll(&mut Context::from_waker(Waker::noop()));
    slow_has_started.recv_timeout(TIMEOUT).unwrap();
    drop((acquiring, lock));
    assert!(LAST_IS_RELEASED.load(Ordering::Relaxed));
    Ok(())
}

#[test]
fn commands_of_a_lock_set_reach_the_store_in_batches() -> Result<(), Error> {
    let (sender, batch_sizes) = channel();
    let store = Stub {
        max_batch_size: 10,
        // It grants every request, and each call takes a round trip.
        execute: move |commands: &[Command<'_>]| {
            thread::sleep(Duration::from_millis(20));
            let _ = sender.send(commands.len());
            let reply = |command: &Command<'_>| match command.action {
                Action::Release { .. } => Reply::released(true),
                _ => Reply::Granted { fence: None },
            };
            commands.iter().map(reply).collect()
        },
    };
    let locks = open_with(&config(), |runtime, config| {
        open_engine(runtime, config, store)
    })?;
    // With batches of 10, a dropped set needs more jobs than one guard would execute.
    let request = locks.request_all((0..100).map(|number| number.to_string()));
    let expect_batches = || {
        let sizes = Vec::from_iter(batch_sizes.try_iter());
        assert!(sizes.iter().sum::<usize>() == 100, "{sizes:?}");
        assert!(sizes.len() < 50, "{sizes:?}");
    };
    for is_dropped in [false, true] {
        let set = request.clone().try_acquire().acquired().unwrap();
        expect_batches();
        match is_dropped {
            true => drop(set),
            false => set.release()?,
        }
        expect_batches();
    }
    Ok(())
}

/// If a slow store blocked the driver's thread, no holder would learn of a loss.
#[test]
fn rule_s1_thread_of_the_driver_never_calls_the_store() -> Result<(), Error> {
    let (sender, threads) = channel();
    let caller = thread::current().id();
    let store = store_with(move |command| {
        if matches!(command.action, Action::Swap { .. }) && thread::current().id() != caller {
            let _ = sender.send(thread::current().name().map(String::from));
        }
        Reply::Granted { fence: None }
    });
    let locks = open_with(&config(), |runtime, config| {
        open_engine(runtime, config, store)
    })?;
    let lock = locks
        .request("a")
        .renew_every(Duration::from_millis(10))
        .acquire()?;
    let renewer = threads.recv_timeout(TIMEOUT).unwrap();
    lock.abandon();
    assert_eq!(renewer.as_deref(), Some("tenure-store"));
    Ok(())
}
