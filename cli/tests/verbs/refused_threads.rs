//! Tests of all subcommands on a system that refuses threads or sockets.

use std::assert_matches;
use std::os::unix::net::{UnixListener, UnixStream};

use tenure_support::refuser::{Answer, Protocol, Refuser};
use tenure_support::servers::postgres;
use tenure_support::{Folder, clean_command};

use crate::harness::{output_of, server, tenure_on};

const PATIENT: &str = "connect_timeout=1m&reply_timeout=1m";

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

/// Without a look-up, the last thread that `doctor` needs is that of its waiter.
#[test]
fn doctor_ends_with_71_if_the_system_refuses_the_thread_of_a_check() {
    let server = server();
    check_until(0, &format!("redis://{}?{PATIENT}", server.addr()), "doctor");
}

#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn status_is_71_if_the_system_refuses_a_thread_for_postgres() {
    check_statuses(&postgres::Server::shared().database().url());
}

/// Allows one more thread each time, until the status is no longer 71. It must then be `expected`.
fn check_until(expected: i32, url: &str, line: &str) {
    let needed = (0..20).find(|count| {
        let (status, out, err) = run_with_threads(*count, url, line);
        // `doctor` must not report the refusal as a problem of the store.
        assert!(
            status == 71 || status == expected && !out.contains("os error 11"),
            "{url}: {line}, {count} threads: {status} {out}{err}"
        );
        status == expected
    });
    assert!(needed > Some(1), "{url}: {line}: {needed:?}");
}

/// The servers deny the login, which ends each subcommand as soon as it has all its threads. One
/// that retries after a refused thread never ends.
#[test]
fn status_is_71_if_the_system_refuses_a_thread_for_a_store_or_its_look_up() {
    for (protocol, url) in [
        (Protocol::Redis, "redis://HOST"),
        (Protocol::Redis, "redis+cluster://HOST"),
        (Protocol::Redis, "redis+sentinel://HOST/locks"),
        #[cfg(feature = "postgres")]
        (Protocol::PostgreSql, "postgres://app@HOST/shop"),
        #[cfg(feature = "mysql")]
        (Protocol::MySql, "mysql://app@HOST/shop"),
        #[cfg(feature = "etcd")]
        (Protocol::Etcd, "etcd://HOST"),
    ] {
        let refuser = Refuser::start(protocol, Answer::NoAccess).unwrap();
        let url = url.replace("HOST", &format!("localhost:{}", refuser.addr().port()));
        let url = format!("{url}?{PATIENT}");
        for line in ["status a", "run a --wait forever true", "wait a"] {
            check_until(77, &url, line);
        }
        check_until(77, &url, "doctor");
    }
}

#[cfg(all(feature = "sqlserver", feature = "oracle"))]
#[test]
#[ignore = "starts the stand-ins: `cargo xtask verify stores`"]
fn status_is_71_if_the_system_refuses_a_thread_for_sql_server_and_oracle() {
    let sql_server = tenure_support::servers::sqlserver::SqlServer::stand_in(&[]);
    let oracle = tenure_support::servers::oracle::Oracle::start_stand_in();
    for url in [sql_server.url() + "&", oracle.url() + "?"] {
        let url = url.replace("127.0.0.1", "localhost") + PATIENT;
        for line in ["status a", "run a --wait forever true", "wait a", "doctor"] {
            check_until(0, &url, line);
        }
    }
}

/// A Unix socket with a full backlog gives the same error code as a refused thread.
#[cfg(target_os = "linux")]
#[test]
fn busy_socket_is_unavailable() {
    let folder = Folder::new().unwrap();
    for (name, url) in [
        ("localhost:6379", "redis+unix://DIR/localhost:6379"),
        #[cfg(feature = "postgres")]
        (".s.PGSQL.5432", "postgres://app@/shop?host=DIR"),
        #[cfg(feature = "mysql")]
        ("my:3306", "mysql://app@localhost/shop?socket=DIR/my:3306"),
    ] {
        let path = folder.path().join(name);
        let listener = UnixListener::bind(&path).unwrap();
        rustix::net::listen(&listener, 0).unwrap();
        let _waiting = UnixStream::connect(&path).unwrap();
        let url = url.replace("DIR", folder.path().to_str().unwrap());
        for arguments in [&["status", "a"][..], &["run", "a", "true"], &["doctor"]] {
            let (status, out, err) = output_of(&mut tenure_on(&url, arguments));
            assert_eq!(status, 69, "{url}: {arguments:?}: {out}{err}");
        }
    }
}

/// The first client always has enough files. The limit decides which file a later one lacks, and
/// the status is 69 if that is its connection.
#[test]
fn status_is_71_if_the_system_refuses_the_sockets_that_a_client_waits_on() {
    let server = server();
    let statuses = Vec::from_iter((24..32).map(|limit| {
        let script = format!("ulimit -n {limit} && exec \"$0\" bench --clients 32");
        let mut shell = clean_command("sh");
        shell.args(["-c", &script, env!("CARGO_BIN_EXE_tenure")]);
        let (status, _, err) = output_of(shell.env("TENURE_STORE", server.url()));
        println!("{limit}: {status} {err}");
        assert_matches!(status, 69 | 71);
        status
    }));
    assert!(statuses.contains(&71));
}

/// Nobody listens at the address of the cluster, which gives 69 once all threads exist.
#[cfg(feature = "kubernetes")]
#[test]
fn status_is_71_if_the_system_refuses_a_thread_for_kubernetes() {
    let (folder, address) = (Folder::new().unwrap(), tenure_support::free_address());
    let write = |name: &str, text: &str| std::fs::write(folder.path().join(name), text).unwrap();
    write("token", "secret");
    let authority = tenure_support::Authority::new().unwrap();
    write("ca.pem", authority.pem());
    let plugin = r#"exec: {apiVersion: v1, command: echo, args: ['{"status": {"token": "a"}}']}"#;
    for login in ["tokenFile: token", plugin] {
        let text = format!(
            "current-context: a\ncontexts: [{{name: a, context: {{cluster: a, user: a}}}}]\n\
            clusters: [{{name: a, cluster: {{server: 'https://{address}', certificate-authority: ca.pem}}}}]\n\
            users: [{{name: a, user: {{{login}}}}}]"
        );
        write("config", &text);
        let url = format!(
            "kubernetes://a?kubeconfig={}/config&{PATIENT}",
            folder.path().display()
        );
        check_until(69, &url, "status a");
    }
}

#[cfg(feature = "kubernetes")]
#[test]
fn kubeconfig_that_never_arrives_is_named() {
    let folder = Folder::new().unwrap();
    let pipe = folder.path().join("pipe");
    assert!(
        clean_command("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    let url = format!(
        "kubernetes://a?kubeconfig={}&connect_timeout=2s",
        pipe.display()
    );
    let (status, _, err) = run_with_threads(30, &url, "run a true");
    tenure_support::assert_in_time!(status == 69 && err.contains("/pipe"), "{status}: {err}");
}
