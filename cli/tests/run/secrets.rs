//! Checks that passwords, URLs and tokens do not appear in command lines, messages or events.

use crate::harness::{MarkerFiles, Redis, Tenure};
use crate::statuses::start_holder;

/// The password of the server. No other test uses this password, because other tests pass their
/// passwords on the command line, where this test would find them.
const PASSWORD: &str = "pa55-of-this-test";

#[test]
fn passwords_urls_and_tokens_are_never_shown() {
    let redis = Redis::start();
    let mut client = redis.0.client().unwrap();
    client.config_set("requirepass", PASSWORD).unwrap();
    let socket = redis.0.socket_path().display().to_string();
    let url = format!("redis+unix://:{PASSWORD}@{socket}");
    let markers = MarkerFiles::new();
    let events = markers.path_string("events");
    // This script prints the command lines of all processes, and its own environment.
    let script =
        r#"cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\0' ' '; echo; echo "environment:"; env"#;
    let arguments = [
        "a",
        "--verbose",
        "--fenced",
        "--events",
        &events,
        "sh",
        "-c",
        script,
    ];
    let output = Tenure::with_url(&url, &arguments).output();
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    // The command lines of other processes can contain bytes that are not UTF-8.
    let printed = String::from_utf8_lossy(&output.stdout);
    // The script is among the command lines, so only a whole line marks their end.
    let (command_lines, environment) = printed.split_once("\nenvironment:\n").unwrap();
    assert!(
        command_lines.contains("tenure run a --verbose"),
        "{command_lines}"
    );
    let token = environment
        .lines()
        .find_map(|line| line.strip_prefix("TENURE_TOKEN="));
    let token = token.expect("the command receives the token").to_owned();
    let (secret, _) = token.rsplit_once('.').unwrap();
    let (_, secret) = secret.rsplit_once('.').unwrap();
    assert!(
        !environment.contains(PASSWORD) && !environment.contains(&socket),
        "{environment}"
    );

    // The command lines of other programs can contain other tokens, so search only for the token of
    // this lock.
    assert!(
        !command_lines.contains(PASSWORD) && !command_lines.contains(secret),
        "{command_lines}"
    );

    let mut outputs = vec![
        String::from_utf8(output.stderr).unwrap(),
        markers.read("events"),
    ];
    let store = RedisWithPassword(&redis, url.clone());
    let holder = start_holder(&store, "a");
    for arguments in [
        &["run", "a", "--verbose", "true"][..],
        &["run", "a", "-w", "300ms", "true"],
        &["status", "a"],
        &["list", "--json"],
        &["doctor"],
        &["doctor", "--json"],
        &["release", "a", "--force"],
        &["run", "--no-such-option"],
        &["run", "a", "--help"],
        &["list", "--help"],
    ] {
        let output = Tenure::without_store(arguments)
            .env("TENURE_STORE", &url)
            .output();
        outputs.push(String::from_utf8(output.stdout).unwrap());
        outputs.push(String::from_utf8(output.stderr).unwrap());
    }
    drop(holder);
    for text in outputs {
        for forbidden in [PASSWORD, secret, "tn1:"] {
            assert!(!text.contains(forbidden), "{forbidden} in {text}");
        }
    }
}

#[test]
fn password_of_the_option_is_shown_neither_by_ps_nor_by_an_error() {
    const PASSWORD: &str = "pa55-of-an-option";
    let redis = Redis::start();
    let mut client = redis.0.client().unwrap();
    client.config_set("requirepass", PASSWORD).unwrap();
    let url = &format!(
        "redis+unix://:{PASSWORD}@{}",
        redis.0.socket_path().display()
    );
    let (joined, show) = (
        &format!("--store={url}"),
        "cat /proc/$PPID/comm /proc/$PPID/cmdline; env",
    );
    for (arguments, status, text) in [
        (&["run", "a", "--store", url, "-c", show][..], 0, "tenure\n"),
        (&["lead", "a", joined, "-c", show], 0, "--store=***"),
        (&["doctor", url], 64, "unexpected argument"),
        (&[url, "run"], 64, "unrecognized subcommand"),
        (&["run", "a", "--wait", url, "true"], 64, "--wait"),
        (&["run", "a", joined, url, "--", "true"], 127, "not found"),
        (&["run", url, joined, "none"], 127, "not found"),
        (&["status", url, joined], 0, "***"),
        (&["status", url, joined, "--json"], 0, "***"),
        (&["forget", url, joined], 0, "***"),
        (&["release", url, joined, "--force"], 0, "***"),
        (
            &["run", "sync:ssh://git@host/a", "-v", joined, "true"],
            0,
            "`sync:ssh://git@host/a`",
        ),
        (
            &["run", "refresh-token=web1", "-v", joined, "true"],
            0,
            "`refresh-token=web1`",
        ),
    ] {
        let (found, out, err) = crate::once::parts(Tenure::without_store(arguments).output());
        let all = out + &err;
        assert!(found == status && all.contains(text), "{found}: {all}");
        assert!(!all.contains(PASSWORD), "{all}");
    }
}

/// A server that requires a password, and the URL with the password.
struct RedisWithPassword<'a>(&'a Redis, String);

impl crate::harness::Store for RedisWithPassword<'_> {
    fn url(&self) -> String {
        self.1.clone()
    }

    fn remaining_lease(&self, name: &str) -> Option<std::time::Duration> {
        let output = Tenure::without_store(&["status", name, "--json"])
            .env("TENURE_STORE", &self.1)
            .output();
        let printed: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        (printed["held"] == true).then_some(std::time::Duration::ZERO)
    }

    fn delete(&self, name: &str) {
        self.0.delete(name);
    }

    fn replace_holder(&self, name: &str) {
        self.0.replace_holder(name);
    }

    fn freeze(&self) {
        self.0.freeze();
    }

    fn thaw(&self) {
        self.0.thaw();
    }
}
