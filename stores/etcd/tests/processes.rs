//! Ten processes race for one lock on three members, while the leader is killed, frozen and cut off in turn.
//!
//! Each holder appends to a file, the witness, which is checked independently of Tenure. `TENURE_ETCD_FAULTS` sets the number of faults.

use std::env;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use tenure_blocking::{BlockingLock, BlockingRequest, Config, open_with};
use tenure_support::servers::etcd::Cluster;

const TEST: &str = "rule_s14_locks_stay_exclusive_and_held_while_the_etcd_leader_fails";
/// The environment variable that passes the parameters to a child process.
const VARIABLE: &str = "TENURE_ETCD_RACE";
const PROCESSES: usize = 10;
/// The longest time without a grant.
const LONG: Duration = Duration::from_secs(90);
/// How long a process holds the lock, so that a second holder would be seen.
const WORK: Duration = Duration::from_millis(50);
/// With the default lease, a lock has at least this much time left unless its renewal is overdue.
const LEFT_AT_RENEWAL: Duration = Duration::from_secs(21);

#[test]
fn rule_s14_locks_stay_exclusive_and_held_while_the_etcd_leader_fails() {
    if let Ok(parameters) = env::var(VARIABLE) {
        return compete(&parameters);
    }
    let faults = env::var("TENURE_ETCD_FAULTS").map_or(6, |count| count.parse().unwrap());
    let cluster = Cluster::start(&[]);
    let folder = tempfile::tempdir().unwrap();
    let witness = folder.path().join("witness");
    File::create(&witness).unwrap();
    let start = |number| Racer::start(number, &cluster.url_from(number), &witness);
    let mut racers: Vec<Racer> = (0..PROCESSES).map(start).collect();
    wait_for_lines(&witness, "ready", PROCESSES);

    let mut pauses = Vec::new();
    for fault in 0..faults {
        let leader = cluster.leader();
        let member = &cluster.members[leader];
        let began = Instant::now();
        match fault % 3 {
            0 => member.kill(),
            1 => member.freeze(true),
            _ => cluster.cut_off(Some(leader)),
        }
        cluster.leader_without(leader);
        wait_for_lines(&witness, "took", count(&witness, "took") + PROCESSES);
        pauses.push(began.elapsed());
        match fault % 3 {
            0 => member.restart(),
            1 => member.freeze(false),
            _ => cluster.cut_off(None),
        }
        // A read succeeds only after the member has caught up with the new leader.
        let has_rejoined = || {
            let read = member.ctl_command().args(["get", "any"]).output();
            read.unwrap().status.success()
        };
        assert!(tenure_support::eventually(LONG, has_rejoined));
        // A lock survives each single fault, but not an endless series in which every renewal meets the next one.
        for racer in &mut racers {
            writeln!(racer.0.stdin.as_mut().unwrap()).unwrap();
        }
        wait_for_lines(&witness, "recovered", (fault + 1) * PROCESSES);
    }

    for racer in &mut racers {
        drop(racer.0.stdin.take());
    }
    for racer in &mut racers {
        assert!(racer.0.wait().unwrap().success());
    }
    assert_eq!(count(&witness, "done"), PROCESSES);
    let grants = check(&fs::read_to_string(&witness).unwrap());
    pauses.sort();
    println!(
        "{faults} faults, {grants} grants; time from a fault to {PROCESSES} more grants: median {:?}, longest {:?}",
        pauses[pauses.len() / 2],
        pauses[pauses.len() - 1],
    );
}

/// A child process. It answers each line of input when no renewal is overdue, and stops racing when the input is closed.
struct Racer(Child);

impl Racer {
    fn start(number: usize, url: &str, witness: &Path) -> Racer {
        let child = Command::new(env::current_exe().unwrap())
            .args([TEST, "--exact", "--nocapture"])
            .env(VARIABLE, format!("{number} {url} {}", witness.display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn();
        Racer(child.unwrap())
    }
}

impl Drop for Racer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Takes the common lock again and again, and holds another lock all the time. Both have the default lease.
fn compete(parameters: &str) {
    let words: Vec<&str> = parameters.splitn(3, ' ').collect();
    let number: usize = words[0].parse().unwrap();
    let config = Config::from_url(words[1]).unwrap();
    let locks = open_with(&config, tenure_etcd::open).unwrap();
    let witness = File::options().append(true).open(words[2]).unwrap();
    let mut answers = witness.try_clone().unwrap();
    let write = |line: &str| {
        (&witness)
            .write_all(format!("{line}\n").as_bytes())
            .unwrap()
    };

    let own = acquire(&locks.lock(format!("own {number}")));
    let held = own.held();
    let input = thread::spawn(move || {
        for _ in io::stdin().lines().map_while(Result::ok) {
            while held.remaining() < LEFT_AT_RENEWAL {
                assert_eq!(held.lost_timeout(WORK), None);
            }
            answers.write_all(b"recovered\n").unwrap();
        }
    });
    write("ready");
    let request = match number % 2 {
        0 => locks.lock("common").fenced(),
        _ => locks.lock("common").fenced().fair(),
    };
    loop {
        let lock = acquire(&request);
        let fence = lock.fence().unwrap();
        write(&format!("took {fence}"));
        let lost = lock.lost_timeout(WORK);
        write(&format!("left {fence}"));
        assert_eq!(lost, None, "the common lock was lost");
        assert_eq!(own.lost_timeout(Duration::ZERO), None);
        // If a release fails, the client repeats it in the background.
        let _ = lock.release();
        if input.is_finished() {
            break;
        }
    }
    own.renew_now().unwrap();
    own.release().unwrap();
    locks.close_within(LONG);
    write("done");
}

fn acquire(request: &BlockingRequest) -> BlockingLock {
    let until = Instant::now() + 10 * LONG;
    loop {
        match request.clone().wait(LONG).acquire() {
            Ok(lock) => return lock,
            Err(error) => assert!(error.is_retryable() && Instant::now() < until, "{error}"),
        }
    }
}

fn count(witness: &Path, start: &str) -> usize {
    let log = fs::read_to_string(witness).unwrap();
    log.lines().filter(|line| line.starts_with(start)).count()
}

fn wait_for_lines(witness: &Path, start: &str, lines: usize) {
    let until = Instant::now() + LONG;
    while count(witness, start) < lines {
        assert!(Instant::now() < until, "too few lines say `{start}`");
        thread::sleep(WORK);
    }
}

/// Checks that no holds overlap and that fences grow. Returns the number of grants.
fn check(log: &str) -> usize {
    let (mut holder, mut last_fence, mut grants) = (None, 0, 0);
    for (event, fence) in log.lines().filter_map(|line| line.split_once(' ')) {
        let fence: u64 = fence.parse().unwrap();
        if event == "left" {
            assert_eq!(holder.take(), Some(fence));
            continue;
        }
        assert_eq!(holder.replace(fence), None, "{fence} is a second holder");
        assert!(fence > last_fence, "{fence} came after {last_fence}");
        last_fence = fence;
        grants += 1;
    }
    grants
}
