//! Three replicas run three jobs through crashes and outages, with clocks a minute apart. In every
//! other week, all runs fail on the replica whose clock is furthest ahead.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex};

use tenure_client::once::{Period, Schedule};
use tenure_sim::{Client, ServerHandle, ServerModel, Sim, World};
use tenure_support::runs_all_seeds;

use crate::schedule::{DAY, HOUR, NEW_YEAR, boot, secs, since_new_year};

const JOBS: [(&str, &str); 3] = [
    ("hourly", "1h"),
    ("nightly", "30 2 * * *"),
    ("monthly", "1mo"),
];
/// How far the fastest clock is ahead.
const SKEW: u64 = 120;

/// Returns the scheduled times of 2019 in Berlin, without the help of a calendar library.
fn scheduled_times(job: &str) -> Vec<u64> {
    // Summer time begins on day 89, which has no 02:30, and ends on day 299, which has two.
    let utc = |day: u64, time| day * DAY + time - HOUR * (1 + u64::from((90..=299).contains(&day)));
    let months = [31, 59, 90, 120, 151, 181, 212, 243, 273, 304, 334, 365];
    let night = |day| utc(day, 2 * HOUR + if day == 89 { 0 } else { 1_800 });
    match job {
        "hourly" => Vec::from_iter((0..=365 * 24).map(|hour| hour * HOUR)),
        "nightly" => Vec::from_iter((0..=365).map(night)),
        _ => months.map(|day| utc(day, 0)).to_vec(),
    }
}

/// A job, and the start of one of its periods.
type Slot = (&'static str, i64);

#[derive(Default)]
struct Log {
    /// The replica that runs each job now.
    running: BTreeMap<&'static str, usize>,
    /// The different records of a success that the store has had.
    records: BTreeMap<Slot, BTreeSet<Vec<u8>>>,
    runs: u32,
    killed_runs: u32,
    /// When no replica could run.
    blackouts: Vec<Range<u64>>,
}

#[derive(Clone)]
struct Site {
    world: World,
    server: ServerHandle,
    log: Arc<Mutex<Log>>,
}

/// Marks a job as running until its future is dropped.
struct Running(Site, &'static str);

impl Drop for Running {
    fn drop(&mut self) {
        if let Ok(mut log) = self.0.log.lock() {
            log.running.remove(self.1);
        }
    }
}

impl Site {
    fn start(&self, replica: usize) -> Client {
        let (client, locks) = boot(&self.world, SKEW - 60 * replica as u64);
        for (job, period) in JOBS {
            let period = period.parse::<Period>().unwrap();
            let schedule = Schedule::new(period.in_time_zone("Europe/Berlin").unwrap());
            let site = self.clone();
            let running = locks.lock(job).schedule(schedule, move |_, run| {
                let slot = (job, since_new_year(run.period.start));
                site.clone().work(replica, slot, run.attempt)
            });
            client.spawn(async { panic!("the loop has ended: {:?}", running.await) });
        }
        client
    }

    async fn work(self, replica: usize, slot: Slot, attempt: u32) -> Result<(), &'static str> {
        // Only a run replaces a record, so this sees every record.
        self.read_record(slot.0);
        {
            let mut log = self.log.lock().unwrap();
            assert!(!log.records.contains_key(&slot), "{slot:?} runs again");
            assert_eq!(log.running.insert(slot.0, replica), None, "{slot:?}");
            log.runs += 1;
        }
        let _running = Running(self.clone(), slot.0);
        self.world.sleep(self.world.up_to(secs(40))).await;
        let is_broken = replica == 0 && (self.world.now().as_secs() / (7 * DAY)).is_multiple_of(2);
        match is_broken || attempt == 1 && self.world.chance(200) {
            true => Err("the run fails"),
            false => Ok(()),
        }
    }

    fn read_record(&self, job: &'static str) {
        if let Some((record, _)) = self.server.text(&format!("lock:{{lock:{job}}}:result")) {
            let fields = Vec::from_iter(str::from_utf8(&record).unwrap().split(':'));
            assert_eq!(fields[1], "d");
            let start = fields[4].parse::<i64>().unwrap() / 1_000 - NEW_YEAR as i64;
            let mut log = self.log.lock().unwrap();
            log.records.entry((job, start)).or_default().insert(record);
        }
    }

    fn read_records(&self) {
        JOBS.iter().for_each(|(job, _)| self.read_record(job));
    }

    fn crash(&self, client: &Client) {
        client.link(&self.server, |link| link.silent = true);
        client.kill();
    }

    async fn blackout(&self, length: u64) {
        // A record can expire meanwhile.
        self.read_records();
        let now = self.world.now().as_secs();
        self.log.lock().unwrap().blackouts.push(now..now + length);
        self.world.sleep(secs(length)).await;
    }

    /// Starts the replicas, and aims faults at the moments at which their jobs run.
    async fn cause_faults(self) {
        let (world, server) = (&self.world, &self.server);
        let mut replicas = [0, 1, 2].map(|replica| self.start(replica));
        let targets = JOBS.iter().zip([150, 500, 1_000]).flat_map(|(job, odds)| {
            let times = scheduled_times(job.0).into_iter();
            times.filter(move |_| world.chance(odds))
        });
        for time in BTreeSet::from_iter(targets) {
            let Some(wait) = secs(time).checked_sub(world.now() + secs(SKEW + 2)) else {
                continue;
            };
            world.sleep(wait + world.up_to(secs(20))).await;
            let busy = self.log.lock().unwrap().running.values().last().copied();
            let (victim, length) = (busy.unwrap_or_default(), world.below(600));
            match world.below(20) {
                0 => {
                    replicas.iter().for_each(|client| self.crash(client));
                    self.blackout(30 * length).await;
                    replicas = [0, 1, 2].map(|replica| self.start(replica));
                }
                kind @ 1..=4 => {
                    server.stop();
                    self.blackout(length * if kind == 1 { 15 } else { 1 }).await;
                    server.start(true);
                }
                5..=7 => {
                    server.freeze();
                    self.blackout(length).await;
                    server.thaw();
                }
                8..=10 => {
                    replicas[victim].link(server, |link| link.silent = true);
                    world.sleep(secs(length)).await;
                    replicas[victim].link(server, |link| link.silent = false);
                }
                _ => {
                    self.log.lock().unwrap().killed_runs += u32::from(busy.is_some());
                    self.crash(&replicas[victim]);
                    world.sleep(secs(10 * length)).await;
                    replicas[victim] = self.start(victim);
                }
            }
        }
    }
}

fn simulate(days: Range<u64>) {
    let mut sim = Sim::new(1);
    let site = Site {
        world: sim.world(),
        server: sim.world().server("db", ServerModel::Valkey9),
        log: Arc::default(),
    };
    let times = days.start * DAY..days.end * DAY;
    sim.run_for(secs(times.start));
    site.world.spawn(site.clone().cause_faults());
    sim.run_for(secs(times.end - times.start + 6 * HOUR));
    site.read_records();

    let log = std::mem::take(&mut *site.log.lock().unwrap());
    for (job, _) in JOBS {
        let mut starts = scheduled_times(job);
        starts.retain(|start| times.contains(start));
        let mut missed = 0;
        for &start in &starts {
            let records = log.records.get(&(job, start as i64));
            let overlap =
                |it: &Range<u64>| it.end.min(start + HOUR).saturating_sub(it.start.max(start));
            // Ten minutes are enough for the lease of a killed run, and for two failures.
            let is_excused =
                || job == "hourly" && log.blackouts.iter().map(overlap).sum::<u64>() > HOUR - 600;
            match records.map_or(0, BTreeSet::len) {
                0 if is_excused() => missed += 1,
                count => assert_eq!(count, 1, "{job} at {start}"),
            }
        }
        let is_counted = |slot: &&Slot| slot.0 == job && times.contains(&(slot.1 as u64));
        let recorded = log.records.keys().filter(is_counted).count();
        println!("{job}: {recorded} periods with one success, {missed} lost in blackouts");
        assert!(recorded > 10 * missed && recorded + missed == starts.len());
    }
    let (runs, killed, blackouts) = (log.runs, log.killed_runs, log.blackouts.len());
    println!("{runs} runs, {killed} of them killed alone, {blackouts} blackouts");
    assert!(killed > 0 && blackouts > 0);
}

#[test]
fn jobs_have_one_success_in_each_period_around_both_changes_of_summer_time() {
    simulate(87..91);
    // Without optimization, this week takes a quarter of a minute.
    if runs_all_seeds() {
        simulate(298..305);
    }
}

#[test]
#[ignore = "slow without optimization: `cargo xtask verify year`"]
fn jobs_have_one_success_in_each_period_of_a_year() {
    simulate(0..365);
}
