//! Ten processes race for one lock on three members, while the leader is killed, frozen and cut off
//! in turn.
//!
//! A witness checks the holders. `TENURE_ETCD_FAULTS` sets the number of faults.

use std::time::{Duration, Instant};
use std::{env, io, thread};

use tenure_blocking::{BlockingLock, BlockingRequest, Config, open_with};
use tenure_support::eventually;
use tenure_support::process::Process;
use tenure_support::servers::etcd::Cluster;
use tenure_support::witness::Witness;

const TEST: &str = "rule_s14_locks_stay_exclusive_and_held_while_the_etcd_leader_fails";
const PROCESSES: usize = 10;
/// The longest time without a grant.
const LONG: Duration = Duration::from_secs(90);
/// How long a process holds the lock, so that a second holder would be seen.
const WORK: Duration = Duration::from_millis(50);
/// With the default lease, a lock has at least this much time left unless its renewal is overdue.
const LEFT_AT_RENEWAL: Duration = Duration::from_secs(21);

#[test]
fn rule_s14_locks_stay_exclusive_and_held_while_the_etcd_leader_fails() {
    if let Some((witness, words)) = Witness::of_parent() {
        return compete(&witness, words[0].parse().unwrap(), &words[1]);
    }
    let faults = env::var("TENURE_ETCD_FAULTS").map_or(6, |count| count.parse().unwrap());
    let cluster = Cluster::start(&[]);
    let witness = Witness::start();
    let start =
        |number: usize| witness.spawn(TEST, &[&number.to_string(), &cluster.url_from(number)]);
    let racers = Vec::from_iter((0..PROCESSES).map(start));
    let grants = || witness.log().holds().len();
    let wait_for_notes = |kind, count| {
        let have_come = eventually(LONG, || witness.log().notes(kind).len() >= count);
        assert!(have_come, "too few are {kind}");
    };
    wait_for_notes("ready", PROCESSES);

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
        let goal = grants() + PROCESSES;
        assert!(eventually(LONG, || grants() >= goal));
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
        let has_rejoined = eventually(LONG, has_rejoined);
        assert!(has_rejoined, "after fault {fault}:\n{}", member.log());
        // A lock survives each single fault, but not an endless series in which every renewal meets
        // the next one.
        racers.iter().for_each(|racer| racer.tell(""));
        wait_for_notes("recovered", (fault + 1) * PROCESSES);
    }

    racers.iter().for_each(Process::close_input);
    assert!(racers.iter().all(|racer| racer.wait(4 * LONG).success()));
    assert_eq!(witness.log().notes("done").len(), PROCESSES);
    let grants = grants();
    pauses.sort();
    println!(
        "{faults} faults, {grants} grants; time from a fault to {PROCESSES} more grants: median {:?}, longest {:?}",
        pauses[pauses.len() / 2],
        pauses[pauses.len() - 1],
    );
}

/// Takes the common lock again and again, and holds another lock all the time. Both have the
/// default lease.
///
/// Answers each line of input when no renewal is overdue, and stops when the input is closed.
fn compete(witness: &Witness, number: usize, url: &str) {
    let locks = open_with(&Config::from_url(url).unwrap(), tenure_etcd::open).unwrap();
    let (answers, _) = Witness::of_parent().unwrap();

    let own = acquire(&locks.request(format!("own {number}")));
    let held = own.held();
    let input = thread::spawn(move || {
        for _ in io::stdin().lines().map_while(Result::ok) {
            while held.remaining() < LEFT_AT_RENEWAL {
                assert_eq!(held.lost_timeout(WORK), None);
            }
            answers.note("recovered", "");
        }
    });
    witness.note("ready", "");
    let request = match number % 2 {
        0 => locks.request("common").fenced(),
        _ => locks.request("common").fenced().fair(),
    };
    loop {
        let lock = acquire(&request);
        assert!(lock.fence().is_some());
        witness.watch(&lock.held(), 1, || thread::sleep(WORK));
        assert_eq!(lock.check(), Ok(()), "the common lock was lost");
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
    witness.note("done", "");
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
