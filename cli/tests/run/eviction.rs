//! Records on a server that is a cache.

use std::time::Duration;

use tenure_support::{Client, key_of};

use crate::harness::Redis;
use crate::once::{parts, run, tenure};

fn start_cache(policy: &str) -> (Redis, Client) {
    let store = Redis::with_arguments(&["--maxmemory", "8mb", "--maxmemory-policy", policy]);
    let client = store.0.client().unwrap();
    (store, client)
}

/// Writes several times as much as the cache holds.
fn turn_over(client: &mut Client) {
    let page = "x".repeat(100_000);
    for number in 0..400 {
        let ttl = Some(Duration::from_hours(100 * 24));
        client.set(&format!("page{number}"), &page, ttl).unwrap();
    }
}

fn record_key(name: &str) -> String {
    format!("lock:{{{}}}:result", key_of(name))
}

#[test]
fn record_of_a_periodic_job_outlasts_a_volatile_policy() {
    let (store, mut client) = start_cache("volatile-random");
    let jobs = ["a --once-per 12mo", "b --once-per 12mo --at-most-once"];
    assert_eq!(jobs.map(|job| run(&store, job)), [(0, true); 2]);
    turn_over(&mut client);
    assert_eq!(jobs.map(|job| run(&store, job)), [(0, false); 2]);
    assert_eq!(run(&store, "c --once-per 12mo --at-most-once"), (0, true));
    assert_eq!(client.pttl(&record_key("c")).unwrap(), Some(Duration::MAX));
}

#[test]
fn other_records_keep_their_ttl() {
    for (policy, job) in [
        ("volatile-lru", "a --once 1h"),
        ("noeviction", "a --once-per 1d"),
    ] {
        let (store, mut client) = start_cache(policy);
        assert_eq!(run(&store, job), (0, true));
        let ttl = client.pttl(&record_key("a")).unwrap();
        assert!(ttl.is_some_and(|it| it < Duration::MAX), "{job}");
    }
}

#[test]
fn record_without_a_ttl_counts_only_until_its_time_is_over() {
    let (store, mut client) = start_cache("volatile-lru");
    let record = "tr1:d:86401000:259200000:86400000:old\n";
    client.set(&record_key("a"), record, None).unwrap();
    assert_eq!(run(&store, "a --once 1h"), (0, true));

    client.set(&record_key("retired"), record, None).unwrap();
    assert_eq!(tenure(&store, "forget retired", None).code(), Some(0));
    assert!(!client.exists(&record_key("retired")).unwrap());
}

#[test]
fn at_most_once_starts_no_work_whose_record_may_have_been_evicted() {
    for policy in ["volatile-random", "allkeys-random"] {
        let (store, mut client) = start_cache(policy);
        let pay = |name: &str| {
            let words = format!("run {name} --once 1d --at-most-once");
            parts(tenure(&store, &words, Some("echo ran")).output())
        };
        let (status, out, err) = pay("a");
        assert_eq!((status, &*out), (0, "ran\n"));
        assert!(err.contains("from its first eviction on"), "{err}");

        turn_over(&mut client);
        client.ok(&["FLUSHALL"]).unwrap();
        let (status, out, err) = pay("a");
        assert_eq!((status, &*out), (69, ""), "{err}");
        assert!(err.contains("may have forgotten an earlier run"), "{err}");

        // Plain `once` is not refused, and a record that exists still counts.
        assert_eq!(run(&store, "b --once 1d"), (0, true));
        assert_eq!(pay("b").0, 0);

        client.config_set("maxmemory-policy", "noeviction").unwrap();
        assert_eq!(pay("c"), (0, "ran\n".into(), String::new()));
    }
}

#[test]
fn record_of_a_periodic_job_outlasts_a_volatile_policy_that_the_server_hides() {
    let (store, mut client) = start_cache("volatile-random");
    client.ok(&["ACL", "SETUSER", "default", "-info"]).unwrap();
    assert_eq!(run(&store, "a --once-per 12mo"), (0, true));
    turn_over(&mut client);
    assert_eq!(run(&store, "a --once-per 12mo"), (0, false));

    assert_eq!(run(&store, "b --once 1h"), (0, true));
    assert!(client.pttl(&record_key("b")).unwrap() < Some(Duration::MAX));
}
