//! What Tenure writes into Leases, and when they go away.

use std::assert_matches;
use std::time::{Duration, Instant};

use tenure_blocking::Error;
use tenure_support::clients::{ENDLESS, LONG, SHORT, Waiter, crash, hold, is_refused};
use tenure_support::{Attempted, wait_until};

use crate::{connect, leases, namespace, write_lease};

#[test]
fn kubectl_shows_the_holders_and_a_release_deletes_the_lease() {
    let namespace = namespace();
    let [one, two] =
        ["web-1", "web-2"].map(|it| connect(&format!("{}&label={it}", namespace.url())));
    let lock = hold(&one, "nightly-report");
    let readers = [&one, &two].map(|it| {
        it.request("data")
            .shared()
            .lease(ENDLESS)
            .acquire()
            .unwrap()
    });
    let table = namespace.kubectl(&["get", "leases"]);
    let words = Vec::from_iter(
        table
            .split_whitespace()
            .map(|it| it.split('_').next().unwrap()),
    );
    assert_eq!(
        [words[3], words[4], words[6], words[7]],
        ["data", "web-1,web-2", "nightly-report", "web-1"]
    );
    assert_eq!(
        namespace.field("nightly-report", ".spec.leaseDurationSeconds"),
        "601"
    );
    for lock in readers.into_iter().chain([lock]) {
        lock.release().unwrap();
    }
    assert_eq!(leases(&namespace), [""; 0]);
}

#[test]
fn lease_of_another_program_or_with_a_finalizer_is_freed_and_stays() {
    let namespace = namespace();
    let locks = connect(&namespace.url());
    write_lease(&namespace, "theirs", "leaseTransitions: 7");
    let held = [hold(&locks, "guarded"), hold(&locks, "theirs")];
    let finalizer = r#"-p={"metadata": {"finalizers": ["example.com/keep"]}}"#;
    namespace.kubectl(&["patch", "lease", "guarded", "--type=merge", finalizer]);
    for lock in held {
        lock.release().unwrap();
    }
    assert_eq!(leases(&namespace), ["guarded", "theirs"]);
    for name in ["guarded", "theirs"] {
        assert_eq!(namespace.field(name, ".spec.holderIdentity"), "");
    }
    assert_eq!(namespace.field("theirs", ".spec.leaseTransitions"), "7");
}

#[test]
fn rule_s13_names_that_need_a_hash_are_separate_locks_in_kubernetes() {
    let namespace = namespace();
    let (one, two) = (connect(&namespace.url()), connect(&namespace.url()));
    let [long, longer] = [300, 301].map(|length| "a".repeat(length));
    let looks_hashed = tenure_kubernetes::internal::name_of(b"A");
    let mut names = vec![
        "A",
        "a",
        "a/../b?%41",
        "ü \n",
        &long,
        &longer,
        &looks_hashed,
    ];
    let _held = Vec::from_iter(names.iter().map(|name| {
        one.request(*name)
            .lease(ENDLESS)
            .try_acquire()
            .acquired()
            .unwrap()
    }));
    assert_eq!(leases(&namespace).len(), names.len());
    assert!(names.iter().all(|name| is_refused(&two, name)));
    let listed = two.list("").unwrap();
    let mut listed = Vec::from_iter(
        listed
            .names
            .iter()
            .map(|(name, _)| str::from_utf8(name).unwrap()),
    );
    listed.sort_unstable();
    names.sort_unstable();
    assert_eq!(listed, names);
}

#[test]
fn rule_s27_one_attempt_of_a_new_process_takes_a_long_dead_lease() {
    let namespace = namespace();
    let url = |difference| format!("{}&max_clock_difference={difference}", namespace.url());
    let locks = connect(&url("2s"));
    let valid_until = crash(
        locks
            .request("ours")
            .lease(SHORT)
            .wait(LONG)
            .acquire()
            .unwrap(),
    );
    write_lease(
        &namespace,
        "theirs",
        "holderIdentity: them, leaseDurationSeconds: 3",
    );
    let new_process_gets = |name, difference| !is_refused(&connect(&url(difference)), name);
    wait_until("our Lease is free", || new_process_gets("ours", "2s"));
    assert!(Instant::now() >= valid_until + Duration::from_secs(2));
    wait_until("their timer has ended", || {
        assert!(!new_process_gets("theirs", "off"));
        new_process_gets("theirs", "2s")
    });
}

#[test]
fn rule_s27_waiter_applies_neither_its_own_lease_nor_its_wall_clock() {
    let namespace = namespace();
    let url = namespace.url() + "&max_clock_difference=0s";
    let _ours = hold(&connect(&url), "ours");
    // By the waiter's wall clock, this lease ended years ago.
    let spec =
        "holderIdentity: them, leaseDurationSeconds: 600, renewTime: '2001-01-01T00:00:00.000000Z'";
    write_lease(&namespace, "theirs", spec);
    let locks = connect(&url);
    for name in ["ours", "theirs"] {
        let request = locks.request(name).lease(Duration::from_secs(2));
        let error = request.wait(SHORT).acquire().unwrap_err();
        assert_matches!(error, Error::Taken { .. } | Error::Unavailable(_));
    }
}

#[test]
fn leases_of_crashed_clients_are_deleted_by_the_next_one() {
    let namespace = namespace();
    let url = namespace.url() + "&max_clock_difference=0s";
    let locks = connect(&url);
    let _held = hold(&locks, "held");
    // This client allows for clocks that differ by a minute.
    let wary = connect(&namespace.url()).request("wary").lease(SHORT);
    crash(wary.wait(LONG).acquire().unwrap());
    let taken_over = hold(&locks, "taken-over");
    namespace.kubectl(&[
        "label",
        "lease",
        "taken-over",
        "--overwrite",
        "tenure/keep-until=1",
    ]);
    write_lease(&namespace, "taken-over", "holderIdentity: them");
    crash(taken_over);
    write_lease(&namespace, "theirs", "");
    crash(
        locks
            .request("crashed")
            .lease(SHORT)
            .wait(LONG)
            .acquire()
            .unwrap(),
    );
    wait_until("the Lease is gone", || {
        let next = connect(&url);
        let lock = hold(&next, "next");
        let is_gone = namespace.field("crashed", ".metadata.name").is_empty();
        lock.release().unwrap();
        is_gone
    });
    assert_eq!(leases(&namespace), ["held", "taken-over", "theirs", "wary"]);
}

#[test]
fn waiters_for_several_leases_are_woken_by_one_watch() {
    let namespace = namespace();
    let (holder, locks) = (connect(&namespace.url()), connect(&namespace.url()));
    let start = |name| {
        (
            hold(&holder, name),
            crate::queued(&holder, name, locks.request(name).lease(ENDLESS)),
        )
    };
    let waiting = ["a", "b", "c", "e", "f"].map(start);
    let last = hold(&holder, "d");
    let plain = Waiter::start(locks.request("d"));
    for (lock, waiter) in waiting.into_iter().chain([(last, plain)]) {
        assert!(waiter.is_waiting());
        lock.release().unwrap();
        assert!(waiter.woken().is_held());
    }
}
