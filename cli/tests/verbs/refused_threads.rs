//! Tests of all subcommands on a system that refuses threads.

use tenure_support::servers::postgres;

use tenure_support::clean_command;

use crate::harness::{output_of, server};

/// Runs `tenure` with room for only `count` threads. Root ignores `ulimit -u`, so this limits the
/// address space for their stacks.
fn run_with_threads(count: u32, url: &str, line: &str) -> (i32, String, String) {
    let kilobytes = (2 * count + 1) * 512 * 1024;
    let mut shell = clean_command("sh");
    shell.args([
        "-c",
        &format!("ulimit -v {kilobytes} && exec \"$0\" {line}"),
    ]);
    shell
        .arg(env!("CARGO_BIN_EXE_tenure"))
        .env("TENURE_STORE", url);
    output_of(
        shell
            .env("RUST_MIN_STACK", (1 << 30).to_string())
            .env("MALLOC_ARENA_MAX", "1"),
    )
}

/// Allows one more thread each time, until the subcommand works.
fn check_statuses(url: &str) {
    for line in [
        "run a true",
        "run b --events /dev/null true",
        "lead c true",
        "status a",
        "list",
        "release d --force",
        "wait e",
        "doctor",
        "bench --seconds 0.05 --clients 2",
    ] {
        let needed = (0..20).find(|count| {
            let (status, out, err) = run_with_threads(*count, url, line);
            let is_refused =
                status == 71 && (err.contains("thread") || err.contains("os error 11"));
            let has_worked = status == 0 && !out.contains("thread");
            assert!(
                has_worked || is_refused,
                "{line}, {count} threads: {status} {out}{err}"
            );
            status == 0
        });
        assert!(needed > Some(0), "{line}: {needed:?}");
    }
    for count in 0..3 {
        assert_eq!(run_with_threads(count, url, "watch").0, 71, "{count}");
    }
}

#[test]
fn status_is_71_if_the_system_refuses_a_thread() {
    // The name of a host needs one more thread than an address.
    check_statuses(&server().url().replace("127.0.0.1", "localhost"));
}

#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn status_is_71_if_the_system_refuses_a_thread_for_postgres() {
    check_statuses(&postgres::Server::shared().database().url());
}
