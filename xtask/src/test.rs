//! `cargo xtask test`, which runs the quick tests, and `cargo xtask verify`, which runs the slow ones and the other checks.

use std::env;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

use tenure_support::installed::{KINDS_VARIABLE, ServerVersion};

use crate::builds::{ALL, QUICK, STORES};
use crate::fetch::default_server;
use crate::steps::Steps;

/// The server on which `cargo xtask test` runs on Debian.
const NEWEST: ServerVersion = ServerVersion::Redis86;

/// The number of parts into which the mutants are split. `cargo xtask verify` runs one part.
const MUTANT_PARTS: usize = 8;

/// Groups of slow parts, of about the same length. `cargo xtask verify ci` runs one group, and all parts that are in none.
const TURNS: [&[&str]; 4] = [
    &["features", "platforms", "macro", "packages", "recipes"],
    &["histories", "budgets", "browser"],
    &["searches", "mutants"],
    &["servers", "runtimes", "cluster"],
];

/// All runtimes. `cargo xtask verify` tests one of them on the databases, and one on clusters and sentinels.
const RUNTIMES: [&str; 5] = [
    "tokio-threads",
    "tokio-one-thread",
    "smol",
    "async-std",
    "threads",
];

/// smol and async-std have one executor for the whole process, and scenarios block its threads while they wait for a store.
const THREADS: [(&str, &str); 2] = [("SMOL_THREADS", "16"), ("ASYNC_STD_THREAD_COUNT", "16")];

/// Runs the tests that need no database server, on one Redis or Valkey.
pub(crate) fn test(root: &Path, selected: Option<&[ServerVersion]>) -> Result<(), String> {
    let selected = ids(selected.unwrap_or(&[default_server()]));
    println!("The tests in memory, on SQLite and on {selected}.");
    if !has_nextest() {
        println!(
            "Without cargo-nextest it takes longer: few tests run at once, and one that hangs is not ended."
        );
    }
    let mut steps = Steps::new(root)?;
    let ready = fetch(&mut steps, &selected)
        && steps.run("build", &[], &format!("cargo test {QUICK} --no-run"));
    if ready {
        steps.run(
            "tests",
            &[(KINDS_VARIABLE, &selected)],
            &tests(QUICK, "", "--tests"),
        );
        steps.run(
            "documentation tests",
            &[],
            &format!("cargo test {QUICK} --doc"),
        );
        steps.run("table of outcomes", &[], "cargo xtask outcomes --check");
        steps.run("list of mutants", &[], "cargo xtask mutants --check");
        steps.run("names on the pages", &[], "cargo xtask pages --check");
    }
    steps.finish()
}

/// Runs what `cargo xtask test` leaves out, or the parts of it with these names.
pub(crate) fn verify(
    root: &Path,
    parts: &[&str],
    selected: Option<&[ServerVersion]>,
) -> Result<(), String> {
    let is_known = |part: &str| part == "ci" || PARTS.iter().any(|(name, _)| *name == part);
    if let Some(unknown) = parts.iter().find(|part| !is_known(part)) {
        return Err(format!("verify {unknown}: there is no such part"));
    }
    let mut steps = Steps::new(root)?;
    // The parts choose among 3, 5 or 8 variants. 120 is a multiple of each, so every group gets all its variants.
    let turn = TURNS[steps.choice(120 * TURNS.len()) / 120];
    for (name, run) in PARTS {
        // `runtimes` already tests one runtime on the databases, so `databases` runs only if it is named.
        let is_default = name != "databases";
        let is_due = turn.contains(&name) || !TURNS.concat().contains(&name);
        let is_wanted = parts.is_empty() || parts.contains(&"ci") && is_due;
        if parts.contains(&name) || is_default && is_wanted {
            println!("{name}");
            run(&mut steps, selected);
        }
    }
    steps.finish()
}

type Part = fn(&mut Steps, Option<&[ServerVersion]>);

/// The parts of `cargo xtask verify`, in order.
const PARTS: [(&str, Part); 17] = [
    ("lint", lint),
    ("features", features),
    ("platforms", platforms),
    ("macro", attribute),
    ("compatibility", compatibility),
    ("packages", packages),
    ("recipes", recipes),
    ("stores", stores),
    ("servers", servers),
    ("runtimes", runtimes),
    ("cluster", cluster),
    ("databases", all_on_databases),
    ("searches", searches),
    ("histories", histories),
    ("mutants", run_mutants),
    ("budgets", budgets),
    ("browser", browser),
];

fn lint(steps: &mut Steps, _: Option<&[ServerVersion]>) {
    steps.run("format", &[], "cargo fmt --all --check");
    steps.run(
        "clippy",
        &[],
        &format!("cargo clippy {ALL} --all-targets -- -D warnings"),
    );
    // `--all-targets` leaves out the tests with `test = false`.
    let line = format!("cargo clippy {ALL} --test '*' -- -D warnings");
    steps.run("clippy on the slow tests", &[], &line);
    let warnings = [("RUSTDOCFLAGS", "-Dwarnings")];
    steps.run(
        "documentation",
        &warnings,
        &format!("cargo doc {ALL} --no-deps"),
    );
    steps.run("rules of the core", &[], "cargo xtask core-rules");
    steps.run("Python of the stand-ins", &[], "cargo xtask python");
}

/// Checks builds with fewer features, which `--all-features` never compiles.
fn features(steps: &mut Steps, _: Option<&[ServerVersion]>) {
    for (name, line) in [
        (
            "smol alone",
            "clippy -p tenure --no-default-features --features smol",
        ),
        // These two reuse the build of aws-lc from `lint`.
        (
            "SQL Server alone",
            "clippy -p tenure --no-default-features --features sqlserver",
        ),
        (
            "Oracle alone",
            "clippy -p tenure --no-default-features --features oracle",
        ),
        (
            "any executor",
            "clippy -p tenure-smol --no-default-features",
        ),
        ("threads without TLS", "clippy -p tenure-blocking"),
        (
            "HTTP without axum",
            "clippy -p tenure-http --no-default-features",
        ),
        ("logs alone", "clippy -p tenure-client --features tracing"),
        (
            "metrics alone",
            "clippy -p tenure-client --features metrics",
        ),
        (
            "core without an allocator",
            "clippy -p tenure-core --no-default-features",
        ),
    ] {
        steps.run(name, &[], &format!("cargo {line} -- -D warnings"));
    }
    steps.run(
        "client without TLS",
        &[],
        "cargo test -p tenure-client --lib",
    );
    steps.run(
        "core without a standard library",
        &[],
        "cargo xtask freestanding",
    );
    steps.run("oldest Rust", &[], "cargo xtask oldest-rust");
}

fn platforms(steps: &mut Steps, _: Option<&[ServerVersion]>) {
    steps.run("macOS and Windows", &[], "cargo xtask platforms");
}

/// Tests the compiler messages and the documentation of `#[locked]`.
fn attribute(steps: &mut Steps, _: Option<&[ServerVersion]>) {
    steps.run("messages of the macro", &[], "cargo test -p tenure-macros");
}

/// Compares this checkout with the released commits.
fn compatibility(steps: &mut Steps, _: Option<&[ServerVersion]>) {
    if fetch(steps, NEWEST.id()) && databases(steps) {
        let line = &format!("cargo test {QUICK} --test released");
        steps.run("released API, command, data and programs", &[], line);
    }
}

fn packages(steps: &mut Steps, _: Option<&[ServerVersion]>) {
    let line = &format!("cargo test {QUICK} --test packages");
    steps.run("installation from packages and git", &[], line);
}

fn recipes(steps: &mut Steps, _: Option<&[ServerVersion]>) {
    steps.run("files in the recipes", &[], "cargo xtask recipes");
}

/// Runs the tests that need a database server.
fn stores(steps: &mut Steps, selected: Option<&[ServerVersion]>) {
    let selected = ids(selected.unwrap_or(&ServerVersion::ALL));
    // Both run, so that one run names everything that is missing.
    if !(fetch(steps, &selected) & databases(steps)) {
        return;
    }
    // The unit tests of the scenarios' crate check the pages, now with every store. Its other tests run in other steps.
    let filter =
        "-E 'not (package(tenure-conformance) and kind(test)) and not package(tenure-cli)'";
    steps.run(
        "crates of the stores",
        &[],
        &tests(STORES, filter, "--tests"),
    );
    let line = format!("cargo test {STORES} --doc");
    steps.run("documentation of the stores", &[], &line);
    let targets = "--test databases --test full_disk --test urls";
    let line = tests(&format!("{QUICK} {targets}"), "", "");
    steps.run(
        "tests for all stores",
        &[(KINDS_VARIABLE, &selected)],
        &line,
    );
    let line = format!("cargo test {STORES} --test kubernetes -- --test-threads 4");
    steps.run("Kubernetes", &[], &line);
    let line = tests(&format!("{STORES} --test commands --test race"), "", "");
    steps.run(
        "random commands and races",
        &[(KINDS_VARIABLE, &selected)],
        &line,
    );
    let line = tests(
        &format!("{STORES} --test verbs"),
        "--run-ignored only",
        "-- --ignored",
    );
    steps.run("command on databases", &[], &line);
}

/// Runs the tests that need a server, on one of the servers that `cargo xtask test` leaves out.
fn servers(steps: &mut Steps, selected: Option<&[ServerVersion]>) {
    let mut rest = Vec::from(ServerVersion::ALL);
    rest.retain(|kind| *kind != NEWEST);
    let selected = ids(selected.unwrap_or(&[rest[steps.choice(rest.len())]]));
    if !fetch(steps, &selected) {
        return;
    }
    let filter = "-E 'package(/^tenure-(system|event-loops|cli|conformance)$/) and kind(test) and not binary(/^(bad_input|sqlite_processes|bad_servers)$/) and not test(/::(memory|SQLite|file)::/)'";
    steps.run(
        "tests on other servers",
        &[(KINDS_VARIABLE, &selected)],
        &tests(QUICK, filter, "--tests"),
    );
}

/// Tests the runtimes that `cargo xtask test` leaves out. They run on every store, but on the databases only one of them runs.
fn runtimes(steps: &mut Steps, selected: Option<&[ServerVersion]>) {
    // A runtime does not know the version of its server, and `cluster` runs the scenarios on every version. So one of them is enough here.
    let versions = [NEWEST, ServerVersion::Valkey91, ServerVersion::Redis70];
    let selected = ids(selected.unwrap_or(&[versions[steps.choice(versions.len())]]));
    if !fetch(steps, &selected) {
        return;
    }
    let line = tests(
        QUICK,
        "--test conformance --run-ignored only -E 'not test(/^(databases|deployments)::/)'",
        "--test conformance -- --ignored --skip databases:: --skip deployments::",
    );
    steps.run("other runtimes", &[(KINDS_VARIABLE, &selected)], &line);
    if databases(steps) {
        on_databases(steps, RUNTIMES[steps.choice(RUNTIMES.len())]);
    }
}

/// Tests every runtime on every database.
fn all_on_databases(steps: &mut Steps, _: Option<&[ServerVersion]>) {
    if databases(steps) {
        RUNTIMES
            .iter()
            .for_each(|runtime| on_databases(steps, runtime));
    }
}

/// Runs the scenarios in one process, so that they share five servers.
fn on_databases(steps: &mut Steps, runtime: &str) {
    let line = format!(
        "cargo test {STORES} --test conformance -- --ignored --test-threads 16 databases::{runtime}::"
    );
    steps.run(&format!("databases on {runtime}"), &THREADS, &line);
}

/// Runs the tests on real clusters and behind real sentinels. The scenarios run in one process, so that they share the servers.
fn cluster(steps: &mut Steps, _: Option<&[ServerVersion]>) {
    let all = ids(&ServerVersion::ALL);
    if !fetch(steps, &all) {
        return;
    }
    let runtime = RUNTIMES[steps.choice(RUNTIMES.len())];
    let line = format!(
        "cargo test {QUICK} --test conformance -- --ignored --test-threads 16 deployments::{runtime}::"
    );
    let variables = [THREADS[0], THREADS[1], (KINDS_VARIABLE, &all)];
    steps.run(
        &format!("clusters and sentinels on {runtime}"),
        &variables,
        &line,
    );
    let line = tests(
        &format!("{QUICK} --test cluster"),
        "",
        "-- --test-threads 8",
    );
    steps.run("migrations and failovers", &[], &line);
}

/// Searches every interleaving of a few leases, up to a limited length.
fn searches(steps: &mut Steps, _: Option<&[ServerVersion]>) {
    let line = tests(&format!("{QUICK} --test 'exhaustive*'"), "", "");
    steps.run("exhaustive searches", &[], &line);
}

/// Runs new random histories, and the inputs that fuzzing found. The log has the seeds. `--seed` repeats a history that failed.
fn histories(steps: &mut Steps, _: Option<&[ServerVersion]>) {
    if release(steps) {
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        // Each second has its own range of a million seeds. No run can use them all, so the histories are always new.
        let from = since.map_or(0, |since| since.as_secs()) * 1_000_000;
        let to = from + 1_000_000;
        for (level, minutes) in [("client", 1.0), ("core", 0.5)] {
            let arguments = format!("--level {level} --seeds {from}..{to} --minutes {minutes}");
            let line = format!("{} {arguments}", program("torture"));
            steps.run(&format!("new histories of the {level}"), &[], &line);
        }
    }
    steps.run("fuzz corpus", &[], "cargo xtask fuzz-replay");
}

fn run_mutants(steps: &mut Steps, _: Option<&[ServerVersion]>) {
    if !(fetch(steps, &ids(&ServerVersion::ALL)) && databases(steps)) {
        return;
    }
    let part = format!("{}/{MUTANT_PARTS}", steps.choice(MUTANT_PARTS) + 1);
    steps.run(
        &format!("mutants {}", part.replace('/', " of ")),
        &[],
        &format!("cargo xtask mutants --part {part}"),
    );
}

fn budgets(steps: &mut Steps, _: Option<&[ServerVersion]>) {
    if fetch(steps, NEWEST.id()) && release(steps) {
        steps.run(
            "budgets",
            &[],
            &format!("{} --check", program("tenure-bench")),
        );
    }
}

/// Tests the page of the example `11_shop` in a browser.
fn browser(steps: &mut Steps, _: Option<&[ServerVersion]>) {
    let install = "sh -c 'apt-get update && apt-get install -y --no-install-recommends chromium'";
    let ready = (succeeds("chromium", "--version") || steps.run("install Chromium", &[], install))
        && steps.run(
            "build",
            &[],
            &format!("cargo build {QUICK} --example 11_shop"),
        );
    if ready {
        let line = tests(&format!("{QUICK} --test browser"), "", "");
        steps.run("shop in a browser", &[], &line);
    }
}

/// Finds or downloads the servers. Returns whether all of them are available.
fn fetch(steps: &mut Steps, selected: &str) -> bool {
    steps.run(
        "servers",
        &[],
        &format!("cargo xtask servers --on {selected}"),
    )
}

/// Finds, installs or downloads the databases and PgBouncer. Returns whether all of them are available.
fn databases(steps: &mut Steps) -> bool {
    steps.run("databases", &[], "cargo xtask servers sql")
}

/// Builds the programs for `histories` and `budgets` together, so that both use the same features.
fn release(steps: &mut Steps) -> bool {
    steps.run(
        "release build",
        &[],
        "cargo build --release -p tenure-sim -p tenure-bench",
    )
}

/// Returns the path of a program in the release build.
fn program(name: &str) -> String {
    let target = env::var("CARGO_TARGET_DIR").unwrap_or_else(|_| "target".to_owned());
    format!("{target}/release/{name}")
}

/// Returns the command that runs tests. `nextest` has further arguments for nextest. `cargo` has those for `cargo test`, which is used if
/// nextest is not installed.
fn tests(selection: &str, nextest: &str, cargo: &str) -> String {
    match has_nextest() {
        true => format!("cargo nextest run {selection} {nextest}"),
        false => format!("cargo test {selection} {cargo}"),
    }
}

fn has_nextest() -> bool {
    succeeds("cargo", "nextest --version")
}

fn succeeds(program: &str, arguments: &str) -> bool {
    Command::new(program)
        .args(arguments.split(' '))
        .stdin(Stdio::null())
        .output()
        .is_ok_and(|output| output.status.success())
}

fn ids(kinds: &[ServerVersion]) -> String {
    let ids: Vec<&str> = kinds.iter().map(|kind| kind.id()).collect();
    ids.join(",")
}
