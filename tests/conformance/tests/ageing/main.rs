//! Lets clients age on every real store: their clocks drift by as much as in weeks of production.
//!
//! The clients run in child processes of this program, in which `clocks.c` changes the speed of the
//! clocks. The machine's own clock is never set. All settings of the clients are the defaults.

mod clients;

use std::env;
use std::path::Path;
use std::process::{Command, ExitCode, Termination as _};
use std::time::Duration;

use libtest_mimic::{Arguments, Trial};
use tenure_conformance::Outcome;
use tenure_conformance::backends::{Database, InDatabase};
use tenure_support::process::Launch;
use tenure_support::proxy::{Proxy, Side};
use tenure_support::servers::{etcd, kubernetes};
use tenure_support::{Folder, Server, ServerVersion};

/// The name of each run, and by how many percent its raw clock and its other clocks are fast. The
/// default safety margin allows ten.
const RUNS: [(&str, i32, i32); 3] = [("fast", 8, 8), ("slow", -8, -8), ("raw-fast", 8, 0)];

/// A drift of more than a round trip between two replies looks like a jump, which a client handles
/// in another way. This delay keeps the drift of a busy client below that.
const DELAY: Duration = Duration::from_millis(20);

const TIME_LIMIT: Duration = Duration::from_mins(8);

fn main() -> ExitCode {
    if let [_, verb, url, run] = &Vec::from_iter(env::args())[..]
        && verb == "run-clients"
    {
        return clients::run(url, run).report();
    }

    let mut trials = vec![
        trial("SQLite", || {
            // Clients of one file share their clocks, so each run has a file in its own directory.
            age(&["sqlite:locks.db"])
        }),
        trial("etcd", || age(&[&etcd::Server::start(&[]).url()])),
        trial("Kubernetes", || {
            let namespace = kubernetes::Server::start(&[]).namespace(kubernetes::ALL_RIGHTS);
            age(&[&namespace.url()])
        }),
    ];
    for kind in ServerVersion::selected() {
        trials.push(trial(kind.id(), move || {
            age(&[&Server::start(kind, &[])?.url()])
        }));
    }
    for kind in Database::ALL {
        trials.push(trial(kind.name(), move || age_on_database(kind)));
    }

    // The runs mostly wait.
    let mut arguments = Arguments::from_args();
    arguments.test_threads.get_or_insert(trials.len());
    libtest_mimic::run(&arguments, trials).exit_code()
}

fn trial(store: &str, test: impl FnOnce() -> Outcome + Send + 'static) -> Trial {
    let name = format!("old_clients_work_like_new_ones::{store}");
    Trial::test(name, || Ok(test()?))
}

fn age_on_database(kind: Database) -> Outcome {
    let database = InDatabase::on_own_server(kind)?;
    let url = database.url();
    let address = url.rsplit(['@', '/']).nth(1).ok_or("no address")?;
    let proxy = Proxy::start(address.parse()?)?;
    proxy.delay(Side::ToServer, DELAY);
    proxy.delay(Side::ToClient, DELAY);

    let leases = url.replace(address, &proxy.addr().to_string());
    age(&[&leases, &format!("{url}?mode=session")])
}

/// Makes all runs for each URL at the same time.
fn age(urls: &[&str]) -> Outcome {
    let folder = Folder::new()?;
    let library = folder.path().join("clocks.so");
    build_clocks(&library)?;

    let mut children = Vec::new();
    for url in urls {
        for (run, raw_percent, other_percent) in RUNS {
            let mut launch = Launch::new("env", &Folder::new()?);
            launch
                .command
                .arg(format!("LD_PRELOAD={}", library.display()))
                .arg(format!("RAW_CLOCK_PERCENT={raw_percent}"))
                .arg(format!("OTHER_CLOCKS_PERCENT={other_percent}"))
                .arg(env::current_exe()?)
                .args(["run-clients", url, run]);
            children.push((url, run, launch.start(|_| true)?));
        }
    }

    let mut failures = String::new();
    for (url, run, child) in children {
        if !child.wait(TIME_LIMIT).success() {
            failures += &format!("{run} on {url}: {}", child.log());
        }
    }
    if failures.is_empty() {
        Ok(())
    } else {
        Err(failures.into())
    }
}

fn build_clocks(library: &Path) -> Outcome {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/ageing/clocks.c");
    let mut compiler = Command::new("cc");
    compiler.args(["-Wall", "-Werror", "-shared", "-fPIC", source, "-ldl", "-o"]);
    assert!(compiler.arg(library).status()?.success());
    Ok(())
}
