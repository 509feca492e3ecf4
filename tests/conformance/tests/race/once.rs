//! Processes call `once` at the same time, and are killed meanwhile. A witness shows what has run.
//!
//! The result of a run is its own number.

use std::os::unix::process::ExitStatusExt as _;
use std::sync::atomic::{AtomicU64, Ordering};

use mysql_async::prelude::Queryable as _;
use tenure_client::once::Origin;
use tenure_support::process::{Signal, signal};
use tenure_support::servers::redis::ruvio::Ruvio;
use tenure_support::witness::random;
use tenure_support::{Cluster, eventually};

use super::*;

const NAME: &str = "once_holds_across_processes_and_kills";
const PROCESSES: usize = 5;
const CALLERS: usize = 10;
const NAMES: u64 = 500;
const KEEP: Duration = Duration::from_hours(1);
/// After this time, a process that gets no results gives up.
const LONG: Duration = Duration::from_mins(4);

pub(crate) fn trials() -> Vec<Trial> {
    let name = |store: &str| format!("{NAME}::{store}");
    let mut trials = vec![named_trial(name("SQLite"), || {
        let folder = TempDir::new()?;
        check(&format!(
            "sqlite:{}",
            folder.path().join("locks.db").display()
        ))
    })];
    // The scenarios cover the differences between the versions.
    let selected = ServerVersion::selected();
    let first_and_last = selected.first().zip(selected.last());
    if let Some((&single, &clustered)) = first_and_last {
        trials.push(named_trial(name(&single.to_string()), move || {
            check(&Server::start(single, &[])?.url())
        }));
        trials.push(named_trial(
            name(&format!("{clustered}-cluster")),
            move || check(&Cluster::setup(clustered).shape(3, 0).start()?.url()),
        ));
    }
    for kind in Database::ALL {
        trials.push(named_trial(name(kind.name()), move || {
            let database = InDatabase::on_own_server(kind)?;
            check(&database.url())?;
            transactions_have_exactly_one_effect(&database)
        }));
    }
    trials.extend(swap_trials(NAME, check));
    // Ruvio has only plain locks, so this is its only race.
    let on_ruvio = || check(&Ruvio::start("memory")?.url());
    trials.push(named_trial(format!("ruvio::{NAME}"), on_ruvio).with_ignored_flag(true));
    trials
}

fn check(url: &str) -> Outcome {
    // Create the tables before the processes start.
    connect(url)?;
    concurrent_callers_share_one_run(url);
    runs_never_overlap(url);
    Ok(())
}

fn concurrent_callers_share_one_run(url: &str) {
    let witness = run_processes("together", url);
    let log = witness.log();
    let results = Vec::from_iter(log.results("one"));
    assert_eq!(results, [results[0]; PROCESSES * CALLERS]);
    assert_eq!(log.notes("began"), [format!("one {}", results[0])]);
}

fn runs_never_overlap(url: &str) {
    let witness = run_processes("leases", url);
    let effects = witness.log().notes("effect").to_vec();
    for result in results("leases", &witness) {
        assert!(effects.contains(&result), "{result} had no effect");
    }
    println!("with leases: {} effects", effects.len());
}

fn transactions_have_exactly_one_effect(database: &InDatabase) -> Outcome {
    database.run("create table effects (effect varchar(100))")?;
    let witness = run_processes("transactions", &database.url());
    let mut effects = database.run("select effect from effects")?;
    let mut results = results("transactions", &witness);
    effects.sort();
    results.sort();
    assert_eq!(effects, results);
    Ok(())
}

fn names(mode: &str) -> impl Iterator<Item = String> {
    (0..NAMES).map(move |number| format!("{mode}-{number}"))
}

/// Returns each name with its result.
fn results(mode: &str, witness: &Witness) -> Vec<String> {
    let log = witness.log();
    let with_result = |name: String| format!("{name} {}", log.results(&name).next().unwrap());
    names(mode).map(with_result).collect()
}

/// Runs the processes, and starts each again until it ends by itself.
fn run_processes(mode: &str, url: &str) -> Witness {
    let (witness, kills) = (Witness::start(), AtomicU64::new(0));
    let supervise = || {
        let process = witness.spawn(NAME, &[mode, url]);
        while process.wait(2 * LONG).signal() == Some(Signal::KILL.as_raw()) {
            kills.fetch_add(1, Ordering::Relaxed);
            process.restart();
        }
        assert!(process.ended().unwrap().success());
    };
    thread::scope(|scope| (0..PROCESSES).for_each(|_| drop(scope.spawn(supervise))));
    assert!(mode == "together" || kills.into_inner() > 0);
    witness
}

/// Runs the callers of one child process.
pub(crate) fn child(mode: &str, url: &str, witness: Witness) -> Outcome {
    let child = Child {
        witness,
        names: names(mode).collect(),
        runs: AtomicU64::new(0),
        last_run: 20 + random() % 50,
        until: Instant::now() + LONG,
    };
    let locks = (mode != "transactions").then(|| connect(url)).transpose()?;
    // An API server takes several milliseconds for each request, and all callers share it.
    let lease = Duration::from_millis(if url.starts_with("kubernetes") {
        4_000
    } else {
        500
    });
    let call = || match &locks {
        Some(locks) if mode == "together" => child.call_together(locks),
        Some(locks) => child.call_with_leases(locks, lease),
        None => {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            match url.starts_with("postgres") {
                true => runtime.block_on(child.call_on_postgres(url)),
                false => runtime.block_on(child.call_on_mysql(url)),
            }
        }
    };
    // Each caller with transactions needs a connection.
    let count = if locks.is_some() { CALLERS } else { 3 };
    thread::scope(|scope| {
        let callers = Vec::from_iter((0..count).map(|_| scope.spawn(call)));
        callers
            .into_iter()
            .try_for_each(|caller| caller.join().unwrap())
    })?;
    Ok(())
}

struct Child {
    witness: Witness,
    names: Vec<String>,
    runs: AtomicU64,
    /// The process is killed at a random instant soon after it has begun this many runs.
    last_run: u64,
    until: Instant,
}

impl Child {
    fn call_together(&self, locks: &BlockingLocks) -> Outcome {
        self.witness.note("called", "");
        let once = locks
            .request("one")
            .lease(LONG)
            .wait(LONG)
            .once(KEEP, |_| {
                let run = self.begin("one");
                let have_called =
                    || self.witness.log().notes("called").len() == PROCESSES * CALLERS;
                assert!(eventually(LONG, have_called), "callers are missing");
                Ok::<_, Failure>(run)
            })?;
        self.witness.result("one", once.value);
        Ok(())
    }

    fn call_with_leases(&self, locks: &BlockingLocks, lease: Duration) -> Outcome {
        while let Some(names) = self.open_names() {
            for name in names {
                let request = locks.request(&name).lease(lease).wait(SHORT_LEASE);
                let once = request.once(KEEP, |held| {
                    let run = self.begin(&name);
                    let work = Duration::from_micros(run % 5_000);
                    self.witness.watch(&held, 1, || thread::sleep(work));
                    self.witness.note("effect", &format!("{name} {run}"));
                    Ok::<_, Error>(run)
                });
                match once {
                    Ok(once) if once.origin != Origin::RanNotStored => {
                        self.witness.result(&name, once.value)
                    }
                    Err(error) if !error.is_retryable() => return Err(error.into()),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    async fn call_on_postgres(&self, url: &str) -> Outcome {
        let (mut client, connection) = tokio_postgres::connect(url, tokio_postgres::NoTls).await?;
        tokio::spawn(connection);
        while let Some(names) = self.open_names() {
            for name in names {
                let mut transaction = client.transaction().await?;
                let once = tenure_postgres::transaction::once(
                    &mut transaction,
                    &name,
                    KEEP,
                    async |transaction| {
                        let run = self.begin(&name);
                        transaction
                            .execute(
                                "insert into effects values ($1)",
                                &[&format!("{name} {run}")],
                            )
                            .await?;
                        Ok::<_, Failure>(run)
                    },
                );
                let run = once.await?.value;
                transaction.commit().await?;
                self.witness.result(&name, run);
            }
        }
        Ok(())
    }

    async fn call_on_mysql(&self, url: &str) -> Outcome {
        let mut conn = mysql_async::Conn::from_url(url).await?;
        while let Some(names) = self.open_names() {
            for name in names {
                let mut transaction = conn
                    .start_transaction(mysql_async::TxOpts::default())
                    .await?;
                let once = tenure_mysql::transaction::once(
                    &mut transaction,
                    &name,
                    KEEP,
                    async |transaction| {
                        let run = self.begin(&name);
                        transaction
                            .exec_drop("insert into effects values (?)", (format!("{name} {run}"),))
                            .await?;
                        Ok::<_, Failure>(run)
                    },
                );
                let run = once.await?.value;
                transaction.commit().await?;
                self.witness.result(&name, run);
            }
        }
        Ok(())
    }

    /// Returns a few random names for which nobody has got a result. `None` if all have one.
    /// Callers often choose the same name.
    fn open_names(&self) -> Option<Vec<String>> {
        assert!(Instant::now() < self.until, "results are missing");
        let log = self.witness.log();
        let is_open = |name: &&String| log.results(name).next().is_none();
        let open = Vec::from_iter(self.names.iter().filter(is_open));
        let choose = |_| open[random() as usize % open.len()].clone();
        (!open.is_empty()).then(|| (0..open.len().min(10)).map(choose).collect())
    }

    /// Records the start of a run, and returns its number.
    fn begin(&self, name: &str) -> u64 {
        if self.runs.fetch_add(1, Ordering::Relaxed) == self.last_run {
            thread::spawn(|| {
                thread::sleep(Duration::from_micros(random() % 5_000));
                signal(std::process::id(), Signal::KILL)
            });
        }
        let run = random();
        self.witness.note("began", &format!("{name} {run}"));
        run
    }
}
