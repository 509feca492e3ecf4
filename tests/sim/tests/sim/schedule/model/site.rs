//! Runs the replicas of a case, causes its faults, and writes the log.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::UNIX_EPOCH;

use tenure_client::once::ScheduledRun;
use tenure_client::runtime::connect_with;
use tenure_client::{Config, Event, Locks, Observer};
use tenure_sim::{Client, ServerHandle, ServerModel, Sim, World};

use super::case::{Case, PERIODS, ms, pick};
use super::log::FaultKind::{self, *};
use super::log::{End, Fault, Log, NEVER, Report, Run};
use crate::schedule::{NEW_YEAR, is_interruption};

/// The Unix time at which the simulation begins.
const EPOCH: u64 = NEW_YEAR * 1_000;

const FAULT_KINDS: [FaultKind; 7] = [
    ServerStops,
    ServerFreezes,
    Partition,
    RepliesAreHeld,
    ConnectionIsCut,
    Deployment,
    Crash,
];

#[derive(Clone)]
pub(super) struct Site {
    world: World,
    server: ServerHandle,
    case: Case,
    log: Arc<Mutex<Log>>,
}

/// Logs the end of the run with this index when its future is dropped.
struct Running(Site, usize);

impl Drop for Running {
    fn drop(&mut self) {
        let Running(site, index) = self;
        if let Some(run) = site.log().runs.get_mut(*index) {
            run.time.end = site.now();
        }
    }
}

/// Logs the reports of the host with this index.
struct Reporter(Site, usize);

impl Observer for Reporter {
    fn event(&self, event: &Event<'_>) {
        let Reporter(ref site, host) = *self;
        if is_interruption(event) {
            let at = site.now();
            site.log().reports.push(Report { host, at });
        }
    }
}

impl Site {
    pub(super) fn run(sim: &mut Sim, case: &Case) -> Log {
        let site = Site {
            world: sim.world(),
            server: sim.world().server("db", ServerModel::Valkey9),
            case: case.clone(),
            log: Arc::default(),
        };
        site.world.spawn(site.clone().start_and_disturb());
        sim.run_for(ms(case.start_of(PERIODS) + 5_000));
        std::mem::take(&mut site.log())
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap()
    }

    fn now(&self) -> u64 {
        self.world.now().as_millis() as u64
    }

    fn period_at(&self, unix_ms: u64) -> u64 {
        (unix_ms - EPOCH) / self.case.period
    }

    fn start_host(&self, index: usize) -> (Client, Locks) {
        let host = self.case.hosts[index];
        let client = self.world.client();
        client.set_wall_clock(self.world.now() + ms(EPOCH + host.ahead));
        let latency = (ms(host.latency) / 2, ms(host.latency));
        client.link(&self.server, |link| link.latency = latency);

        let url = format!("redis://db/?polling_only={}", self.case.only_polls);
        let config = Config::from_url(&url).unwrap();
        let config = config.observe(Reporter(self.clone(), index));
        let (locks, driver) = connect_with(client.runtime(), &config).unwrap();
        client.spawn(driver);

        let site = self.clone();
        let request = locks.lock("job").options(self.case.options());
        client.spawn(async move {
            let delay = host.joins_at.saturating_sub(site.now());
            site.world.sleep(ms(delay)).await;
            let running = request.schedule(site.case.schedule(), |_, run| site.work(index, run));
            running.await.expect("no fault ends the loop");
        });
        (client, locks)
    }

    async fn work(&self, host: usize, run: ScheduledRun) -> Result<(), &'static str> {
        let start = run.period.start.duration_since(UNIX_EPOCH).unwrap();
        let index = self.log().runs.len();
        self.log().runs.push(Run {
            host,
            period: self.period_at(start.as_millis() as u64),
            attempt: run.attempt,
            time: self.now()..NEVER,
            end: End::CutOff,
            stored_success: self.stored_success(),
        });
        let _running = Running(self.clone(), index);

        let job = self.case.hosts[host].job;
        let (length, succeeds) = job.draw_run(&self.world, self.case.period);
        self.world.sleep(ms(length)).await;
        self.log().runs[index].end = if succeeds {
            End::Succeeded
        } else {
            End::Failed
        };
        succeeds.ok_or("the run fails")
    }

    fn stored_success(&self) -> Option<u64> {
        let (record, _) = self.server.text("lock:{lock:job}:result")?;
        match Vec::from_iter(std::str::from_utf8(&record).unwrap().split(':'))[..] {
            [_, "d", _, _, start, ..] => Some(self.period_at(start.parse().unwrap())),
            _ => None,
        }
    }

    async fn start_and_disturb(self) {
        let Site { world, case, .. } = &self;
        let mut hosts = Vec::from_iter((0..case.hosts.len()).map(|index| self.start_host(index)));

        // Most faults hit the start of a run.
        let times = (0..case.fault_count).map(|_| {
            let spread = pick(world, &[60, 600, case.period / 6, case.period]);
            case.start_of(1 + world.below(PERIODS - 4)) - 20 + world.below(spread)
        });
        for at in BTreeSet::from_iter(times) {
            let Some(wait) = at.checked_sub(self.now()) else {
                continue;
            };
            world.sleep(ms(wait)).await;

            let kind = pick(world, &FAULT_KINDS);
            let host = world.below(hosts.len() as u64) as usize;
            let time = at..NEVER;
            self.log().faults.push(Fault { kind, host, time });
            self.cause(kind, &hosts[host]).await;
            if matches!(kind, Deployment | Crash) {
                hosts[host] = self.start_host(host);
            }
            self.log().faults.last_mut().unwrap().time.end = self.now();
        }
    }

    async fn cause(&self, kind: FaultKind, (client, locks): &(Client, Locks)) {
        let Site { world, server, .. } = self;
        let longest = pick(world, &[2_000, 40_000, 2 * self.case.period]);
        let last = || world.sleep(world.up_to(ms(longest)));
        match kind {
            ServerStops => {
                server.stop();
                last().await;
                server.start(true);
            }
            ServerFreezes => {
                server.freeze();
                last().await;
                server.thaw();
            }
            Partition => {
                client.link(server, |link| link.silent = true);
                last().await;
                client.link(server, |link| link.silent = false);
            }
            RepliesAreHeld => {
                client.link(server, |link| link.holds_replies = true);
                last().await;
                client.link(server, |link| link.holds_replies = false);
            }
            ConnectionIsCut => client.cut(server),
            Deployment | Crash => {
                if kind == Deployment {
                    let grace = ms(20_000);
                    drop(locks.drain(grace));
                    world.sleep(grace).await;
                }
                // Its lock stays taken.
                client.link(server, |link| link.silent = true);
                client.kill();
                last().await;
            }
        }
    }
}
