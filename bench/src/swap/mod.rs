//! Compares Tenure on etcd with the Lock service of the same etcd, and with Tenure on Kubernetes.

mod clients;

use std::time::{Duration, Instant};

use tenure_support::servers::etcd;
#[cfg(feature = "swap")]
use tenure_support::servers::kubernetes;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use self::clients::Client;
use crate::BenchResult;
use crate::clients::{run_all, runtime};
use crate::measure::{Cost, cost_with, in_turns, median, medians};
use crate::table::{self, FigureRow, Unit};
use crate::workloads::rate_rows;

const ROUNDS: usize = 7;
/// The load of holders and waiters is measured over several of their renewals.
const IDLE_TIME: Duration = Duration::from_secs(20);
/// Long enough for a waiter to begin to wait. A new watch of etcd takes up to 100 ms to catch up.
const WAITER_START: Duration = Duration::from_millis(150);

const NOTES: &str = "\
Each etcd has one member. The one of Kubernetes has its data in memory, the other one on disk. All leases are 30 s, except that the Lock service gets no keep-alives. Server CPU on
Kubernetes includes its etcd. Pairs and hand-overs are medians, each in its turn; the other figures are single runs. Each waiter is fair unless it is called plain,
has a client of its own, and releases the lock at once.";

struct Contender {
    url: String,
    /// The process ids of its servers.
    servers: Vec<u32>,
}

pub(crate) fn compare(names: &[&str]) -> BenchResult<()> {
    let known = ["pairs", "hand-over", "held", "waiters", "crowd"];
    if let Some(unknown) = names.iter().find(|name| !known.contains(name)) {
        return Err(format!("there is no workload `{unknown}`").into());
    }
    let on_disk = tempfile::tempdir()?;
    let etcd = etcd::Server::start(&[&format!("--data-dir={}/data", on_disk.path().display())]);
    #[cfg(feature = "swap")]
    let namespace = kubernetes::Server::start(&[]).namespace(kubernetes::ALL_RIGHTS);
    let contenders = [
        (etcd.url(), vec![etcd.pid()]),
        (format!("http://{}", etcd.address), vec![etcd.pid()]),
        #[cfg(feature = "swap")]
        (
            namespace.url(),
            vec![namespace.server.pid(), namespace.server.etcd.pid()],
        ),
    ];
    let contenders = contenders.map(|(url, servers)| Contender { url, servers });
    let (runtime, is_wanted) = (runtime()?, |name| names.is_empty() || names.contains(&name));
    table::print_header(&["etcd", "service", "Kubernetes"][..contenders.len()]);
    if is_wanted("pairs") {
        table::print(&rate_rows(
            "One pair after another",
            &pairs(&runtime, &contenders, 1, 200)?,
        ));
        table::print(&rate_rows(
            "Pairs of 64 tasks",
            &pairs(&runtime, &contenders, 64, 10)?,
        ));
    }
    if is_wanted("hand-over") {
        let times = hand_overs(&runtime, &contenders)?;
        table::print(&[row("Hand-over", "time", times)]);
    }
    let in_each = |subject,
                   figures: &[&'static str],
                   measure: &dyn Fn(&Contender) -> BenchResult<Vec<f64>>| {
        let columns = contenders
            .iter()
            .map(measure)
            .collect::<BenchResult<Vec<_>>>()?;
        let row = |(at, figure): (usize, &&'static str)| {
            row(subject, figure, columns.iter().map(|it| it[at]))
        };
        table::print(&Vec::from_iter(figures.iter().enumerate().map(row)));
        BenchResult::Ok(())
    };
    if is_wanted("held") {
        for (subject, count) in [("100 held locks", 100), ("1,000 held locks", 1_000)] {
            in_each(subject, &["acquire all", "server CPU in 1 s"], &|it| {
                held(&runtime, it, count)
            })?;
        }
    }
    if is_wanted("waiters") {
        let figures = ["server CPU in 1 s", "serve each", "server CPU, each"];
        for (subject, count) in [("20 waiters", 20), ("200 waiters", 200)] {
            in_each(subject, &figures, &|it| waiters(&runtime, it, count))?;
        }
    }
    if is_wanted("crowd") {
        for (subject, count) in [("60 plain waiters", 60), ("200 plain waiters", 200)] {
            in_each(subject, &["serve each"], &|it| {
                let times = (0..3).map(|_| crowd(&runtime, it, count, 1));
                Ok(vec![median(
                    times.collect::<BenchResult<Vec<_>>>()?.into_iter(),
                )])
            })?;
        }
        in_each("2 clients in turns", &["serve each"], &|it| {
            Ok(vec![crowd(&runtime, it, 2, 200)?])
        })?;
    }
    println!("\n{NOTES}");
    Ok(())
}

fn row(
    subject: &'static str,
    figure: &'static str,
    values: impl IntoIterator<Item = f64>,
) -> FigureRow {
    FigureRow {
        subject,
        figure,
        unit: Unit::Seconds,
        values: values.into_iter().map(Some).collect(),
    }
}

impl Contender {
    fn connect(&self, runtime: &Runtime) -> BenchResult<Client> {
        runtime.block_on(Client::connect(self.url.clone()))
    }

    /// Returns the CPU time of the servers in each second, while the clients only keep what they
    /// have.
    fn idle_load(&self, runtime: &Runtime) -> BenchResult<f64> {
        let idle = cost_with(&self.servers, || {
            runtime.block_on(async { tokio::time::sleep(IDLE_TIME).await });
            Ok(1)
        })?;
        Ok(idle.server_cpu / idle.elapsed)
    }
}

/// Each task acquires and releases a lock of its own.
fn pairs(
    runtime: &Runtime,
    contenders: &[Contender],
    tasks: usize,
    times: usize,
) -> BenchResult<Vec<Cost>> {
    let clients = contenders.iter().map(|it| Ok((it, it.connect(runtime)?)));
    medians(
        ROUNDS,
        &mut clients.collect::<BenchResult<Vec<_>>>()?,
        |(contender, client)| {
            let task = |task| {
                let client = client.clone();
                async move {
                    for _ in 0..times {
                        client
                            .acquire(format!("pair-{task}"), false)
                            .await?
                            .release()
                            .await?;
                    }
                    Ok(())
                }
            };
            cost_with(&contender.servers, || {
                run_all(runtime, tasks, task).map(|_| tasks * times)
            })
        },
    )
}

/// Returns the time from the start of a release until a waiter in another client has the lock.
fn hand_overs(runtime: &Runtime, contenders: &[Contender]) -> BenchResult<Vec<f64>> {
    let clients = contenders
        .iter()
        .map(|it| Ok((it.connect(runtime)?, it.connect(runtime)?)));
    let times = in_turns(
        10 * ROUNDS,
        &mut clients.collect::<BenchResult<Vec<_>>>()?,
        |(holder, waiter)| {
            runtime.block_on(async {
                let (held, waiter) = (holder.acquire("turn".into(), false).await?, waiter.clone());
                let waiting = tokio::spawn(async move {
                    BenchResult::Ok((waiter.acquire("turn".into(), false).await?, Instant::now()))
                });
                tokio::time::sleep(WAITER_START).await;
                let released_at = Instant::now();
                held.release().await?;
                let (held, granted_at) = waiting.await??;
                held.release().await?;
                Ok((granted_at - released_at).as_secs_f64())
            })
        },
    )?;
    Ok(times
        .into_iter()
        .map(|times| median(times.into_iter()))
        .collect())
}

fn held(runtime: &Runtime, contender: &Contender, count: usize) -> BenchResult<Vec<f64>> {
    let (client, began) = (contender.connect(runtime)?, Instant::now());
    let held = run_all(runtime, count, |number| {
        let client = client.clone();
        async move { client.acquire(format!("held-{number}"), false).await }
    })?;
    let (time, load) = (began.elapsed(), contender.idle_load(runtime)?);
    for lock in held {
        runtime.block_on(lock.release())?;
    }
    Ok(vec![time.as_secs_f64(), load])
}

fn waiters(runtime: &Runtime, contender: &Contender, count: usize) -> BenchResult<Vec<f64>> {
    let held = runtime.block_on(contender.connect(runtime)?.acquire("queue".into(), true))?;
    let mut waiters = JoinSet::new();
    for _ in 0..count {
        let client = contender.connect(runtime)?;
        let take_turn = async move { client.acquire("queue".into(), true).await?.release().await };
        waiters.spawn_on(take_turn, runtime.handle());
        runtime.block_on(async { tokio::time::sleep(WAITER_START).await });
    }
    let load = contender.idle_load(runtime)?;
    let served = cost_with(&contender.servers, || {
        runtime.block_on(async {
            held.release().await?;
            while let Some(result) = waiters.join_next().await {
                result??;
            }
            Ok(count)
        })
    })?;
    Ok(vec![load, served.elapsed, served.server_cpu])
}

/// Returns the time for each grant, while plain waiters take the lock so many times each.
fn crowd(runtime: &Runtime, contender: &Contender, count: usize, times: usize) -> BenchResult<f64> {
    let held = runtime.block_on(contender.connect(runtime)?.acquire("crowd".into(), false))?;
    let mut waiters = JoinSet::new();
    for _ in 0..count {
        let client = contender.connect(runtime)?;
        let take_turns = async move {
            for _ in 0..times {
                client
                    .acquire("crowd".into(), false)
                    .await?
                    .release()
                    .await?;
            }
            BenchResult::Ok(client)
        };
        waiters.spawn_on(take_turns, runtime.handle());
    }
    runtime.block_on(async {
        tokio::time::sleep(10 * WAITER_START).await;
        let began = Instant::now();
        held.release().await?;
        let clients = waiters.join_all().await;
        let time = began.elapsed().as_secs_f64();
        clients.into_iter().collect::<BenchResult<Vec<_>>>()?;
        Ok(time / (count * times) as f64)
    })
}
