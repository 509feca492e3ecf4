//! Tests that a URL selects the locks that its user means, and that the command shows which ones
//! these are.

use tenure_support::servers::postgres;
use tenure_support::{Attempted, Server, ServerVersion};

use crate::harness::{answer_of, json_output, output_of, server, tenure_on};

#[test]
fn plain_keys_in_the_url_exclude_another_library() {
    let server = server();
    server
        .client()
        .unwrap()
        .set("lock:{tenant1}:import", "other", None)
        .unwrap();
    let status = |parameters: &str| {
        let url = server.url() + parameters;
        output_of(&mut tenure_on(&url, &["run", "{tenant1}:import", "true"])).0
    };
    assert_eq!([status("?plain_keys=true"), status("")], [75, 0]);
}

#[test]
fn verbose_run_shows_which_locks_the_url_selects() {
    let server = server();
    let url = format!("redis://{}/2?prefix=app:\n", server.addr());
    let (_, _, messages) = output_of(&mut tenure_on(&url, &["run", "a", "-v", "true"]));
    let locks = format!(
        r#"locks: {}, database 2, prefix "app:", mode lease"#,
        server.addr()
    );
    assert!(messages.contains(&locks), "{messages}");
}

#[test]
fn writable_replica_answers_queries_but_grants_locks_only_after_its_promotion() {
    for kind in ServerVersion::selected() {
        let primary = Server::start(kind, &[]).unwrap();
        let replica = primary.start_replica().unwrap();
        replica
            .client()
            .unwrap()
            .config_set("replica-read-only", "no")
            .unwrap();
        let locks = tenure::blocking::connect(&replica.url()).unwrap();
        assert!(locks.inspect("a").unwrap().is_none());
        let error = locks.try_acquire("a").unwrap_err();
        assert!(
            error.is_retryable() && error.to_string().contains("is a replica"),
            "{error}"
        );
        assert_eq!(replica.client().unwrap().calls("set").unwrap(), 0);

        let idle = tenure::blocking::connect(&replica.url()).unwrap();
        replica.promote().unwrap();
        assert!(idle.try_acquire("a").succeeded());
    }
}

#[test]
fn doctor_notices_a_user_who_can_renew_only_once() {
    // Valkey renews without a script.
    for kind in ServerVersion::selected()
        .into_iter()
        .filter(|kind| kind.program() == "redis-server")
    {
        let server = Server::start(kind, &[]).unwrap();
        server
            .client()
            .unwrap()
            .ok(&["ACL", "SETUSER", "default", "-evalsha"])
            .unwrap();
        let (status, checks, _) = output_of(&mut tenure_on(&server.url(), &["doctor"]));
        assert!(status == 1 && checks.contains("fail  renew"), "{checks}");
    }
}

#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn status_shows_the_id_of_a_session_lock() {
    let database = postgres::Server::shared().database();
    let other = database.session();
    other.run("select pg_advisory_lock(12345)");
    let url = database.url() + "?mode=session&numeric_ids=true";
    let (_, status) = json_output(&mut tenure_on(&url, &["status", "12345"]));
    assert!(
        status["held"] == true && status["id"] == "12345",
        "{status}"
    );
    let (_, status, _) = answer_of(&mut tenure_on(&url, &["status", "order:42"]));
    assert!(
        status.contains("Id:      -4054890168803890982\n"),
        "{status}"
    );
}

#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn doctor_fails_if_two_hosts_accept_writes() {
    let old = postgres::Server::start(&[]);
    let servers = [old.start_standby(), old];
    servers[0]
        .session("tenure", "postgres")
        .run("select pg_promote()");
    let [first, second] = servers.each_ref().map(|server| server.folder().display());
    let url = format!("postgres://tenure@/postgres?host={first},{second},/dev/null");
    let (status, checks, _) = answer_of(&mut tenure_on(&url, &["doctor"]));
    let hosts = checks
        .lines()
        .filter_map(|line| Some(line.split_once("  host ")?.0.trim()));
    assert_eq!(
        (status, hosts.collect::<Vec<_>>()),
        (1, vec!["ok", "fail", "warn"]),
        "{checks}"
    );
}
