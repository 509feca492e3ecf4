//! Tests of the `Engine` trait: which thread executes the commands of a store, in which order, and
//! what each store error means.

use std::assert_matches;
use std::collections::HashMap;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};

use tenure_client::engine::{
    Action, Bytes, ChangeNotifier, Command, ConnectionKind, Description, Engine, KeyHolder,
    KeyInfo, KeyState, PollingSettings, Progress, Reply, StoreError, open_with,
};
use tenure_client::{Capabilities, Config, Error, LockOptions, Locks, StoreFault};
use tenure_tokio::TokioRuntime;

/// A duration that is longer than any test takes.
const HOUR: Duration = Duration::from_hours(1);
/// How long a test waits, in real time, for something that must happen.
const MAX_WAIT: Duration = Duration::from_mins(1);

/// Returns settings with which no reply is late and no renewal is due during a test.
fn config() -> Config {
    Config::in_memory()
        .connect_timeout(MAX_WAIT)
        .reply_timeout(MAX_WAIT)
        .defaults_for_locks(LockOptions::new().lease(HOUR))
}

/// A store in memory. The test controls when and how it replies.
#[derive(Clone, Default)]
struct TestStore(Arc<(Mutex<StoreState>, Condvar)>);

#[derive(Default)]
struct StoreState {
    token_by_key: HashMap<Bytes, Bytes>,
    /// One entry for each command and each call of `changes`.
    log: Vec<String>,
    is_blocked: bool,
    /// Whether `open` blocks the store, and waits until the test unblocks it.
    blocks_open: bool,
    /// How many times the client has opened the store.
    open_count: u32,
    /// The time limit of the last call of `open`.
    open_limit: Duration,
    /// The time limit of each call of `execute`.
    execute_limits: Vec<Duration>,
    /// The number of commands in the largest batch.
    largest_batch: usize,
    next_error: Option<StoreError>,
    /// Whether the next command panics.
    panics_next: bool,
    /// Whether the next reading of the clock panics.
    clock_panics_next: bool,
    change_notifier: Option<ChangeNotifier>,
    /// The keys that other clients have changed.
    changed: Vec<Bytes>,
    /// Default: those of leases.
    capabilities: Option<Capabilities>,
    has_session_locks: bool,
}

impl TestStore {
    fn state(&self) -> MutexGuard<'_, StoreState> {
        // A failed assertion must not make the store panic too.
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks the execution of all commands, or allows it again.
    fn set_blocked(&self, is_blocked: bool) {
        self.state().is_blocked = is_blocked;
        self.0.1.notify_all();
    }

    /// Makes the next command fail. If `maybe_executed` is true, the store executes the command,
    /// but still reports a failure.
    fn fail_next(&self, fault: StoreFault, maybe_executed: bool) {
        let error = StoreError::new(fault, "on purpose");
        self.state().next_error = Some(error.with_maybe_executed(maybe_executed));
    }

    fn take_log(&self) -> Vec<String> {
        std::mem::take(&mut self.state().log)
    }

    /// Runs the other tasks until `condition` holds. Never lets the runtime idle, because a paused
    /// clock would then jump ahead.
    async fn wait_until(&self, condition: impl Fn(&StoreState) -> bool) {
        let start = Instant::now();
        while !condition(&self.state()) {
            assert!(
                start.elapsed() < MAX_WAIT,
                "the condition was not met in time"
            );
            tokio::task::yield_now().await;
        }
    }

    async fn connect(&self) -> Result<Locks, Error> {
        self.connect_with(config().polling_only()).await
    }

    async fn connect_with(&self, config: Config) -> Result<Locks, Error> {
        let (locks, driver) = open_with(TokioRuntime::new(), &config, self.clone())?;
        tokio::spawn(driver);
        locks.ready().await?;
        Ok(locks)
    }
}

impl StoreState {
    fn refuse(&self, key: &[u8]) -> Reply {
        let current_token = self.token_by_key.get(key).cloned();
        let holder = current_token.map(KeyHolder::Token);
        Reply::Refused(KeyState {
            remaining: Some(HOUR),
            ..KeyState::new(holder.unwrap_or(KeyHolder::Nobody))
        })
    }

    fn execute(&mut self, command: &Command<'_>) -> Reply {
        let Command { key, tokens, .. } = *command;
        let current_token = self.token_by_key.get(key);
        let holds = |attempt| {
            current_token.is_some_and(|token| **token == *tokens.token(attempt).as_bytes())
        };
        let (name, new_attempt) = match command.action {
            Action::Acquire { attempt, .. } => {
                ("acquire", current_token.is_none().then_some(attempt))
            }
            Action::Swap {
                old_attempt: old,
                new_attempt: new,
            } if old == new => ("renew", holds(old).then_some(new)),
            Action::Swap {
                old_attempt: old,
                new_attempt: new,
            } => ("replace", holds(old).then_some(new)),
            Action::Release { attempts, .. } => {
                let was_held = attempts.iter().any(|attempt| holds(*attempt));
                if was_held {
                    self.token_by_key.remove(key);
                }
                self.log.push(format!("clear {}", key.escape_ascii()));
                let force_release_marker = None;
                return Reply::Released {
                    was_held,
                    force_release_marker,
                };
            }
            Action::Read { .. } => panic!("unexpected command"),
        };
        self.log.push(format!("{name} {}", key.escape_ascii()));
        let Some(attempt) = new_attempt else {
            return self.refuse(key);
        };
        let token = tokens.token(attempt).as_bytes().into();
        self.token_by_key.insert(key.into(), token);
        Reply::Granted { fence: None }
    }
}

impl TestStore {
    /// Waits while the store is blocked. Then executes the command, or fails as the test has
    /// requested.
    fn execute_or_fail(&self, command: &Command<'_>) -> Result<Reply, StoreError> {
        let mut state = self.state();
        while state.is_blocked {
            state = self.0.1.wait(state).unwrap();
        }
        if std::mem::take(&mut state.panics_next) {
            drop(state);
            panic!("on purpose");
        }
        match state.next_error.take() {
            Some(error) => {
                if error.maybe_executed {
                    state.execute(command);
                }
                Err(error)
            }
            None => Ok(state.execute(command)),
        }
    }
}

impl Engine for TestStore {
    fn open(&mut self, limit: Duration) -> Result<(), StoreError> {
        let mut state = self.state();
        state.open_limit = limit;
        state.open_count += 1;
        state.is_blocked |= state.blocks_open;
        while state.blocks_open && state.is_blocked {
            state = self.0.1.wait(state).unwrap();
        }
        Ok(())
    }

    fn max_batch_size(&self) -> usize {
        3
    }

    fn execute(
        &mut self,
        commands: &[Command<'_>],
        limit: Duration,
    ) -> Vec<Result<Progress, StoreError>> {
        let mut state = self.state();
        state.execute_limits.push(limit);
        state.largest_batch = state.largest_batch.max(commands.len());
        drop(state);
        commands
            .iter()
            .map(|command| self.execute_or_fail(command).map(Progress::Done))
            .collect()
    }

    fn inspect(&mut self, _: &[Bytes], _: Duration) -> Result<Vec<KeyInfo>, StoreError> {
        panic!("unexpected query")
    }

    fn list(&mut self, _: &[u8], _: Duration) -> Result<Vec<Bytes>, StoreError> {
        panic!("unexpected query")
    }

    fn force_release(
        &mut self,
        _: &[u8],
        _: &str,
        _: Option<&[u8]>,
        _: Duration,
    ) -> Result<Option<Bytes>, StoreError> {
        panic!("unexpected query")
    }

    fn changes(&mut self, _: Duration) -> Result<Option<Vec<Bytes>>, StoreError> {
        let mut state = self.state();
        state.log.push("changes".to_owned());
        Ok(Some(std::mem::take(&mut state.changed)))
    }

    fn polling_settings(&self) -> PollingSettings {
        PollingSettings {
            interval_while_waiting: HOUR,
            reports_all_changed_keys: true,
            ..PollingSettings::default()
        }
    }

    fn description(&self) -> Description {
        Description::new(if self.state().has_session_locks {
            ConnectionKind::Session
        } else {
            ConnectionKind::Server
        })
    }

    fn capabilities(&self) -> Capabilities {
        self.state().capabilities.unwrap_or(Capabilities::LEASES)
    }

    fn set_change_notifier(&mut self, change_notifier: ChangeNotifier) {
        self.state().change_notifier = Some(change_notifier);
    }

    fn unix_time_us(&self) -> u64 {
        let panics = std::mem::take(&mut self.state().clock_panics_next);
        assert!(!panics, "on purpose");
        0
    }
}

#[tokio::test]
async fn only_the_options_that_a_store_lacks_are_refused() -> Result<(), Error> {
    let plain = LockOptions::new;
    let requests = [
        ("fenced", plain().fenced()),
        ("fair", plain().fair()),
        ("shared", plain().shared()),
        ("min_hold", plain().min_hold(HOUR)),
    ];
    for (lacking, _) in &requests {
        let mut capabilities = Capabilities::LEASES;
        capabilities.fences = *lacking != "fenced";
        capabilities.queues = *lacking != "fair";
        capabilities.shared_locks = *lacking != "shared";
        capabilities.min_hold = *lacking != "min_hold";
        let store = TestStore::default();
        store.state().capabilities = Some(capabilities);
        let locks = store.connect().await?;
        assert_eq!(locks.capabilities(), capabilities);
        for (option, options) in &requests {
            let attempt = locks.lock(option).options(options.clone()).try_acquire();
            let refusal = format!("this store does not support `{option}`");
            let is_refused = matches!(attempt.await, Err(error @ Error::Misconfigured(_)) if error.to_string().contains(&refusal));
            assert_eq!(is_refused, option == lacking, "{option} without {lacking}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn slow_store_does_not_block_async_tasks() -> Result<(), Error> {
    let store = TestStore::default();
    let locks = store.connect().await?;
    let held = locks.acquire("held").await?;
    store.set_blocked(true);
    // This runtime has only one thread. If one of these calls blocked the thread, no task could
    // continue.
    let waiting = tokio::spawn(locks.acquire("a"));
    drop(held);
    let refused = locks
        .lock("b")
        .wait(Duration::from_millis(50))
        .acquire()
        .await;
    assert_matches!(refused, Err(Error::Unavailable(_)));
    assert!(!waiting.is_finished());
    store.set_blocked(false);
    let lock = waiting.await.unwrap()?;
    assert!(lock.release().await?.confirmed);
    locks.close().await;
    assert!(store.state().token_by_key.is_empty());
    Ok(())
}

#[tokio::test]
async fn cancelled_request_that_has_not_started_is_not_executed() -> Result<(), Error> {
    let store = TestStore::default();
    let locks = store.connect().await?;
    store.set_blocked(true);
    let first = tokio::spawn(locks.acquire("a"));
    // Wait until the store has the first request. Otherwise both requests could start in one batch.
    store.wait_until(|state| state.largest_batch > 0).await;
    let second = tokio::spawn(locks.acquire("b"));
    // There is only one thread, so the task has made its request when this task continues.
    tokio::task::yield_now().await;
    second.abort();
    assert!(second.await.unwrap_err().is_cancelled());
    store.set_blocked(false);
    first.await.unwrap()?.release().await?;
    locks.close().await;
    assert_eq!(store.take_log(), ["acquire lock:a", "clear lock:a"]);
    Ok(())
}

#[tokio::test]
async fn commands_for_one_lock_run_in_order() -> Result<(), Error> {
    let store = TestStore::default();
    let locks = store.connect().await?;
    for _ in 0..20 {
        let lock = locks.acquire("a").await?;
        lock.held().renew_now().await?;
        drop(lock);
    }
    locks.close().await;
    let commands_per_lock = ["acquire lock:a", "renew lock:a", "clear lock:a"];
    assert_eq!(store.take_log(), commands_per_lock.repeat(20));
    Ok(())
}

#[tokio::test]
async fn queued_commands_are_executed_in_batches() -> Result<(), Error> {
    let store = TestStore::default();
    let locks = store.connect().await?;
    store.set_blocked(true);
    let tasks = (0..9).map(|number| tokio::spawn(locks.acquire(format!("{number}"))));
    let tasks: Vec<_> = tasks.collect();
    tokio::task::yield_now().await;
    store.set_blocked(false);
    for task in tasks {
        assert!(task.await.unwrap()?.release().await?.confirmed);
    }
    // The batch size of the store is 3.
    assert_eq!(store.state().largest_batch, 3);
    Ok(())
}

#[tokio::test]
async fn session_gets_releases_and_attempts_apart_and_in_order_for_each_key() -> Result<(), Error> {
    let store = TestStore::default();
    store.state().has_session_locks = true;
    let locks = store.connect().await?;
    let mut held = Some(locks.acquire("held").await?);
    store.take_log();
    store.set_blocked(true);
    let mut tasks = vec![tokio::spawn(locks.acquire("first"))];
    store
        .wait_until(|state| state.execute_limits.len() == 2)
        .await;
    for name in ["a", "held", "b"] {
        tasks.push(tokio::spawn(locks.acquire(name)));
        tokio::task::yield_now().await;
        drop(held.take());
    }
    store.set_blocked(false);
    store.wait_until(|state| state.log.len() == 5).await;
    let expected = [
        "acquire lock:a",
        "acquire lock:b",
        "clear lock:held",
        "acquire lock:held",
    ];
    assert_eq!(store.take_log()[1..], expected);
    assert_eq!(store.state().execute_limits.len(), 5);
    drop(tasks);
    Ok(())
}

#[tokio::test]
async fn rule_s7_renewal_overtakes_other_commands() -> Result<(), Error> {
    let store = TestStore::default();
    let locks = store.connect().await?;
    let held = locks.acquire("held").await?;
    store.take_log();
    store.set_blocked(true);
    let tasks = (0..20).map(|number| tokio::spawn(locks.acquire(format!("{number}"))));
    let _tasks: Vec<_> = tasks.collect();
    let renewal = tokio::spawn(async move { held.renew_now().await });
    tokio::task::yield_now().await;
    store.set_blocked(false);
    renewal.await.unwrap()?;
    // One batch of up to three commands may have started before the renewal was queued.
    assert!(
        store
            .take_log()
            .iter()
            .take(4)
            .any(|entry| entry == "renew lock:held")
    );
    Ok(())
}

#[tokio::test]
async fn rule_s5_request_replaces_its_own_token_after_an_unconfirmed_commit() -> Result<(), Error> {
    let store = TestStore::default();
    let locks = store.connect().await?;
    store.fail_next(StoreFault::Io, true);
    let lock = locks.acquire("a").await?;
    assert!(lock.is_held());
    let log = store.take_log();
    assert_eq!(log.first().map(String::as_str), Some("acquire lock:a"));
    assert!(log.contains(&"replace lock:a".to_owned()), "{log:?}");
    assert!(lock.release().await?.confirmed);
    // The store grants the lock, but reports an error. So `try_acquire` fails, and the client then
    // releases the lock.
    store.fail_next(StoreFault::Io, true);
    let refused = locks.try_acquire("b").await;
    assert_matches!(refused, Err(Error::Unavailable(_)));
    store
        .wait_until(|state| state.token_by_key.is_empty())
        .await;
    Ok(())
}

#[tokio::test]
async fn short_wait_names_the_error_that_closed_the_store() -> Result<(), Error> {
    let store = TestStore::default();
    let locks = store.connect().await?;
    let lock = locks.acquire("a").await?;
    store.state().blocks_open = true;
    store.fail_next(StoreFault::Io, false);
    assert!(lock.held().renew_now().await.is_err());
    store.wait_until(|state| state.open_count == 2).await;

    let request = locks.lock("b").wait(Duration::from_millis(20));
    let error = request.acquire().await.unwrap_err();
    store.set_blocked(false);
    assert_matches!(error, Error::Unavailable(_));
    assert!(error.to_string().contains("on purpose"), "{error}");
    Ok(())
}

#[tokio::test]
async fn failed_store_is_reopened_without_losing_locks() -> Result<(), Error> {
    let store = TestStore::default();
    let locks = store.connect().await?;
    let lock = locks.acquire("a").await?;
    store.fail_next(StoreFault::Io, false);
    let failed = lock.held().renew_now().await;
    assert_matches!(failed, Err(Error::Unavailable(_)));
    store.wait_until(|state| state.open_count == 2).await;
    // The driver renews the lock at once, without a call from the test.
    store
        .wait_until(|state| state.log.contains(&"renew lock:a".to_owned()))
        .await;
    assert!(lock.is_held());
    // If the reply to this renewal is still missing, `renew_now` waits for it, and sends no second
    // renewal.
    lock.held().renew_now().await?;
    // After the fault `Busy`, the client does not open the store again.
    store.fail_next(StoreFault::Busy, false);
    assert!(lock.held().renew_now().await.is_err());
    lock.held().renew_now().await?;
    assert_eq!(store.state().open_count, 2);
    Ok(())
}

#[tokio::test]
async fn rule_s10_permanent_error_ends_the_wait_and_states_the_cause() -> Result<(), Error> {
    for (fault, is_denied) in [(StoreFault::Denied, true), (StoreFault::Unusable, false)] {
        let store = TestStore::default();
        let locks = store.connect().await?;
        store.fail_next(fault, false);
        let error = locks.acquire("a").await.unwrap_err();
        match is_denied {
            true => assert_matches!(error, Error::Denied(_)),
            false => assert_matches!(error, Error::Misconfigured(_)),
        }
        assert!(error.to_string().contains("on purpose"), "{error}");
        assert!(!error.is_retryable());
    }
    Ok(())
}

#[tokio::test]
async fn rule_s9_store_notification_makes_waiters_for_that_key_retry_at_once() -> Result<(), Error>
{
    let store = TestStore::default();
    for key in ["lock:a", "lock:b"] {
        let foreign_entry = (key.as_bytes().into(), b"theirs".as_slice().into());
        store.state().token_by_key.extend([foreign_entry]);
    }
    let locks = store.connect_with(config().max_poll_interval(HOUR)).await?;
    let other_waiter = tokio::spawn(locks.acquire("b"));
    let waiting = tokio::spawn(locks.acquire("a"));
    store.wait_until(|state| state.log.len() == 2).await;
    let change_notifier = {
        let mut state = store.state();
        state.token_by_key.clear();
        state.changed.push(b"lock:a".as_slice().into());
        state
            .change_notifier
            .clone()
            .expect("the client has set a change notifier")
    };
    std::thread::spawn(move || change_notifier.notify())
        .join()
        .unwrap();
    assert!(waiting.await.unwrap()?.is_held());
    assert!(!other_waiter.is_finished());
    let log = store.take_log();
    assert_eq!(log[2..4], ["changes", "acquire lock:a"], "{log:?}");
    Ok(())
}

#[tokio::test]
async fn replicas_option_is_refused_by_stores_without_replicas() -> Result<(), Error> {
    let locks = TestStore::default().connect().await?;
    let options = LockOptions::new().replicas(1, Duration::from_millis(100));
    let refused = locks.lock("a").options(options).acquire().await;
    assert_matches!(refused, Err(Error::Misconfigured(_)));
    Ok(())
}

#[tokio::test]
async fn store_is_reopened_after_a_panic_and_waiting_requests_continue() -> Result<(), Error> {
    let store = TestStore::default();
    let locks = store.connect().await?;
    store.state().panics_next = true;
    let lock = locks.acquire("a").await?;
    assert_eq!(store.state().open_count, 2);
    assert!(lock.release().await?.confirmed);
    locks.close().await;
    assert!(store.state().token_by_key.is_empty());
    Ok(())
}

#[tokio::test]
async fn rule_s11_sqlite_url_without_the_sqlite_feature_names_the_missing_feature()
-> Result<(), Error> {
    let config = Config::from_url("sqlite:locks.db")?;
    let refused = tenure_client::runtime::connect_with(TokioRuntime::new(), &config);
    let text = refused.unwrap_err().to_string();
    assert!(text.contains("feature `sqlite`"), "{text}");
    Ok(())
}

#[tokio::test]
async fn rule_s7_reconnect_may_take_half_of_the_time_until_a_lock_is_lost() -> Result<(), Error> {
    let store = TestStore::default();
    let locks = store
        .connect_with(config().connect_timeout(Duration::from_mins(5)))
        .await?;
    // The next renewal is due in 120 s, and the lock would be lost in 400 s.
    let _held = locks
        .lock("a")
        .lease(Duration::from_mins(10))
        .acquire()
        .await?;
    store.fail_next(StoreFault::Io, true);
    let _other = locks.acquire("b").await?;
    let limit = store.state().open_limit;
    assert!((130..=200).contains(&limit.as_secs()), "{limit:?}");
    Ok(())
}

#[test]
fn runtime_shuts_down_after_the_store_has_panicked_outside_a_command() {
    let store = TestStore::default();
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build().unwrap();
    runtime.block_on(async {
        // The shutdown may wait for the reply timeout, which must end before the test gives up.
        let config = Config::in_memory().polling_only();
        let locks = store.connect_with(config).await.unwrap();
        store.state().clock_panics_next = true;
        tokio::spawn(locks.acquire("a"));
        store.wait_until(|state| !state.clock_panics_next).await;
    });
    let (sender, has_ended) = mpsc::channel();
    std::thread::spawn(move || {
        drop(runtime);
        sender.send(())
    });
    assert_eq!(has_ended.recv_timeout(MAX_WAIT), Ok(()));
}

#[tokio::test]
async fn rule_s7_short_wait_does_not_shorten_a_call() -> Result<(), Error> {
    let store = TestStore::default();
    let locks = store.connect().await?;
    // On a busy machine, the wait can end before the attempt has started.
    while store.state().execute_limits.is_empty() {
        let request = locks.lock("a").wait(Duration::from_millis(20));
        drop(request.acquire().await);
    }
    assert_eq!(store.state().execute_limits[0], MAX_WAIT);
    Ok(())
}

#[tokio::test]
async fn rule_s7_calls_are_as_short_as_the_held_locks_need() -> Result<(), Error> {
    let (store, seconds) = (TestStore::default(), Duration::from_secs);
    let config = Config::in_memory().reply_timeout(seconds(300));
    let locks = store.connect_with(config).await?;
    let next_limit = async || {
        locks
            .lock("free")
            .lease(HOUR)
            .acquire()
            .await?
            .release()
            .await?;
        Ok::<_, Error>(store.state().execute_limits.pop().unwrap().as_secs())
    };
    let _fixed = locks
        .lock("a")
        .lease(seconds(600))
        .no_renew()
        .acquire()
        .await?;
    assert_eq!(next_limit().await?, 300);
    let renewed = locks
        .lock("b")
        .lease(seconds(751))
        .reply_timeout(seconds(20));
    let renewed = renewed.acquire().await?;
    assert_eq!(next_limit().await?, 200);
    renewed.renew_now().await?;
    assert_eq!(store.state().execute_limits.pop(), Some(seconds(20)));
    Ok(())
}

#[tokio::test]
async fn single_attempt_outlasts_a_connection_that_had_already_ended() -> Result<(), Error> {
    let store = TestStore::default();
    let locks = store.connect().await?;
    store.fail_next(StoreFault::Io, false);
    assert!(locks.try_acquire("a").await.is_ok());
    assert_eq!(store.state().open_count, 2);
    Ok(())
}
