//! Checks that released commands and clients of this checkout never hold a lock together, and that
//! their fences grow.

use std::fs::{self, File};
use std::io::Write as _;
use std::thread;
use std::time::Duration;

use tenure_compatibility::{NEWEST, RELEASES};
use tenure_support::servers::postgres::Server;
use tenure_support::wait::LONG;

use crate::shell;

/// Each holder creates the same directory, which fails if there is another holder.
const OLD_HOLDERS: &str = r#"
    hold='mkdir "$HELD" && echo $TENURE_FENCE >>"$FENCES" && sleep 0.02 && rmdir "$HELD"'
    for round in $(seq 20); do
        old run plain --lease 10m --wait 1m -c "$hold" & first=$!
        old run plain --fenced --lease 10m --wait 1m -c "$hold"
        wait $first
    done
"#;

const WORK: Duration = Duration::from_millis(5);

#[test]
fn newest_release_and_this_checkout_exclude_each_other_on_postgres() {
    let server = Server::start(&[]);
    let database = server.database();
    let directory = tempfile::tempdir().unwrap();
    let held = directory.path().join("held");
    let fences = directory.path().join("fences");
    let log = File::options()
        .create(true)
        .append(true)
        .open(&fences)
        .unwrap();
    let variables = [
        ("FENCES", fences.display().to_string()),
        ("TENURE_STORE", database.url()),
        ("HELD", held.display().to_string()),
    ];
    // Each thread has its own client, so that its commands are not sent in batches.
    let clients = [false, true, true].map(|is_fenced| (database.connect(), is_fenced));
    let race_once = || {
        thread::scope(|scope| {
            for (locks, is_fenced) in &clients {
                scope.spawn(|| {
                    let request = locks.lock("plain").lease(10 * LONG).wait(LONG);
                    let request = if *is_fenced {
                        request.fenced()
                    } else {
                        request
                    };
                    let lock = request.acquire().unwrap();
                    fs::create_dir(&held).expect("the lock has no other holder");
                    if let Some(fence) = lock.fence() {
                        writeln!(&log, "{fence}").unwrap();
                    }
                    lock.renew_now().unwrap();
                    thread::sleep(WORK);
                    fs::remove_dir(&held).unwrap();
                    lock.release().unwrap();
                });
            }
        });
    };

    // The first call builds the command.
    shell::program(RELEASES[NEWEST]);
    thread::scope(|scope| {
        let old = scope.spawn(|| shell::run(OLD_HOLDERS, &[("old", RELEASES[NEWEST])], &variables));
        while !old.is_finished() {
            race_once();
        }
        let ended = old.join().unwrap();
        assert!(ended.status.success(), "{ended:?}");
    });

    let fences = fs::read_to_string(fences).unwrap();
    let fences = Vec::from_iter(
        fences
            .split_whitespace()
            .map(|it| it.parse::<u64>().unwrap()),
    );
    assert!(
        fences.len() > 20 && fences.is_sorted_by(|a, b| a < b),
        "{fences:?}"
    );
}
