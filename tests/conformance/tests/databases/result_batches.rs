//! One result of `once` does not harm another.

use std::sync::RwLock;
use std::sync::atomic::AtomicUsize;
use std::time::Instant;

use tenure_client::once::{MAX_RESULT_SIZE, Origin};
use tenure_support::assert_in_time;

use super::*;

fn once(locks: &BlockingLocks, name: &str, work: impl FnOnce() -> String) -> (String, Origin) {
    let request = locks.request(name).lease(10 * LONG).wait(LONG);
    let once = request.once(10 * LONG, |_| Ok::<_, Error>(work())).unwrap();
    (once.value, once.origin)
}

/// Lets the work of all names end together, after `before`. `after` runs when the first `awaited`
/// calls have returned. Checks that all results are stored.
fn end_together(
    locks: &BlockingLocks,
    names: &[String],
    value: &str,
    before: impl FnOnce(),
    awaited: usize,
    after: impl FnOnce(),
) {
    let (gate, started) = (&RwLock::new(()), &AtomicUsize::new(0));
    thread::scope(|scope| {
        let closed = gate.write().unwrap();
        let work = move || {
            started.fetch_add(1, Ordering::Relaxed);
            drop(gate.read());
            value.to_owned()
        };
        let calls = names
            .iter()
            .map(|name| scope.spawn(move || once(locks, name, work).1));
        let mut origins = Vec::from_iter(calls)
            .into_iter()
            .map(|call| call.join().unwrap());
        assert_in_time!(eventually(LONG, || started.load(Ordering::Relaxed) == names.len()));
        before();
        drop(closed);
        let ended_at = Instant::now();
        assert_in_time!(
            origins
                .by_ref()
                .take(awaited)
                .all(|origin| origin == Origin::Ran)
        );
        println!("{awaited} results took {:?}", ended_at.elapsed());
        after();
        assert_in_time!(origins.all(|origin| origin == Origin::Ran));
    });
}

fn names(start: &str, count: usize) -> Vec<String> {
    Vec::from_iter((0..count).map(|number| format!("{start}{number}")))
}

#[test]
fn blocked_results_do_not_delay_other_results_or_locks() {
    on_each_database(|kind, database| {
        let locks = &connect(database);
        let run = |sql: &str| drop(database.run(sql).unwrap());
        let (key, lock_table, unlock_table) = match kind {
            Database::PostgreSql => (
                "key",
                "begin; lock table tenure_results in share mode",
                "rollback",
            ),
            _ => ("name", "lock tables tenure_results read", "unlock tables"),
        };
        // If each of these commands waited for a second, the blocked calls would give up.
        let use_locks_then = |end: &str| {
            let started_at = Instant::now();
            for _ in 0..6 {
                let lock = locks.request("other").wait(LONG).acquire().unwrap();
                assert_eq!(lock.lost_timeout(Duration::from_millis(50)), None);
                lock.renew_now().unwrap();
                lock.release().unwrap();
            }
            println!("the locks took {:?}", started_at.elapsed());
            run(end);
        };
        // The second row is that of `once` in a transaction.
        let lock_rows = || {
            run(&format!(
                "begin; select '' from tenure_locks where {key} = 'lock:row18' for update;
            insert into tenure_results values ('lock:row19', '', 0)"
            ))
        };
        end_together(locks, &names("row", 20), "", lock_rows, 18, || {
            use_locks_then("rollback")
        });
        end_together(
            locks,
            &names("table", 40),
            "",
            || run(lock_table),
            0,
            || use_locks_then(unlock_table),
        );
    });
}

#[test]
fn large_results_fit_into_the_messages_of_the_server() {
    on_each_database(|kind, database| {
        let connect_with_limit = |bytes: usize| {
            if kind != Database::PostgreSql {
                let set = format!("set global max_allowed_packet = {bytes}");
                database.run(&set).unwrap();
            }
            let (proxy, locks) = connect_through_proxy(database);
            // The connection must last.
            proxy.refuse(true);
            (proxy, locks)
        };
        let (_proxy, locks) = connect_with_limit(256 << 10);
        let (names, value) = (names("", 40), "x".repeat(MAX_RESULT_SIZE));
        end_together(&locks, &names, &value, || (), names.len(), || ());
        assert!(once(&locks, "0", String::new) == (value.clone(), Origin::Stored));
        if kind != Database::PostgreSql {
            let (_proxy, locks) = connect_with_limit(64 << 10);
            assert_eq!(once(&locks, "large", || value).1, Origin::RanNotStored);
            assert_in_time!(once(&locks, "small", String::new).1 == Origin::Ran);
        }
    });
}

/// The client has a process of its own, so that nothing else counts for its memory.
#[test]
#[cfg(target_os = "linux")]
fn five_hundred_large_results_are_stored_within_256_mb() {
    const URL: &str = "TENURE_TEST_URL";
    let Ok(url) = env::var(URL) else {
        return on_each_database(|_, database| {
            let this = "result_batches::five_hundred_large_results_are_stored_within_256_mb";
            let mut client = Command::new(env::current_exe().unwrap());
            client.args(["--exact", this, "--nocapture"]);
            let output = client.env(URL, database.url()).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            let text = String::from_utf8_lossy(&output.stdout);
            let mut words = text.split_whitespace().skip_while(|word| *word != "VmHWM:");
            let peak_kb: u32 = words.nth(1).unwrap().parse().unwrap();
            println!("at most {peak_kb} kB");
            assert!(peak_kb < 256 << 10);
        });
    };
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let _entered = runtime.enter();
    let (config, names) = (Config::from_url(&url).unwrap(), names("", 500));
    let open = match url.starts_with("postgres") {
        true => tenure_postgres::open,
        false => tenure_mysql::open,
    };
    let locks = tenure_tokio::open_with(&config, open).unwrap();
    let all_started = Arc::new(tokio::sync::Barrier::new(names.len()));
    let calls = names.iter().map(|name| {
        let all_started = Arc::clone(&all_started);
        let request = locks.lock(name).lease(10 * LONG).wait(LONG);
        request.once(10 * LONG, async move |_| {
            all_started.wait().await;
            Ok::<_, Error>("x".repeat(MAX_RESULT_SIZE))
        })
    });
    runtime.block_on(async {
        let mut calls = tokio::task::JoinSet::from_iter(calls);
        while let Some(call) = calls.join_next().await {
            call.unwrap().unwrap();
        }
        for name in &names {
            let replay = locks
                .lock(name)
                .wait(LONG)
                .once(10 * LONG, async |_| Ok::<_, Error>(String::new()));
            assert_eq!(replay.await.unwrap().value.len(), MAX_RESULT_SIZE);
        }
    });
    println!("{}", std::fs::read_to_string("/proc/self/status").unwrap());
}
