//! Certificates, passwords and roles.

use std::assert_matches;
use std::thread;
use std::time::Duration;

use tenure_blocking::Error;
use tenure_support::servers::etcd::Server;
use tenure_support::{Authority, assert_in_time};

use crate::{ENDLESS, LONG, connect, hold, is_refused, leases, try_connect, watching};

/// Starts a server on which the user `app` may use only the keys with the default prefix.
fn server_with_users(flags: &[&str]) -> Server {
    let server = Server::start(&[&["--bcrypt-cost=4"], flags].concat());
    enable_users(&server);
    server
}

fn enable_users(server: &Server) {
    for command in [
        "user add root:unused",
        "user grant-role root root",
        "user add app:s3cr@t/word",
        "role add locks",
        "role grant-permission locks --prefix=true readwrite lock:",
        "user grant-role app locks",
        "auth enable",
    ] {
        server.ctl(&Vec::from_iter(command.split(' ')));
    }
}

fn url_of_app(server: &Server) -> String {
    format!("etcd://app:s3cr%40t%2Fword@{}", server.address)
}

/// Returns the error of a connection, or of its first attempt.
fn error_of(url: &str) -> Error {
    let attempt = try_connect(url).and_then(|locks| locks.try_acquire("job"));
    attempt.expect_err("the server has let the client in")
}

/// Lets all logins expire, runs `step`, and checks that etcd has refused a token in it.
///
/// The pause cannot wait for a condition: etcd does not report the end of a token, and each use
/// extends it.
#[track_caller]
fn after_long_pause<T>(server: &Server, step: impl FnOnce() -> T) -> T {
    let refusals = || server.log().matches("invalid auth token").count();
    thread::sleep(Duration::from_secs(6));
    let before = refusals();
    let result = step();
    assert!(
        refusals() > before,
        "no login has expired:\n{}",
        server.log()
    );
    result
}

#[test]
fn etcd_role_for_the_prefix_is_sufficient_and_necessary() {
    check_role(server_with_users(&[]));
}

#[test]
fn role_works_on_etcd_3_5_and_no_lease_gets_many_keys() {
    let server = Server::start_3_5(&["--bcrypt-cost=4"]);
    enable_users(&server);
    let locks = connect(&url_of_app(&server));
    let acquire = |number| {
        let request = locks.request(format!("many-{number}")).lease(ENDLESS);
        request.fenced().wait(LONG).acquire().unwrap()
    };
    let held = Vec::from_iter((0..150).map(acquire));
    let leases = leases(&server, &["--user=root:unused"]);
    let most_keys = leases.iter().map(|(_, keys)| *keys).max().unwrap();
    assert!(most_keys <= 65, "{leases:?}");
    // After a failed write, the client starts new leases before the old ones are full.
    assert_in_time!(most_keys >= 64, "{leases:?}");
    for lock in held {
        lock.release().unwrap();
    }
    check_role(server);
}

#[test]
fn holder_and_waiter_log_in_when_etcd_begins_to_ask_for_it() {
    for start in [Server::start, Server::start_3_5] {
        let server = start(&["--bcrypt-cost=4"]);
        let url = url_of_app(&server);
        let lock = hold(&connect(&url), "job");
        let waiter = watching(&server, connect(&url).request("job"));
        let idle = connect(&url);
        enable_users(&server);
        assert!(is_refused(&idle, "job"));
        lock.renew_now().unwrap();
        lock.release().unwrap();
        waiter.woken().release().unwrap();
    }
}

fn check_role(server: Server) {
    let url = url_of_app(&server);
    let (first, second) = (connect(&url), connect(&url));
    let lock = hold(&first, "job");
    lock.renew_now().unwrap();
    assert!(is_refused(&second, "job"));
    assert!(second.inspect("job").unwrap().is_some());
    second.list("").unwrap();
    second.health().unwrap();
    let waiter = watching(
        &server,
        second.request("job").fenced().waiter_lease(crate::ENDLESS),
    );
    lock.release().unwrap();
    let _lock = waiter.lock();
    assert!(first.force_release("job").unwrap().is_some());

    let error = error_of(&format!("{url}?prefix=other:"));
    assert_matches!(error, Error::Denied(_));

    let read_only = "--user=root:unused role grant-permission locks --prefix=true read other:";
    server.ctl(&Vec::from_iter(read_only.split(' ')));
    let error = error_of(&format!("{url}?prefix=other:"));
    assert_matches!(error, Error::Denied(_));
}

#[test]
fn wrong_etcd_password_is_reported_but_not_shown() {
    let server = server_with_users(&[]);
    let error = error_of(&format!("etcd://app:hunter2@{}", server.address));
    assert_matches!(error, Error::Denied(_));
    assert!(error.to_string().contains("password"), "{error}");
    assert!(!format!("{error} {error:?}").contains("hunter2"));

    let error = error_of(&server.url());
    assert_matches!(error, Error::Denied(_));
}

#[test]
fn renewal_watch_and_release_work_after_the_etcd_login_has_expired() {
    let server = server_with_users(&["--auth-token-ttl=3"]);
    let url = url_of_app(&server);
    let (first, second) = (connect(&url), connect(&url));
    let lock = hold(&first, "job");
    after_long_pause(&server, || lock.renew_now().unwrap());
    let request = second.request("job").lease(ENDLESS);
    let waiter = after_long_pause(&server, || watching(&server, request));
    assert!(waiter.is_waiting());
    let lock = after_long_pause(&server, || {
        lock.release().unwrap();
        waiter.woken()
    });
    after_long_pause(&server, || lock.release().unwrap());
    assert!(!is_refused(&first, "job"));
}

#[test]
fn etcd_and_its_client_check_each_others_certificates() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let authority = Authority::new().unwrap();
    let stranger = Authority::named("a stranger").unwrap();
    authority.write(folder, "ca.pem").unwrap();
    stranger.write(folder, "stranger-ca.pem").unwrap();
    for (name, key) in [
        ("server", authority.server(&["127.0.0.1"])),
        ("client", authority.client()),
        ("stranger", stranger.client()),
    ] {
        key.unwrap().write(folder, name).unwrap();
    }
    let folder = folder.display();
    let server = Server::start(&[
        &format!("--cert-file={folder}/server.pem"),
        &format!("--key-file={folder}/server.key"),
        &format!("--trusted-ca-file={folder}/ca.pem"),
        "--client-cert-auth",
    ]);
    let trusting = |ca: &str| format!("{}?tls=verify-full&ca={folder}/{ca}.pem", server.url());
    let identity = |name: &str| format!("&cert={folder}/{name}.pem&key={folder}/{name}.key");

    let url = trusting("ca") + &identity("client");
    let lock = hold(&connect(&url), "job");
    let waiter = watching(&server, connect(&url).request("job"));
    lock.release().unwrap();
    waiter.woken().release().unwrap();

    for url in [
        trusting("stranger-ca") + &identity("client"),
        url.replacen("127.0.0.1", "localhost", 1),
    ] {
        let error = error_of(&url);
        assert!(error.to_string().contains("certificate"), "{url}: {error}");
    }
    for url in [trusting("ca"), trusting("ca") + &identity("stranger")] {
        let error = error_of(&url);
        // The client waits only briefly for the reason.
        assert_in_time!(matches!(error, Error::Denied(_)), "{url}: {error}");
        assert!(error.to_string().contains("certificate"), "{url}: {error}");
    }
    error_of(&server.url());
}
