//! Logins, TLS, and servers that must be refused.

use std::assert_matches;
use std::io::{self, Write as _};
use std::net::TcpListener;
use std::thread;

use tenure_blocking::{Config, Error, open_with};
use tenure_support::Authority;
use tenure_support::servers::oracle::Oracle;

use crate::{connect, connect_driver, is_free, request_by_hand};

/// Returns the error of the first request, and checks its text.
fn failure(url: &str, expected: &str) -> Error {
    let locks = open_with(&Config::from_url(url).unwrap(), tenure_oracle::open);
    let error = locks.and_then(|locks| locks.try_acquire("a")).unwrap_err();
    let text = format!("{error} {error:?}");
    assert!(text.contains(expected), "{text}");
    assert!(!text.contains("secret"), "{text}");
    error
}

#[test]
fn other_forms_of_address_reach_the_same_locks() {
    let server = Oracle::start_stand_in();
    let (holder, port) = (connect_driver(&server), server.port());
    request_by_hand(&holder, "a");
    let descriptor = format!(
        "(DESCRIPTION=(ADDRESS=(HOST=127.0.0.1)(PORT={port}))(CONNECT_DATA=(SERVICE_NAME=FREEPDB1)(SERVER=DEDICATED)))"
    );
    let locks = connect(&format!(
        "oracle:User Id=tenure;Password=secret;Data Source={descriptor}"
    ));
    assert!(!is_free(&locks, "a"));
    let by_sid = connect(&format!(
        "jdbc:oracle:thin:tenure/secret@127.0.0.1:{port}:FREE"
    ));
    assert_eq!(by_sid.store_info().unwrap().fact("database"), Some("FREE"));
}

#[test]
fn failed_connections_say_what_to_do() {
    let server = Oracle::start_stand_in();
    let url = server.url();
    let error = failure(&url.replace("secret", "secret2"), "check the user");
    assert_matches!(error, Error::Denied(_));
    let error = failure(&url.replace(":secret", ""), "add a user and a password");
    assert_matches!(error, Error::Misconfigured(_));
    failure("memory:", "no Oracle database");
    server.ask("set database_role=PHYSICAL STANDBY");
    assert!(failure(&url, "connect to the primary").is_retryable());
    assert_eq!(server.count("requests"), 0);
    server.kill();
    assert!(failure(&url, "refused").is_retryable());
}

/// The driver panics on a packet of an unknown type.
#[test]
fn reply_that_the_driver_cannot_handle_is_an_error() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.write_all(&[0, 8, 0, 0, 99, 0, 0, 0]);
            thread::spawn(move || io::copy(&mut stream, &mut io::sink()));
        }
    });
    let url = format!("oracle://tenure:secret@{address}/a");
    failure(&url, "check that this is an Oracle listener");
    failure(
        &(url + "?tls=verify-full"),
        "the port on which the server speaks TLS",
    );
}

#[test]
fn tls_checks_the_authority_and_the_name() {
    let (authority, folder) = (Authority::new().unwrap(), tempfile::tempdir().unwrap());
    authority.write(folder.path(), "ewallet.pem").unwrap();
    let certified = authority.server(&["127.0.0.1"]).unwrap();
    let files = certified.write(folder.path(), "server").unwrap();
    let server = Oracle::start_stand_in_with_tls(&files.0, &files.1);
    let url = format!(
        "{}?wallet_location={}",
        server.url(),
        folder.path().display()
    );

    let locks = connect(&url);
    assert!(is_free(&locks, "a"));
    assert_eq!(locks.store_info().unwrap().fact("encryption"), Some("tls"));
    for (url, expected) in [
        (server.url() + "?tls=verify-full", "UnknownIssuer"),
        (url.replace("127.0.0.1", "localhost"), "not valid for name"),
        (
            url.replace("127.0.0.1", "localhost") + "&ssl_server_dn_match=no",
            "not valid for name",
        ),
        (url + "/missing", "ewallet.pem"),
    ] {
        let error = failure(&url, expected);
        assert_matches!(error, Error::Misconfigured(_));
    }
}
