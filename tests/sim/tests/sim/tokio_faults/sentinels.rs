//! The failovers of sentinels and the errors of a server, for loops and for services.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure_client::{Config, Locks};
use tenure_core::{Answer, EventKind, LeaseConfig, Options, Step, Wait, WriteResult};
use tenure_sim::{FaultTest, SimHost, check_seeds};

use crate::tokio_faults::{LEASE, failure_of};

const FRAME: Duration = Duration::from_millis(200);

fn test() -> FaultTest {
    FaultTest::new(LEASE).sentinels().server_errors()
}

/// Writes a number in each frame, and reads it at once and after each grant.
fn write_and_read(host: SimHost) -> Result<(), Box<dyn Error>> {
    let name = host.name().to_owned();
    let mut driver = host.config().step_driver(host)?;
    let fenced = Options {
        fence_above: Some(0),
        ..Options::NONE
    };
    let lease = LeaseConfig::new(LEASE);
    let mut lock = driver.acquire(&name, lease, Wait::Forever, fenced)?;
    let key = driver.data_key(&name, "number")?;
    let (mut writes, mut reads) = (BTreeMap::new(), BTreeMap::new());
    let (mut done, mut number, mut due) = (BTreeMap::new(), 0u64, driver.now());
    loop {
        if driver.is_held(lock) && driver.now() >= due {
            (number, due) = (number + 1, driver.now() + FRAME);
            let write = driver.fenced_write(lock, &key, number.to_string())?;
            writes.insert(write, number);
            reads.insert(driver.fenced_read(&key), (write, number));
        }
        match driver.step() {
            Step::Lock(event)
                if matches!(event.kind, EventKind::Lost { .. } | EventKind::Failed(_)) =>
            {
                driver.release(event.id);
                lock = driver.acquire(&name, lease, Wait::Forever, fenced)?;
            }
            Step::Lock(event) if matches!(event.kind, EventKind::Acquired { .. }) => {
                if let Some((&write, &number)) = done.last_key_value() {
                    reads.insert(driver.fenced_read(&key), (write, number));
                }
            }
            Step::Query(query) => match (reads.remove(&query.id), query.result) {
                (Some((write, number)), Ok(Answer::Value(value))) => {
                    let read = str::from_utf8(value.as_deref().unwrap_or(b"0"))?.parse::<u64>()?;
                    assert!(
                        !writes.contains_key(&write),
                        "a read has overtaken its write"
                    );
                    assert!(
                        read >= number || !done.contains_key(&write),
                        "a write is lost"
                    );
                }
                (_, result) => {
                    let write = writes.remove_entry(&query.id);
                    done.extend(write.filter(|_| result == Ok(Answer::Written(WriteResult::Done))));
                }
            },
            Step::Sleep(mut how) => {
                how.at_most = how.at_most.min(FRAME);
                driver.host_mut().sleep(how);
            }
            _ => {}
        }
    }
}

#[test]
fn rule_s23_failover_loses_no_write_of_a_loop_and_lets_no_read_overtake_one() {
    check_seeds(0..2, |seed| {
        let report = test().run_loop(seed, write_and_read).report();
        for fault in [
            "planned failover",
            "is killed",
            "cut off from everybody",
            "errors",
        ] {
            assert!(report.contains(fault), "{fault}\n{report}");
        }
    });
}

/// Takes the next number of a counter again and again.
async fn issue_numbers(locks: Locks, issued: Arc<Mutex<BTreeSet<u64>>>) -> Result<(), String> {
    let round = async || {
        let lock = locks.lock("counter").fenced().acquire().await?;
        let key = lock.data_key("last")?;
        for _ in 0..10 {
            let last = lock.fenced_read(&key).await?;
            let number = 1 + last.map_or(0, |it| u64::from_be_bytes(it.try_into().unwrap()));
            lock.fenced_write(&key, number.to_be_bytes()).await?;
            assert!(issued.lock().unwrap().insert(number), "a number repeats");
        }
        Ok::<_, tenure_client::Error>(())
    };
    loop {
        if let Err(error @ tenure_client::Error::Misconfigured(_)) = round().await {
            return Err(error.to_string());
        }
        tokio::time::sleep(FRAME).await;
    }
}

#[test]
fn rule_s23_fenced_writes_of_a_service_survive_failovers_unless_it_trusts_the_primary() {
    let check = |test: FaultTest| {
        failure_of(|| {
            check_seeds(0..3, |seed| {
                let issued = Arc::default();
                test.run(seed, |locks| issue_numbers(locks, Arc::clone(&issued)));
                assert!(issued.lock().unwrap().len() > 50);
            });
        })
    };
    assert_eq!(check(test()), None);
    for url in ["redis+sentinel://x,y,z/own?replicas=0", "redis://primary"] {
        let failure = check(test().config(Config::from_url(url).unwrap()));
        assert!(
            failure
                .as_ref()
                .is_some_and(|it| it.contains("a number repeats")),
            "{url} {failure:?}"
        );
    }
}
