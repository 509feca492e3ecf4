//! Regression tests for difficult sequences of events, with the whole client. Prefixes such as `c1`
//! and `m3` number the findings of a design review.

use std::assert_matches;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tenure_client::{Cause, Config, Error, Locks, Reason, Request};
use tenure_core::error::Failure;
use tenure_sim::internal;
use tenure_sim::{Client, Link, ServerHandle, ServerMode, ServerModel, Sim, World};
use tenure_support::Attempted;
use tenure_torture::checker::{
    Assumption, Assumptions, CheckedRequest, Checker, Guard, RequestSpec, Scope,
};

const SERVER_MODELS: [ServerModel; 3] = [
    ServerModel::Redis8,
    ServerModel::Valkey9,
    ServerModel::Redis7,
];

const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// One server and a checker. The checker allows late commands from dead connections, and writes by
/// other programs.
#[derive(Clone)]
struct TestContext {
    world: World,
    server: ServerHandle,
    checker: Checker,
}

/// A machine with a client of the library.
#[derive(Clone)]
struct Process {
    machine: Client,
    locks: Locks,
    test: TestContext,
}

/// Runs a test on each server model. Checks the guarantees at least every 5 ms, and checks that no
/// key is left at the end.
fn simulate<F: Future<Output = ()> + Send + 'static>(test: impl Fn(TestContext) -> F) {
    for (seed, server_model) in (1..).zip(SERVER_MODELS) {
        let mut sim = Sim::new(seed);
        sim.record();
        let world = sim.world();
        let server = world.server("db", server_model);
        let assumed = Assumptions::ALL
            .without(Assumption::A6)
            .without(Assumption::A7);
        let checker = Checker::new(&world, &server, assumed);
        let (watching, clock) = (checker.clone(), world.clone());
        let context = TestContext {
            world,
            server,
            checker: checker.clone(),
        };
        let running = test(context.clone());
        sim.block_on(async move {
            let alive = Arc::new(());
            let ends = Arc::downgrade(&alive);
            context.world.spawn(async move {
                while ends.upgrade().is_some() {
                    clock.sleep(clock.up_to(ms(5))).await;
                    watching.probe();
                }
            });
            running.await;
            context.world.sleep(Duration::from_secs(31)).await;
            drop(alive);
            context.checker.finish();
            assert!(
                context.server.keys().is_empty(),
                "{:?}",
                context.server.keys()
            );
        });
        let violations = checker.violations();
        assert!(
            violations.is_empty(),
            "{server_model:?}: {violations:#?}\n{}",
            sim.trace()
        );
    }
}

impl TestContext {
    /// Connects a client with a reply timeout of 100 ms.
    async fn process(&self) -> Process {
        let machine = self.world.client();
        machine.link(&self.server, |link| link.latency = (ms(1), ms(1)));
        let config = Config::from_url("redis://db")
            .unwrap()
            .reply_timeout(ms(100))
            .label(format!("c{}", machine.id()))
            .observe(self.checker.observer(&machine));
        let locks = machine.connect_config(&config).await.unwrap();
        Process {
            machine,
            locks,
            test: self.clone(),
        }
    }

    /// Returns the time, arguments and reply of each executed command that has an argument ending
    /// in `word`.
    fn executed(&self, word: &str) -> Vec<(Duration, Vec<String>, String)> {
        let start = tenure_client::runtime::Tick::ZERO;
        let text = |words: &[Vec<u8>]| -> Vec<String> {
            let words = words.iter().map(|word| String::from_utf8_lossy(word));
            words.map(|word| word.into_owned()).collect()
        };
        let all = self.server.executed().into_iter();
        all.map(|one| {
            (
                one.at.saturating_since(start),
                text(&one.command),
                one.reply,
            )
        })
        .filter(|(_, words, _)| words.iter().any(|one| one.ends_with(word)))
        .collect()
    }
}

impl Process {
    fn register(&self, spec: RequestSpec) -> (CheckedRequest, Request) {
        let checked = self.test.checker.register(&self.machine, "n", spec);
        let request = self.locks.lock("n").options(checked.options());
        checked.started(false);
        (checked, request)
    }

    async fn acquire(&self, lease: Duration) -> Guard {
        let (checked, request) = self.register(RequestSpec::wait(lease, Duration::from_secs(20)));
        let lock = request.acquire().await.unwrap();
        checked.acquired(lock)
    }

    async fn try_acquire(&self, lease: Duration) -> Option<Guard> {
        let (checked, request) = self.register(RequestSpec::try_once(lease));
        match request.try_acquire().await.acquired() {
            Some(lock) => Some(checked.acquired(lock)),
            None => {
                checked.refused();
                None
            }
        }
    }

    fn link(&self, change: impl FnOnce(&mut Link)) {
        self.machine.link(&self.test.server, change);
    }

    /// Loses the reply to the next command. The outage is long enough for the client to give up the
    /// connection.
    fn lose_the_reply(&self) {
        let (process, world) = (self.clone(), self.test.world.clone());
        self.test.world.spawn(async move {
            // The command is in flight for 1 ms.
            world.sleep(Duration::from_micros(500)).await;
            process.link(|link| link.silent = true);
            world.sleep(ms(150)).await;
            process.link(|link| link.silent = false);
        });
    }
}

#[test]
fn lease_starts_when_the_client_takes_over_its_unanswered_attempt() {
    simulate(|test| async move {
        let (a, b) = (test.process().await, test.process().await);
        a.lose_the_reply();
        // The checker compares the validity with `sent_at`, and with the TTL of the key.
        let guard = a.acquire(ms(1_000)).await;
        // A token replacement has two tokens: the old one to compare, and the new one to write.
        let is_token_replacement = |words: &[String]| {
            let token = |attempt: &str| words.iter().any(|word| word.ends_with(attempt));
            token(".1") && token(".3")
        };
        let commands = test.executed(".1");
        assert!(
            commands
                .iter()
                .any(|(_, words, _)| is_token_replacement(words)),
            "{commands:?}"
        );
        assert!(guard.remaining() > ms(880), "{:?}", guard.remaining());
        assert!(b.try_acquire(ms(1_000)).await.is_none());
        test.world.sleep(ms(3_000)).await;
        assert!(guard.is_held());
        guard.release().await.unwrap();
    });
}

#[test]
fn late_clean_up_does_not_delete_a_newer_lock() {
    simulate(|test| async move {
        let a = test.process().await;
        let guard = a.acquire(ms(1_000)).await;
        a.link(|link| {
            link.silent = true;
            link.late_commands = Some(ms(400));
        });
        drop(guard);
        // The first clean-up times out at 100 ms and arrives at 500 ms. A second one is sent in
        // between.
        let repair = async {
            test.world.sleep(ms(150)).await;
            a.link(|link| link.silent = false);
        };
        // Only an unanswered attempt makes the client reset its connection.
        let (guard, ()) = futures_util::future::join(a.acquire(ms(1_000)), repair).await;
        test.world.sleep(ms(2_000)).await;
        assert!(internal::counts(&test.world).late_commands > 0);
        assert!(guard.is_held());
        assert_eq!(test.server.keys().len(), 1);
        guard.release().await.unwrap();
    });
}

#[test]
fn lost_lock_stays_taken_while_its_work_stops() {
    simulate(|test| async move {
        let (a, b) = (test.process().await, test.process().await);
        let guard = a.acquire(ms(3_000)).await;
        a.link(|link| link.silent = true);
        let lost = guard.lost().await;
        assert_matches!(lost.cause, Cause::Expired { .. });
        assert!(guard.stop_window(&lost) > ms(600));
        a.link(|link| link.silent = false);
        // The server is reachable again, but the guard still exists.
        test.world.sleep(ms(300)).await;
        assert!(b.try_acquire(ms(3_000)).await.is_none());
        drop(guard);
        test.world.sleep(ms(50)).await;
        let guard = b
            .try_acquire(ms(3_000))
            .await
            .expect("the key is deleted after the guard is dropped");
        guard.release().await.unwrap();
    });
}

#[test]
fn late_acquire_does_not_hide_a_loss() {
    simulate(|test| async move {
        let (a, b) = (test.process().await, test.process().await);
        a.link(|link| {
            link.silent = true;
            link.late_commands = Some(ms(300));
        });
        let (world, link) = (test.world.clone(), a.clone());
        test.world.spawn(async move {
            world.sleep(ms(120)).await;
            link.link(|link| link.silent = false);
        });
        // The first attempt is in flight until 400 ms. The second one gets the lock.
        let guard = a.acquire(ms(3_000)).await;
        assert!(test.executed(".1").is_empty());
        test.checker
            .assumption_broken(Assumption::A6, Scope::Name("n"));
        test.server.delete("lock:n");
        b.try_acquire(ms(3_000))
            .await
            .expect("free")
            .release()
            .await
            .unwrap();
        test.world.sleep(ms(300)).await;
        assert!(
            test.server.keys()[0].1.ends_with(".1"),
            "the first attempt arrived"
        );
        let lost = guard.lost().await;
        assert_matches!(lost.cause, Cause::Replaced | Cause::Gone, "{lost}");
        drop(guard);
        test.world.sleep(ms(50)).await;
        assert!(
            test.server.keys().is_empty(),
            "the tokens of all attempts should be deleted"
        );
    });
}

#[test]
fn rule_s2_received_reply_is_processed_before_the_lock_is_given_up() {
    simulate(|test| async move {
        let a = test.process().await;
        let guard = a.acquire(ms(3_000)).await;
        // Wait until the holder has started to watch its key.
        test.world.sleep(ms(300)).await;
        let before = test.server.executed_count();
        while test.server.executed_count() == before {
            test.world.sleep(Duration::from_micros(100)).await;
        }
        // The renewal at about 600 ms was executed, and its reply arrives while the process is
        // paused. The process resumes after the time to give up (2 s), but before the validity ends
        // (2.7 s).
        a.machine.pause();
        test.world.sleep(ms(1_700)).await;
        a.machine.resume();
        test.world.sleep(ms(5)).await;
        assert!(guard.is_held());
        test.world.sleep(ms(5_000)).await;
        assert!(guard.is_held());
        guard.release().await.unwrap();
    });
}

#[test]
fn rule_s5_command_stuck_in_a_dead_connection_is_never_delivered() {
    simulate(|test| async move {
        let a = test.process().await;
        a.link(|link| link.silent = true);
        let (checked, request) = a.register(RequestSpec::wait(ms(1_000), ms(300)));
        let error = request.acquire().await.unwrap_err();
        assert_matches!(error, Error::Unavailable(_));
        checked.failed(&error);
        // The client wrote the attempt, and gave up the connection at 100 ms. Now the network
        // delivers any bytes that it still has.
        a.link(|link| link.silent = false);
        test.world.sleep(ms(500)).await;
        let attempts = test.executed("NX");
        assert!(attempts.is_empty(), "{attempts:?}");
    });
}

#[test]
fn rule_s5_late_renewal_does_not_shorten_the_lease() {
    simulate(|test| async move {
        let a = test.process().await;
        let guard = a.acquire(ms(2_000)).await;
        let token = test.server.keys()[0].1.clone();
        test.world.sleep(ms(200)).await;
        a.link(|link| {
            link.silent = true;
            link.late_commands = Some(ms(700));
        });
        // A renewal is delayed and times out. It is executed after the renewals of the next
        // connection.
        test.world.sleep(ms(400)).await;
        a.link(|link| link.silent = false);
        test.world.sleep(ms(3_000)).await;
        assert!(internal::counts(&test.world).late_commands > 0);
        assert!(guard.is_held());
        guard.release().await.unwrap();
        let writes = test.executed(&token);
        let lengths = writes
            .iter()
            .filter(|(_, words, _)| words.iter().any(|word| word == "2000"));
        assert!(lengths.count() > 5);
    });
}

#[test]
fn partly_sent_command_is_completed_or_its_connection_is_aborted() {
    simulate(|test| async move {
        let a = test.process().await;
        for taken in [1, 7, 40, 90] {
            a.link(|link| {
                link.window = taken;
                link.silent = true;
            });
            let (checked, request) =
                a.register(RequestSpec::wait(ms(1_000 + taken as u64), ms(500)));
            let mut acquiring = Box::pin(request.acquire());
            let world = test.world.clone();
            let pending = is_pending_after_one_poll(&mut acquiring).await;
            assert!(pending);
            world.sleep(ms(10)).await;
            drop(acquiring);
            drop(checked);
            a.link(|link| *link = Link::default());
            world.sleep(ms(400)).await;
            assert!(test.server.keys().is_empty(), "{:?}", test.server.keys());
        }
    });
}

async fn is_pending_after_one_poll<F: Future + Unpin>(future: &mut F) -> bool {
    std::future::poll_fn(|cx| {
        let poll = std::pin::Pin::new(&mut *future).poll(cx);
        std::task::Poll::Ready(poll.is_pending())
    })
    .await
}

#[test]
fn release_is_retried_until_the_key_must_have_expired() {
    simulate(|test| async move {
        let a = test.process().await;
        let guard = a.acquire(ms(1_000)).await;
        let start = test.world.now();
        let until = |at: u64| {
            let (world, at) = (test.world.clone(), start + ms(at));
            async move { world.sleep(at.saturating_sub(world.now())).await }
        };
        until(150).await;
        // The renewal at about 200 ms is executed, but its reply is lost. So the key lives longer
        // than the client knows.
        a.link(|link| link.holds_replies = true);
        guard.lost().await;
        drop(guard);
        until(1_050).await;
        assert_eq!(
            test.server.keys().len(),
            1,
            "kept by the unanswered renewal"
        );
        a.link(|link| *link = Link::default());
        until(1_120).await;
        assert!(test.server.keys().is_empty(), "{:?}", test.server.keys());
    });
}

#[test]
fn grant_with_little_time_left_is_renewed_before_it_is_returned() {
    simulate(|test| async move {
        let machine = test.world.client();
        let config = Config::from_url("redis://db")
            .unwrap()
            .observe(test.checker.observer(&machine));
        let locks = machine.connect_config(&config).await.unwrap();
        let a = Process {
            machine,
            locks,
            test: test.clone(),
        };
        test.server.freeze();
        let (server, world) = (test.server.clone(), test.world.clone());
        test.world.spawn(async move {
            world.sleep(ms(600)).await;
            server.thaw();
        });
        let guard = a.acquire(ms(1_000)).await;
        assert!(guard.remaining() > ms(800), "{:?}", guard.remaining());
        guard.release().await.unwrap();
    });
}

#[test]
fn no_lock_is_granted_when_replies_take_longer_than_the_lease() {
    simulate(|test| async move {
        let machine = test.world.client();
        let config = Config::from_url("redis://db")
            .unwrap()
            .observe(test.checker.observer(&machine));
        let locks = machine.connect_config(&config).await.unwrap();
        let a = Process {
            machine,
            locks,
            test: test.clone(),
        };
        a.link(|link| link.latency = (ms(400), ms(400)));
        let (checked, request) = a.register(RequestSpec::try_once(ms(1_000)));
        let error = request.try_acquire().await.unwrap_err();
        let slow = |reason: &Reason| {
            matches!(
                reason,
                Reason::Failure {
                    failure: Failure::SlowReplies,
                    ..
                }
            )
        };
        assert_matches!(&error, Error::Unavailable(reason) if slow(reason));
        checked.failed(&error);
        test.world.sleep(ms(900)).await;
        assert!(test.server.keys().is_empty());
    });
}

#[test]
fn lock_is_kept_while_the_server_is_out_of_memory() {
    simulate(|test| async move {
        let a = test.process().await;
        let guard = a.acquire(ms(1_000)).await;
        test.server.server_mode(ServerMode::OutOfMemory);
        test.world.sleep(ms(5_000)).await;
        assert!(guard.is_held());
        guard.release().await.unwrap();
        assert!(test.server.keys().is_empty());
    });
}

#[test]
fn all_locks_are_renewed_immediately_after_a_reconnect() {
    simulate(|test| async move {
        let a = test.process().await;
        let mut guards = Vec::new();
        for name in ["x", "y", "z"] {
            let spec = RequestSpec::wait(Duration::from_secs(30), ms(1_000));
            let checked = test.checker.register(&a.machine, name, spec);
            checked.started(false);
            let lock = a
                .locks
                .lock(name)
                .options(checked.options())
                .acquire()
                .await;
            guards.push(checked.acquired(lock.unwrap()));
        }
        // First the connection is reset. Then the server is read-only for a moment.
        for replica in [false, true] {
            let before = test.world.now();
            if replica {
                test.server.server_mode(ServerMode::ReadOnly);
                let _ = guards[0].renew_now().await;
                test.server.server_mode(ServerMode::Normal);
            } else {
                a.machine.cut(&test.server);
            }
            test.world.sleep(ms(1_500)).await;
            for name in ["lock:x", "lock:y", "lock:z"] {
                let commands = test.executed(name);
                let renewed = commands
                    .iter()
                    .any(|(at, _, result)| *at > before && !result.starts_with("Error"));
                assert!(renewed, "{name} {replica}: {commands:?}");
            }
        }
        for guard in guards {
            guard.release().await.unwrap();
        }
    });
}

#[test]
fn rule_s2_buffered_reply_does_not_revive_an_expired_lock() {
    simulate(|test| async move {
        let a = test.process().await;
        let guard = a.acquire(ms(1_000)).await;
        // A renewal is due from 180 ms on. Its reply is slow, and arrives while the process is
        // paused.
        a.link(|link| link.latency = (ms(30), ms(30)));
        let renewed = |test: &TestContext| test.executed("1000").len() > 1;
        while !renewed(&test) {
            test.world.sleep(ms(1)).await;
        }
        a.machine.pause();
        while guard.is_held() {
            test.world.sleep(ms(5)).await;
        }
        a.machine.resume();
        let lost = guard.lost().await;
        assert_matches!(lost.cause, Cause::Expired { late_by } if late_by > ms(200),
            "{lost}");
        assert!(!guard.is_held());
        a.link(|link| *link = Link::default());
        assert!(guard.release().await.is_err());
    });
}

#[test]
fn rule_s6_client_with_a_fast_clock_still_deletes_its_key() {
    for server_model in SERVER_MODELS {
        let mut sim = Sim::new(1);
        let world = sim.world();
        let server = world.server("db", server_model);
        // A drift of 8 % is within the margin of 10 %.
        let client = world.client_with_drift(80_000);
        sim.block_on(async move {
            let config = Config::from_url("redis://db").unwrap();
            let config = config.max_reconnect_delay(ms(10));
            let locks = client.connect_config(&config).await.unwrap();
            let lock = locks.lock("n").lease(ms(2_000)).acquire().await.unwrap();
            // Right after the last renewal, the server becomes unreachable.
            lock.renew_now().await.unwrap();
            client.link(&server, |link| link.refuses = true);
            client.cut(&server);
            drop(lock);
            // The lease has ended by the client's clock, but not by the server's clock.
            world.sleep(ms(1_900)).await;
            assert_eq!(server.keys().len(), 1);
            client.link(&server, |link| link.refuses = false);
            world.sleep(ms(70)).await;
            let cleared = server.executed().iter().any(|one| {
                let last = one.command.last();
                one.reply == "1" && last.is_some_and(|word| word.starts_with(b"tn1:"))
            });
            assert!(cleared, "{server_model:?}: {:?}", server.keys());
            drop(locks);
        });
    }
}
