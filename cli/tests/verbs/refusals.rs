//! Tests of the exit statuses for replies of Redis that differ only in their words.

use tenure_support::{Server, ServerVersion};

use crate::harness::{output_of, tenure_on};

#[track_caller]
fn expect(url: &str, line: &str, expected: i32) {
    let url = format!("{url}?connect_timeout=1m&reply_timeout=1m");
    let (status, out, err) = output_of(&mut tenure_on(&url, &Vec::from_iter(line.split(' '))));
    assert_eq!(status, expected, "{url}: {line}: {out}{err}");
}

#[test]
fn refused_handshake_is_a_usage_error_only_if_the_url_is_wrong() {
    for kind in ServerVersion::selected() {
        let start = |arguments| Server::start(kind, arguments).unwrap();
        let plain = start(&[]);
        let node = start(&["--cluster-enabled", "yes"]);
        let sentinel = Server::setup(kind).sentinel().start().unwrap();
        let without_select = start(&["--rename-command", "SELECT", "HIDDEN"]);
        for (server, url, expected) in [
            (&plain, "redis://HOST/16", 64),
            (&node, "redis://HOST/1", 64),
            (&sentinel, "redis+sentinel://HOST/unknown", 64),
            (&plain, "redis+sentinel://HOST/locks", 64),
            (&without_select, "redis://HOST/1", 69),
        ] {
            let url = url.replace("HOST", &server.addr().to_string());
            for line in ["status a", "run a true", "doctor"] {
                expect(&url, line, expected);
            }
        }
    }
}

/// Redis 7.0 has other words for this than later servers.
#[test]
#[ignore = "starts two versions of Redis: `cargo xtask verify stores`"]
fn command_that_is_denied_inside_a_script_is_denied_access() {
    for kind in [ServerVersion::Redis70, ServerVersion::Redis86] {
        let server = Server::start(kind, &[]).unwrap();
        let mut client = server.client().unwrap();
        client.ok(&["ACL", "SETUSER", "default", "-set"]).unwrap();
        let url = format!("redis://{}", server.addr());
        expect(&url, "run a --fenced true", 77);
        // A command outside of a script would have the code `NOPERM`.
        let errors = client.ok(&["INFO", "errorstats"]).unwrap().text();
        assert!(errors.contains("errorstat_ERR:"), "{kind}: {errors}");
    }
}
