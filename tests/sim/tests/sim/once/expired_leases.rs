//! Writes that outlast their lease, and what the observers are told.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::UNIX_EPOCH;

use tenure_client::internal::Plan;
use tenure_client::runtime::Runtime as _;
use tenure_client::{Config, Event, Observer};
use tenure_sim::ServerMode;
use tenure_support::seeds;

use super::late_results::{claim, leave_after};
use super::*;

const NOT_STORED: Outcome = Ok((1, Origin::RanNotStored));
const MINUTE: Duration = Duration::from_mins(1);

/// The events that need a person, the replays, and the successes of periodic jobs.
#[derive(Default)]
struct Log(Mutex<Vec<String>>);

impl Observer for Log {
    fn event(&self, event: &Event<'_>) {
        let what = match event {
            Event::ResultDropped { .. } => "dropped".to_owned(),
            Event::CutOff { .. } => "cut off".to_owned(),
            Event::Once {
                last_success: Some(_),
                ..
            } => "has a success".to_owned(),
            Event::Once {
                error: Some(Error::NoResult(why)),
                ..
            } => format!("{why:?}"),
            Event::Once {
                origin: Some(Origin::Stored),
                ..
            } => "replayed".to_owned(),
            _ => return,
        };
        self.0
            .lock()
            .unwrap()
            .push(format!("{} {what}", event.lock().unwrap()));
    }
}

impl Log {
    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

async fn observed(world: &World) -> (Host, Arc<Log>) {
    let (client, log) = (world.client(), Arc::new(Log::default()));
    let config = Config::from_url("redis://db").unwrap().observe(log.clone());
    let locks = client.connect_config(&config).await.unwrap();
    (Host { client, locks }, log)
}

#[test]
fn rule_s25_result_is_stored_after_an_outage_beyond_the_lease() {
    let kinds = [
        options(),
        options().at_most_once(),
        options().fair().fenced(),
        options().replicas(1, SECOND),
    ];
    for (options, outage) in kinds.into_iter().zip([35, 35, 120, 900]) {
        simulate(move |world, server, [_, b]| async move {
            let (a, log) = observed(&world).await;
            server.add_replica(MS);
            assert_eq!(
                a.once(options.clone(), a.cut_off(&world, &server, outage))
                    .await,
                NOT_STORED
            );
            world.sleep(SECOND * outage).await;
            assert_eq!(b.once(options, forbidden()).await, Ok((1, Origin::Stored)));
            let rest_of_keep = server.text(RECORD).unwrap().1.unwrap();
            assert!(rest_of_keep < KEEP - SECOND * outage, "{rest_of_keep:?}");
            assert_eq!((server.text("lock:job"), log.take()), (None, Vec::new()));
            // The end of a late write wakes a drain, but must not begin one.
            assert_eq!(a.locks.acquire("next").await.err(), None);
        });
    }
}

#[test]
fn rule_s25_late_write_outlasts_a_second_outage() {
    simulate(|world, server, [a, b]| async move {
        let outcome = a.once(options(), a.cut_off(&world, &server, 35)).await;
        assert_eq!(outcome, NOT_STORED);
        // The lease ends, and the late write takes the lock again.
        let limit = world.now() + MINUTE;
        for is_taken in [false, true] {
            while server.text("lock:job").is_some() != is_taken {
                assert!(world.now() < limit);
                world.sleep(MS).await;
            }
        }
        world.sleep(LATENCY + MS).await;
        a.cut_off(&world, &server, 60).await.unwrap();
        assert_eq!(server.text(RECORD), None);

        world.sleep(2 * MINUTE).await;
        assert_eq!(
            b.once(options(), forbidden()).await,
            Ok((1, Origin::Stored))
        );
    });
}

#[test]
fn rule_s25_result_is_stored_late_although_the_record_of_its_start_has_failed() {
    simulate(|world, server, [a, b]| async move {
        let (mut plan, lock) = claim(&a).await;
        a.cut_off(&world, &server, 35).await.unwrap();
        plan.record_start(&lock).await;
        assert_eq!(plan.succeed(&lock, &1_u64).await, Origin::RanNotStored);
        world.sleep(MINUTE).await;
        assert_eq!(
            b.once(options(), forbidden()).await,
            Ok((1, Origin::Stored))
        );
    });
}

#[test]
fn rule_s26_start_whose_reply_was_lost_is_undone_after_the_outage() {
    lose_reply_to_start(options());
    lose_reply_to_start(options().time_limit(5 * SECOND));
}

fn lose_reply_to_start(first: LockOptions) {
    simulate(move |world, server, [a, b]| async move {
        let outcome = a.spawn(first.at_most_once().wait(SECOND), forbidden());
        // The write of the start is the fourth command.
        world.sleep(6 * LATENCY + LATENCY / 2).await;
        a.client.link(&server, |link| link.holds_replies = true);
        world.sleep(LATENCY).await;
        assert!(server.text(RECORD).is_some());
        a.cut_off(&world, &server, 35).await.unwrap();
        world.sleep(34 * SECOND).await;
        a.client.link(&server, |link| link.holds_replies = false);
        world.sleep(MINUTE).await;
        assert!(outcome().unwrap().is_err());
        assert_eq!(
            b.once(options(), async { Ok(2) }).await,
            Ok((2, Origin::Ran))
        );
    });
}

#[test]
fn rule_s26_time_limit_does_not_end_the_undo_of_work_that_has_failed_in_time() {
    simulate(|world, server, [a, b]| async move {
        let limited = options().at_most_once().time_limit(5 * SECOND);
        let work = async { a.cut_off(&world, &server, 35).await.and(Err(FAILURE)) };
        assert_eq!(a.once(limited, work).await, Err(FAILURE));
        world.sleep(MINUTE).await;
        assert_eq!(
            b.once(options(), async { Ok(2) }).await,
            Ok((2, Origin::Ran))
        );
    });
}

#[test]
fn result_replaces_the_interruption_that_a_retry_has_seen() {
    simulate(|world, server, [a, b]| async move {
        let options = options().at_most_once();
        assert_eq!(
            a.once(options.clone(), a.cut_off(&world, &server, 50))
                .await,
            NOT_STORED
        );
        assert_eq!(b.once(options.clone(), forbidden()).await, INTERRUPTED);
        world.sleep(MINUTE).await;
        assert_eq!(b.once(options, forbidden()).await, Ok((1, Origin::Stored)));
    });
}

#[test]
fn result_of_a_second_period_replaces_that_of_the_first() {
    // In the second case, the first record expires during the outage.
    for pause in [MINUTE, 121 * MINUTE - 20 * SECOND] {
        simulate(move |world, server, [a, b]| async move {
            let minutely = || Period::minutes(1);
            a.locks
                .once("job", minutely(), async |_| Ok::<_, Error>(0))
                .await
                .unwrap();
            world.sleep(pause).await;
            let second = a
                .locks
                .once("job", minutely(), |_| a.cut_off(&world, &server, 35));
            let began_at = UNIX_EPOCH + Duration::from_millis(a.client.runtime().unix_ms());
            assert_eq!(second.await.unwrap().origin, Origin::RanNotStored);
            world.sleep(MINUTE).await;
            let last = b.locks.last_run("job").await.unwrap().unwrap();
            assert!(last.at >= Some(began_at), "{last:?}");
        });
    }
}

#[test]
fn rule_s25_late_write_leaves_a_record_alone_that_has_changed() {
    // Somebody has run the work again, has begun to, or has only forgotten it.
    for (is_at_most_once, later_work) in [
        (false, Some(true)),
        (true, Some(true)),
        (true, Some(false)),
        (true, None),
    ] {
        simulate(move |world, server, [_, b]| async move {
            let (a, log) = observed(&world).await;
            let options = if is_at_most_once {
                options().at_most_once()
            } else {
                options()
            };
            assert_eq!(
                a.once(options.clone(), a.cut_off(&world, &server, 60))
                    .await,
                NOT_STORED
            );
            b.locks.forget("job").await.unwrap();
            if let Some(ends) = later_work {
                let work = async { if ends { Ok(2) } else { pending().await } };
                leave_after(&world, 30 * SECOND, b.once(options, work)).await;
            }
            let record = || server.text(RECORD).map(|it| it.0);
            let before = record();
            world.sleep(MINUTE).await;
            assert_eq!(
                (record(), log.take()),
                (before, vec!["job dropped".to_owned()])
            );
        });
    }
}

#[test]
fn rule_s25_lock_is_not_taken_again_if_somebody_has_ended_the_run() {
    type End = fn(&ServerHandle);
    let cases: [(LockOptions, u32, End); 3] = [
        (options(), 5, |server| {
            server.force_release("lock:job", "operator")
        }),
        (options(), 5, |server| assert!(server.delete("lock:job"))),
        (options().max_hold(30 * SECOND), 40, |_| ()),
    ];
    for (options, outage, end) in cases {
        simulate(move |world, server, _| async move {
            let (a, log) = observed(&world).await;
            let work = async {
                end(&server);
                a.cut_off(&world, &server, outage).await
            };
            assert_eq!(a.once(options, work).await, NOT_STORED);
            world.sleep(2 * MINUTE).await;
            assert_eq!(
                (server.text(RECORD), log.take()),
                (None, vec!["job dropped".to_owned()])
            );
        });
    }
}

#[test]
fn late_write_ends_after_keep_after_fifteen_minutes_or_with_its_client() {
    for (keep, outage, closes) in [(MINUTE, 70, false), (KEEP, 940, false), (KEEP, 70, true)] {
        simulate(move |world, server, _| async move {
            let (a, log) = observed(&world).await;
            a.locks
                .once("job", keep, |_| a.cut_off(&world, &server, outage))
                .await
                .unwrap();
            world.sleep(30 * SECOND).await;
            assert_eq!(log.take(), [""; 0]);
            if closes {
                a.locks.close().await;
            }
            world.sleep(SECOND * outage).await;
            assert_eq!(
                (server.text(RECORD), log.take()),
                (None, vec!["job dropped".to_owned()])
            );
        });
    }
}

#[test]
fn results_that_wait_are_bounded_in_bytes() {
    simulate(|world, server, [a, _]| async move {
        let started = Arc::new(AtomicU64::new(0));
        for number in 0..600 {
            let (locks, clock, started) = (a.locks.clone(), world.clone(), started.clone());
            a.client.spawn(async move {
                let work = async |_| {
                    started.fetch_add(1, Ordering::Relaxed);
                    clock.sleep(SECOND).await;
                    Ok::<_, Error>(vec![0_u8; 60_000])
                };
                drop(locks.once(format!("n{number}"), KEEP, work).await);
            });
        }
        world.sleep(SECOND / 2).await;
        let waiting = a.locks.lock("job").acquire().await.unwrap();
        let mut plan = Plan::new(a.locks.lock("job"), KEEP.into()).unwrap();
        server.server_mode(ServerMode::NoReplicas);
        world.sleep(3 * SECOND).await;
        let refusal = plan.begin(&waiting).await.unwrap_err();
        assert!(
            refusal.to_string().contains("too many results"),
            "{refusal}"
        );
        server.server_mode(ServerMode::Normal);
        world.sleep(5 * SECOND).await;
        assert!(plan.begin(&waiting).await.unwrap().is_none());
        assert_eq!(started.load(Ordering::Relaxed), 600);
    });
}

/// Callers retry while hosts are cut off, pause and come back. Every success must become the
/// record.
#[test]
fn rule_s26_random_outages_neither_repeat_nor_lose_a_payment() {
    for seed in seeds(60) {
        let mut sim = Sim::new(seed);
        let world = sim.world();
        let server = world.server("db", ServerModel::Redis8);
        sim.block_on(async move {
            let paid = Arc::new(Mutex::new(Vec::new()));
            for host in 0..3 {
                let this = Host::connect(&world, &server).await;
                let (world, server, paid) = (world.clone(), server.clone(), paid.clone());
                world.clone().spawn(async move {
                    for call in 0..12 {
                        let (name, receipt) = (format!("n{}", world.below(8)), 100 * host + call);
                        let (faulty, server, clock) = (this.clone(), server.clone(), world.clone());
                        let fault = async move {
                            clock.sleep(clock.up_to(12 * LATENCY)).await;
                            let seconds = clock.below(70) as u32;
                            faulty.cut_off(&clock, &server, seconds).await.unwrap();
                        };
                        if world.chance(500) {
                            world.spawn(fault);
                        }
                        let work = async |_| {
                            paid.lock().unwrap().push((name.clone(), receipt));
                            Ok::<_, Error>(receipt)
                        };
                        let request = this.locks.lock(&name).at_most_once().wait(5 * SECOND);
                        drop(request.once(KEEP, work).await);
                        world.sleep(world.up_to(MINUTE)).await;
                    }
                    // The client must outlive its writes.
                    pending::<()>().await;
                });
            }
            world.sleep(30 * MINUTE).await;
            let auditor = Host::connect(&world, &server).await;
            for name in (0..8).map(|number| format!("n{number}")) {
                let all = paid.lock().unwrap().clone().into_iter();
                let receipts = Vec::from_iter(all.filter(|it| it.0 == name).map(|it| it.1));
                let found = auditor
                    .locks
                    .once(&name, KEEP, async |_| Ok::<u64, Error>(999))
                    .await;
                let found = found.map(|it| Vec::from_iter((it.value != 999).then_some(it.value)));
                assert_eq!(found, Ok(receipts), "seed {seed}, {name}");
            }
        });
    }
}

#[test]
fn drain_that_cuts_off_the_work_of_a_leader_has_not_finished() {
    simulate(|world, _, _| async move {
        let (a, log) = observed(&world).await;
        let locks = a.locks.clone();
        a.client.spawn(async move {
            let send = |_| locks.once("mail", KEEP, |_| pending::<Result<(), Error>>());
            drop(locks.lock("outbox").lead(pending::<()>(), send).await);
        });
        world.sleep(SECOND).await;
        assert!(!a.locks.drain(25 * SECOND).await.finished);
        assert_eq!(log.take(), ["mail cut off"]);
    });
}

#[test]
fn drain_that_waits_in_vain_for_a_late_write_has_not_finished() {
    simulate(|world, server, [a, _]| async move {
        let outcome = a.once(options(), a.cut_off(&world, &server, 600)).await;
        assert_eq!(outcome, NOT_STORED);
        world.sleep(MINUTE).await;
        let drained = a.locks.drain(5 * SECOND).await;
        assert_eq!((drained.finished, drained.stored), (false, false));
    });
}

#[test]
fn record_without_a_result_is_a_warning_and_no_replay() {
    simulate(|world, _, [b, _]| async move {
        let (a, log) = observed(&world).await;
        leave_after(&world, SECOND, b.once(options().at_most_once(), pending())).await;
        assert_eq!(a.once(options(), forbidden()).await, INTERRUPTED);
        b.locks.forget("job").await.unwrap();
        let text = async |_| Ok::<_, Error>("text".to_owned());
        b.locks.once("job", KEEP, text).await.unwrap();
        assert!(a.once(options(), forbidden()).await.is_err());
        a.locks.once("job", KEEP, text).await.unwrap();
        assert_eq!(
            log.take(),
            ["job Interrupted", "job Unreadable", "job replayed"]
        );
    });
}

#[test]
fn interrupted_run_of_a_periodic_job_is_not_reported_as_its_last_success() {
    simulate(|world, _, [b, _]| async move {
        let (a, log) = observed(&world).await;
        let daily = || Period::hours(24);
        let request = b.locks.lock("job").at_most_once();
        let call = request.once(daily(), |_| pending::<Result<u64, Error>>());
        leave_after(&world, SECOND, call).await;
        assert!(a.locks.once("job", daily(), |_| forbidden()).await.is_err());
        assert_eq!(log.take(), ["job Interrupted"]);
    });
}
