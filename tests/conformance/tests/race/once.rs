//! Processes call `once` at the same time, and are killed meanwhile. They append lines to a file, the witness, which shows what has run.
//!
//! A line is `EVENT NAME RUN`. The result of a run is its own number.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use mysql_async::prelude::Queryable as _;
use rustix::process::{Signal, getpid, kill_process};
use tenure_client::once::Origin;
use tenure_support::Cluster;

use super::*;

const NAME: &str = "once_holds_across_processes_and_kills";
const PROCESSES: usize = 5;
const CALLERS: usize = 10;
const NAMES: u64 = 500;
const KEEP: Duration = Duration::from_secs(3_600);
/// After this time, a process that gets no results gives up.
const LONG: Duration = Duration::from_secs(240);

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
    trials
}

fn check(url: &str) -> Outcome {
    // Create the tables before the processes start.
    connect(url)?;
    concurrent_callers_share_one_run(url)?;
    runs_never_overlap(url)
}

fn concurrent_callers_share_one_run(url: &str) -> Outcome {
    let (log, _) = run_processes("together", url)?;
    let runs = Vec::from_iter(events(&log, "began"));
    assert_eq!(runs.len(), 1, "{log}");
    assert_eq!(
        Vec::from_iter(events(&log, "got")),
        [runs[0]; PROCESSES * CALLERS]
    );
    Ok(())
}

fn runs_never_overlap(url: &str) -> Outcome {
    let (log, kills) = run_processes("leases", url)?;
    // A process that has stalled for a whole lease knows it, and its lines may be out of order.
    let [began_in_time, ended_in_time, effects] =
        ["held", "still-held", "ended"].map(|event| events(&log, event).collect::<HashSet<_>>());
    let (mut running, mut done) = (HashSet::new(), HashSet::new());
    for (event, run @ (name, _)) in lines(&log) {
        match event {
            "began" if began_in_time.contains(&run) => {
                assert!(!running.contains(name), "{run:?} overlaps another run");
                assert!(!done.contains(name), "{run:?} began after a result");
                running.extend(ended_in_time.contains(&run).then_some(name));
            }
            "ended" if ended_in_time.contains(&run) => _ = running.remove(name),
            "got" => _ = done.insert(name),
            _ => {}
        }
    }
    assert!(results(&log).is_subset(&effects));
    println!("with leases: {kills} kills, {} effects", effects.len());
    Ok(())
}

fn transactions_have_exactly_one_effect(database: &InDatabase) -> Outcome {
    database.run("create table effects (effect varchar(100))")?;
    let (log, kills) = run_processes("transactions", &database.url())?;
    let mut effects = database.run("select effect from effects")?;
    let mut results = Vec::from_iter(
        results(&log)
            .iter()
            .map(|(name, run)| format!("{name} {run}")),
    );
    effects.sort();
    results.sort();
    assert_eq!(effects, results);
    println!(
        "in transactions: {kills} kills, {} runs, {} effects",
        events(&log, "began").count(),
        effects.len()
    );
    Ok(())
}

/// Returns each name with its result. All callers must have got the same one.
fn results(log: &str) -> HashSet<(&str, &str)> {
    let results = HashSet::from_iter(events(log, "got"));
    let by_name: HashMap<&str, &str> = results.iter().copied().collect();
    assert_eq!([by_name.len(), results.len()], [NAMES as usize; 2]);
    results
}

fn lines(log: &str) -> impl Iterator<Item = (&str, (&str, &str))> {
    let lines = log
        .lines()
        .filter_map(|line| line.trim_end().split_once(' '));
    lines.filter_map(|(event, run)| Some((event, run.split_once(' ')?)))
}

fn events<'a>(log: &'a str, wanted: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
    lines(log).filter_map(move |(event, run)| (event == wanted).then_some(run))
}

/// Runs the processes, and starts each again until it ends by itself. Returns the witness and the number of kills.
fn run_processes(mode: &str, url: &str) -> Result<(String, usize), Failure> {
    let folder = TempDir::new()?;
    let witness = folder.path().join("witness");
    let supervise = || -> Result<usize, Failure> {
        let mut kills = 0;
        loop {
            let ended = Command::new(env::current_exe()?)
                .args(["call-once", mode, url])
                .arg(&witness)
                .output()?;
            match ended.status.signal() {
                Some(signal) if signal == Signal::KILL.as_raw() => kills += 1,
                _ if ended.status.success() => return Ok(kills),
                _ => return Err(String::from_utf8_lossy(&ended.stderr).into()),
            }
        }
    };
    let kills = thread::scope(|scope| {
        let processes = [(); PROCESSES].map(|()| scope.spawn(supervise));
        processes
            .into_iter()
            .map(|process| process.join().unwrap())
            .sum::<Result<usize, _>>()
    })?;
    assert!(mode == "together" || kills > 0);
    Ok((fs::read_to_string(witness)?, kills))
}

/// Runs the callers of one child process.
pub(crate) fn child(mode: &str, url: &str, witness: &str) -> Outcome {
    let child = Child {
        witness: File::options().create(true).append(true).open(witness)?,
        path: witness.into(),
        open: Mutex::new((
            File::open(witness)?,
            (0..NAMES)
                .map(|number| format!("{mode}-{number}"))
                .collect(),
        )),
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
    witness: File,
    path: PathBuf,
    /// The unread part of the witness, and the names that have no result before it.
    open: Mutex<(File, HashSet<String>)>,
    runs: AtomicU64,
    /// The process is killed at a random instant soon after it has begun this many runs.
    last_run: u64,
    until: Instant,
}

impl Child {
    fn call_together(&self, locks: &BlockingLocks) -> Outcome {
        self.write("called", "one", 0);
        let once = locks.lock("one").lease(LONG).wait(LONG).once(KEEP, |_| {
            let run = self.begin("one");
            while events(&fs::read_to_string(&self.path)?, "called").count() < PROCESSES * CALLERS {
                assert!(Instant::now() < self.until, "callers are missing");
                thread::sleep(Duration::from_millis(10));
            }
            Ok::<_, Failure>(run)
        })?;
        self.write("got", "one", once.value);
        Ok(())
    }

    fn call_with_leases(&self, locks: &BlockingLocks, lease: Duration) -> Outcome {
        while let Some(names) = self.open_names()? {
            for name in names {
                let request = locks.lock(&name).lease(lease).wait(SHORT_LEASE);
                let once = request.once(KEEP, |held| {
                    let run = self.begin(&name);
                    let write_if_held =
                        |event| held.is_held().then(|| self.write(event, &name, run));
                    write_if_held("held");
                    thread::sleep(Duration::from_micros(run % 5_000));
                    self.write("ended", &name, run);
                    write_if_held("still-held");
                    Ok::<_, Error>(run)
                });
                match once {
                    Ok(once) if once.origin != Origin::RanNotStored => {
                        self.write("got", &name, once.value)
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
        while let Some(names) = self.open_names()? {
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
                self.write("got", &name, run);
            }
        }
        Ok(())
    }

    async fn call_on_mysql(&self, url: &str) -> Outcome {
        let mut conn = mysql_async::Conn::from_url(url).await?;
        while let Some(names) = self.open_names()? {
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
                self.write("got", &name, run);
            }
        }
        Ok(())
    }

    /// Returns a few random names for which nobody has got a result. `None` if all have one. Callers often choose the same name.
    fn open_names(&self) -> Result<Option<Vec<String>>, Failure> {
        assert!(Instant::now() < self.until, "results are missing");
        let (witness, open) = &mut *self.open.lock().unwrap();
        let new_lines = io::read_to_string(witness)?;
        for (name, _) in events(&new_lines, "got") {
            open.remove(name);
        }
        let open = Vec::from_iter(&*open);
        let choose = |_| open[random() as usize % open.len()].clone();
        Ok((!open.is_empty()).then(|| (0..open.len().min(10)).map(choose).collect()))
    }

    /// Records the start of a run, and returns its number.
    fn begin(&self, name: &str) -> u64 {
        if self.runs.fetch_add(1, Ordering::Relaxed) == self.last_run {
            thread::spawn(|| {
                thread::sleep(Duration::from_micros(random() % 5_000));
                kill_process(getpid(), Signal::KILL)
            });
        }
        let run = random();
        self.write("began", name, run);
        run
    }

    /// A kill can cut a line that crosses a page of the file. So all lines have the same size, which divides that of a page.
    fn write(&self, event: &str, name: &str, run: u64) {
        let line = format!("{:63}\n", format!("{event} {name} {run}"));
        (&self.witness).write_all(line.as_bytes()).unwrap();
    }
}

fn random() -> u64 {
    RandomState::new().hash_one(0)
}
