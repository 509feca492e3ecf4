//! Checks that released commands and a busy client of this checkout share one lock as permits,
//! readers and writers.

use std::fs;
use std::thread;
use std::time::Duration;

use futures_util::future::join_all;
use tenure_blocking::{Config, open_with};
use tenure_support::servers::mysql::{galera, on_both};

use crate::shell::{self, Version::Released};

const LIMIT: usize = 4;
const LONG: Duration = Duration::from_mins(1);

/// Each holder has a file, and counts the files. A writer must be alone.
const OLD_HOLDERS: &str = r#"
    hold='touch $HOLDERS/$$; sleep 0.02; count=$(ls $HOLDERS | wc -l); rm $HOLDERS/$$; test $count -le'
    for round in $(seq 5); do
        old run permits --limit 4 --wait 1m -c "$hold 4" & first=$!
        old run permits --shared --wait 1m -c "$hold 99" & second=$!
        old run permits --fair --wait 1m -c "$hold 1"
        wait $first
        wait $second
    done
"#;

#[test]
fn release_and_batches_of_this_checkout_keep_one_limit() {
    on_both(|server| race(&server.url(), &server.url()));

    let nodes = galera();
    let config = Config::from_url(&nodes[0].url()).unwrap();
    let locks = open_with(&config, tenure_conformance::open).unwrap();
    drop(locks.acquire("creates the tables").unwrap());
    nodes[1].sql("set wsrep_sync_wait = 1; select 1 from tenure_locks");
    race(&nodes[0].url(), &nodes[1].url());
}

fn race(old_url: &str, new_url: &str) {
    let holders = tempfile::tempdir().unwrap();
    let config = Config::from_url(new_url).unwrap();
    let locks = open_with(&config, tenure_conformance::open).unwrap();
    locks.ready().unwrap();
    let request = locks.into_async().lock("permits").fair().wait(LONG);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();

    let hold = async |task: usize| {
        let (request, limit) = match task {
            0 => (request.clone(), 1),
            1 => (request.clone().shared(), usize::MAX),
            _ => (request.clone().limit(LIMIT as u32), LIMIT),
        };
        let lock = request.acquire().await.unwrap();
        let file = holders.path().join(format!("task{task}"));
        fs::write(&file, "").unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
        let count = fs::read_dir(&holders).unwrap().count();
        assert!(count <= limit, "{count} holders");
        fs::remove_file(file).unwrap();
        lock.release().await.unwrap();
    };
    let variables = [
        ("TENURE_STORE", old_url.to_owned()),
        ("HOLDERS", holders.path().display().to_string()),
    ];
    // The first call builds the command.
    shell::program(Released);
    thread::scope(|scope| {
        let old = scope.spawn(|| shell::run(OLD_HOLDERS, &[("old", Released)], &variables));
        while !old.is_finished() {
            runtime.block_on(join_all((0..12).map(&hold)));
        }
        let ended = old.join().unwrap();
        assert!(ended.status.success(), "{ended:?}");
    });
}
