//! Runs random histories, and tests that the checker detects violated guarantees.

use std::collections::BTreeSet;
use std::time::Duration;

use tenure_client::{Config, Locks};
use tenure_sim::{Client, ServerHandle, ServerModel, Sim};
use tenure_support::{runs_all_seeds, seeds};
use tenure_torture::checker::{Assumption, Assumptions, Checker, RequestSpec, Scope};
use tenure_torture::{core_level, history};

#[test]
fn random_histories_violate_no_guarantee() {
    let mut injected = BTreeSet::new();
    // In the last history, a release overtakes a renewal that a full socket has taken only in part.
    for seed in seeds(400).chain([1_798_467_773_002_551]) {
        let report = history::run(seed, false);
        assert!(
            report.violations.is_empty(),
            "seed {seed}: {:#?}",
            report.violations
        );
        assert_eq!(report.too_small(), None, "seed {seed}");
        injected.extend(report.faults.into_keys());
    }
    // The first seeds lack the rarest faults.
    if runs_all_seeds() {
        assert!(
            history::faults().all(|fault| injected.contains(&fault)),
            "{injected:?}"
        );
    }
}

#[test]
fn random_histories_of_the_state_machine_violate_no_guarantee() {
    let mut injected = BTreeSet::new();
    for seed in seeds(1_500) {
        let report = core_level::run(seed, false);
        assert!(
            report.violations.is_empty(),
            "seed {seed}: {:#?}",
            report.violations
        );
        assert_eq!(report.too_small(), None, "seed {seed}");
        injected.extend(report.faults.into_keys());
    }
    let faults = core_level::FAULTS;
    assert!(
        faults.iter().all(|fault| injected.contains(fault)),
        "{injected:?}"
    );
}

#[test]
fn same_seed_gives_an_identical_history() {
    for seed in seeds(12) {
        let (once, again) = (history::run(seed, true), history::run(seed, true));
        assert!(!once.trace.is_empty());
        assert!(
            once.trace == again.trace,
            "seed {seed} gave a different trace"
        );
        let (once, again) = (core_level::run(seed, true), core_level::run(seed, true));
        assert!(!once.trace.is_empty());
        assert!(
            once.trace == again.trace,
            "seed {seed} gave a different trace of the state machine"
        );
    }
}

async fn connect(checker: &Checker, client: &Client, server: &ServerHandle) -> Locks {
    let config = Config::from_url(&format!("redis://{}", server.host()))
        .unwrap()
        .observe(checker.observer(client));
    client.connect_config(&config).await.unwrap()
}

/// Two clients get the same lock, because the server loses its data. Returns the violations.
fn both_hold(assumed: Assumptions) -> Vec<String> {
    let mut sim = Sim::new(3);
    let world = sim.world();
    let server = world.server("db", ServerModel::Valkey9);
    let (a, b) = (world.client(), world.client());
    let checker = Checker::new(&world, &server, assumed);
    sim.block_on(async move {
        let (first, second) = (
            connect(&checker, &a, &server).await,
            connect(&checker, &b, &server).await,
        );
        let checked = checker.register(&a, "n", RequestSpec::try_once(Duration::from_secs(5)));
        checked.started(false);
        let lock = first
            .lock("n")
            .options(checked.options())
            .acquire()
            .await
            .unwrap();
        let old = checked.acquired(lock);
        checker.assumption_broken(Assumption::A3, Scope::Server);
        server.flush();
        let checked = checker.register(&b, "n", RequestSpec::try_once(Duration::from_secs(5)));
        checked.started(false);
        let lock = second
            .lock("n")
            .options(checked.options())
            .acquire()
            .await
            .unwrap();
        let new = checked.acquired(lock);
        assert!(old.is_held() && new.is_held());
        let violations = checker.violations();
        drop((old, new));
        checker.finish();
        violations
    })
}

#[test]
fn checker_reports_two_holders_after_unexpected_data_loss() {
    let violations = both_hold(Assumptions::ALL);
    assert!(
        violations
            .iter()
            .any(|text| text.contains("is held by requests")),
        "{violations:?}"
    );
}

#[test]
fn checker_accepts_two_holders_after_expected_data_loss() {
    let violations = both_hold(Assumptions::ALL.without(Assumption::A3));
    assert!(violations.is_empty(), "{violations:?}");
}

/// Acquires a lock with `actual` replicas, while the checker expects `declared`. Then promotes a
/// replica, which does not have the lock if it `lags`. Returns the violations.
fn promoted(declared: Option<u8>, actual: u8, lags: bool) -> Vec<String> {
    let mut sim = Sim::new(7);
    let world = sim.world();
    let server = world.server("db", ServerModel::Redis8);
    let client = world.client();
    server.add_replica(Duration::from_millis(1));
    let assumed = Assumptions::ALL.without(Assumption::A7);
    let checker = Checker::new(&world, &server, assumed);
    sim.block_on(async move {
        let locks = connect(&checker, &client, &server).await;
        let spec = RequestSpec {
            replicas: declared.map(|count| (count, Duration::from_millis(500))),
            ..RequestSpec::try_once(Duration::from_secs(5))
        };
        let empty = server.snapshot();
        let checked = checker.register(&client, "n", spec);
        checked.started(false);
        let options = checked
            .options()
            .replicas(actual, Duration::from_millis(500));
        let request = locks.lock("n").options(options);
        let guard = checked.acquired(request.acquire().await.unwrap());
        checker.promoted();
        let replica = server.take_replica(0);
        server.fail_over(if lags { empty } else { replica }, 0);
        checker.probe();
        world.sleep(Duration::from_millis(100)).await;
        checker.probe();
        let violations = checker.violations();
        drop(guard);
        checker.finish();
        violations
    })
}

#[test]
fn rule_s16_checker_reports_a_confirmed_lock_that_a_promotion_loses() {
    assert_eq!(promoted(Some(1), 1, false), Vec::<String>::new());
    assert_eq!(promoted(None, 1, true), Vec::<String>::new());
    let violations = promoted(Some(1), 1, true);
    assert!(
        violations
            .iter()
            .any(|text| text.contains("the server has []")),
        "{violations:?}"
    );
}

#[test]
fn rule_s16_checker_reports_a_grant_with_too_few_confirmations() {
    let violations = promoted(Some(2), 1, false);
    assert!(
        violations[0].contains("that replicas confirmed"),
        "{violations:?}"
    );
}

/// A client with a very slow clock still relies on an expired lock, which another client has
/// acquired. Returns the violations.
fn slow_clock(assumed: Assumptions) -> Vec<String> {
    let mut sim = Sim::new(4);
    let world = sim.world();
    let server = world.server("db", ServerModel::Redis8);
    let (a, b) = (world.client_with_drift(-400_000), world.client());
    let checker = Checker::new(&world, &server, assumed);
    sim.block_on(async move {
        let slow = connect(&checker, &a, &server).await;
        let other = connect(&checker, &b, &server).await;
        let checked = checker.register(&a, "n", RequestSpec::try_once(Duration::from_secs(5)));
        checked.started(false);
        let request = slow.lock("n").options(checked.options());
        let old = checked.acquired(request.acquire().await.unwrap());
        a.link(&server, |link| link.silent = true);
        world.sleep(Duration::from_millis(5_100)).await;
        let checked = checker.register(&b, "n", RequestSpec::try_once(Duration::from_secs(5)));
        checked.started(false);
        let request = other.lock("n").options(checked.options());
        let new = checked.acquired(request.acquire().await.unwrap());
        assert!(old.is_held() && new.is_held());
        let violations = checker.violations();
        drop((old, new));
        checker.finish();
        violations
    })
}

#[test]
fn checker_accepts_a_slow_clock_only_without_the_clock_assumption() {
    let violations = slow_clock(Assumptions::ALL);
    assert!(
        violations
            .iter()
            .any(|text| text.contains("is held by requests")),
        "{violations:?}"
    );
    let violations = slow_clock(Assumptions::ALL.without(Assumption::A2));
    assert!(violations.is_empty(), "{violations:?}");
}

/// After a release with a minimum hold time, the server's clock is set forward, so the lock becomes
/// free too early. Returns the violations.
fn shortened_minimum_hold(is_step_declared: bool) -> Vec<String> {
    let mut sim = Sim::new(8);
    let world = sim.world();
    let server = world.server("db", ServerModel::Redis8);
    let client = world.client();
    let checker = Checker::new(&world, &server, Assumptions::ALL.without(Assumption::A1));
    sim.block_on(async move {
        let locks = connect(&checker, &client, &server).await;
        let acquire = async |min_hold| {
            let spec = RequestSpec {
                min_hold,
                ..RequestSpec::try_once(Duration::from_secs(5))
            };
            let checked = checker.register(&client, "n", spec);
            checked.started(false);
            let request = locks.lock("n").options(checked.options());
            checked.acquired(request.acquire().await.unwrap())
        };

        let first = acquire(Duration::from_secs(20)).await;
        drop(first);
        world.sleep(Duration::from_millis(5)).await;
        if is_step_declared {
            checker.assumption_broken(Assumption::A1, Scope::Server);
        }
        server.step_clock(10_000);

        world.sleep(Duration::from_secs(11)).await;
        let _second = acquire(Duration::ZERO).await;
        checker.violations()
    })
}

#[test]
fn rule_s6_checker_accepts_a_short_minimum_hold_only_after_a_step_of_the_clock() {
    let violations = shortened_minimum_hold(false);
    assert!(
        violations[0].contains("minimum hold time"),
        "{violations:?}"
    );
    assert_eq!(shortened_minimum_hold(true), Vec::<String>::new());
}

/// Holds a lock during an outage of length `actual`, while the checker expects one of length
/// `declared`. Returns the violations.
fn outage(actual: Duration, declared: Duration) -> Vec<String> {
    let mut sim = Sim::new(5);
    let world = sim.world();
    let server = world.server("db", ServerModel::Redis8);
    let client = world.client();
    let checker = Checker::new(&world, &server, Assumptions::ALL);
    checker.check_outages();
    sim.block_on(async move {
        let locks = connect(&checker, &client, &server).await;
        let checked = checker.register(&client, "n", RequestSpec::try_once(Duration::from_secs(3)));
        checked.started(false);
        let request = locks.lock("n").options(checked.options());
        let guard = checked.acquired(request.acquire().await.unwrap());
        let ends = world.now() + actual.max(declared);
        client.link(&server, |link| link.silent = !actual.is_zero());
        checker.outage_begins(Some(&client));
        let (declared_end, mut over) = (world.now() + declared, false);
        while world.now() < ends {
            world.sleep(Duration::from_millis(5)).await;
            checker.probe();
            if world.now() >= declared_end && !std::mem::replace(&mut over, true) {
                checker.outage_ends();
            }
        }
        let violations = checker.violations();
        drop(guard);
        checker.finish();
        violations
    })
}

#[test]
fn rule_s7_checker_reports_a_loss_that_does_not_match_the_outage() {
    let ms = Duration::from_millis;
    assert_eq!(outage(ms(900), ms(900)), Vec::<String>::new());
    assert_eq!(outage(ms(2_500), ms(2_500)), Vec::<String>::new());
    let violations = outage(ms(2_500), ms(900));
    assert!(violations[0].contains("ended a hold"), "{violations:?}");
    let violations = outage(ms(0), ms(2_500));
    assert!(
        violations[0].contains("did not end the hold"),
        "{violations:?}"
    );
}

/// Deletes the key of a client that `holds` the lock, or releases the lock for which it waits.
/// Returns the violations.
fn change_key(holds: bool, has_notifications: bool) -> Vec<String> {
    let mut sim = Sim::new(6);
    let world = sim.world();
    let server = world.server("db", ServerModel::Redis8);
    let (a, b) = (world.client(), world.client());
    let assumed = Assumptions::ALL.without(Assumption::A6);
    let checker = Checker::new(&world, &server, assumed);
    checker.check_notifications();
    sim.block_on(async move {
        let first = connect(&checker, &a, &server).await;
        let config = Config::from_url("redis://db").unwrap();
        let config = config.observe(checker.observer(&b));
        let config = if has_notifications {
            config
        } else {
            config.polling_only()
        };
        let second = b.connect_config(&config).await.unwrap();
        let (machine, holder) = if holds { (&b, &second) } else { (&a, &first) };
        let checked = checker.register(machine, "n", RequestSpec::try_once(Duration::from_secs(5)));
        checked.started(false);
        let request = holder.lock("n").options(checked.options());
        let guard = checked.acquired(request.acquire().await.unwrap());
        if holds {
            world.sleep(Duration::from_millis(150)).await;
            checker.assumption_broken(Assumption::A6, Scope::Name("n"));
            server.delete("lock:n");
        } else {
            let checked = checker.register(
                &b,
                "n",
                RequestSpec::wait(Duration::from_secs(4), Duration::from_secs(9)),
            );
            let request = second.lock("n").options(checked.options());
            checked.started(false);
            let inner = world.clone();
            b.spawn(async move {
                let guard = checked.acquired(request.acquire().await.unwrap());
                inner.sleep(Duration::from_secs(1)).await;
                drop(guard);
            });
            world.sleep(Duration::from_secs(3)).await;
        }
        let kept = holds.then_some(guard);
        for _ in 0..10 {
            world.sleep(Duration::from_millis(10)).await;
            checker.probe();
        }
        drop(kept);
        checker.violations()
    })
}

#[test]
fn rule_s9_checker_reports_a_waiter_that_is_not_woken() {
    let violations = change_key(false, false);
    assert!(
        violations
            .iter()
            .any(|text| text.contains("makes no attempt")),
        "{violations:?}"
    );
    let violations = change_key(false, true);
    assert!(violations.is_empty(), "{violations:?}");
}

#[test]
fn rule_s9_checker_reports_a_loss_that_the_holder_learns_late() {
    let violations = change_key(true, false);
    assert!(
        violations
            .iter()
            .any(|text| text.contains("is not reported")),
        "{violations:?}"
    );
    let violations = change_key(true, true);
    assert!(violations.is_empty(), "{violations:?}");
}
