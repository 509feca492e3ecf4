//! Tests of URLs with several hosts.

use std::net::TcpListener;

use tenure_blocking::BlockingLocks;
use tenure_support::servers::postgres::{Server, connect};
use tenure_support::wait::LONG;
use tenure_support::{Attempted, wait_until};

/// Returns a URL with the sockets of these servers.
fn url_of(servers: &[&Server]) -> String {
    let hosts: Vec<String> = servers
        .iter()
        .map(|server| server.folder().display().to_string().replace('/', "%2F"))
        .collect();
    format!("postgres://tenure@{}/postgres", hosts.join(","))
}

/// Returns what the hosts have answered, in the order of the URL.
fn states(locks: &BlockingLocks) -> Vec<String> {
    let facts = locks.store_info().unwrap().facts.into_iter();
    facts
        .filter(|(name, _)| name.starts_with("host "))
        .map(|(_, state)| state.into())
        .collect()
}

#[test]
fn first_attempt_succeeds_although_the_first_host_never_replies() {
    let database = Server::shared().database();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let first_host = format!("@{},", silent.local_addr().unwrap());
    for mode in ["lease", "session"] {
        let url = database.url().replace('@', &first_host);
        let locks = connect(&url, &format!("mode={mode}")).unwrap();
        assert!(locks.try_acquire("a").succeeded());
        assert_eq!(
            states(&locks),
            ["unreachable: no reply in time", "primary, timeline 1"]
        );
    }
}

#[test]
fn clients_use_the_new_primary_although_the_old_one_accepts_writes_again() {
    let old = Server::start(&[]);
    let new = old.start_standby();
    let url = url_of(&[&old, &new]);
    assert_eq!(
        states(&connect(&url_of(&[&new, &old]), "target_session_attrs=read-write").unwrap()),
        ["read-only", "primary, timeline 1"]
    );
    old.kill();
    let error = connect(&url, "").unwrap_err().to_string();
    assert!(
        error.contains("5432 is unreachable") && error.contains("5432 is read-only"),
        "{error}"
    );
    new.session("tenure", "postgres").run("select pg_promote()");
    let holders = ["lease", "session"].map(|mode| {
        let locks = connect(&url, &format!("mode={mode}")).unwrap();
        (
            mode,
            locks.request("a").lease(10 * LONG).acquire().unwrap(),
            locks,
        )
    });

    old.restart();
    for (mode, ..) in &holders {
        let locks = connect(&url, &format!("mode={mode}")).unwrap();
        assert!(locks.try_acquire("a").acquired().is_none(), "{mode}");
        assert_eq!(
            states(&locks),
            ["second primary, timeline 1", "primary, timeline 2"]
        );
    }

    // A client that has seen the new primary does not go back.
    new.kill();
    wait_until("the client refuses the old primary", || {
        let error = holders[0].2.try_acquire("b").unwrap_err();
        error
            .to_string()
            .contains("has timeline 1, but another had 2")
    });
}

#[test]
fn two_primaries_with_the_same_timeline_are_refused() {
    let (first, second) = (Server::start(&[]), Server::start(&[]));
    let error = connect(&url_of(&[&first, &second]), "").unwrap_err();
    assert!(
        error.to_string().contains("two hosts accept writes"),
        "{error}"
    );
    // Two ways to one server are fine.
    let locks = connect(&url_of(&[&first, &first]), "").unwrap();
    assert_eq!(states(&locks), ["primary, timeline 1"; 2]);
}
