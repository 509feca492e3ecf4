//! The core on a fake clock, without a socket, a runtime or a server.
//!
//! A scripted Valkey server grants a lease of 30 s, renews it once, and then falls silent. The
//! client reports the loss while the work still has time to stop.
//!
//! `cargo run -p tenure-core --example fake_clock`

use core::time::Duration;

use tenure_core::config::{LeaseConfig, Wait};
use tenure_core::error::ConfigError;
use tenure_core::leases::{EventKind, LeaseRequest, Options};
use tenure_core::names::Names;
use tenure_core::redis::{Output, RedisClient, RedisConfig};
use tenure_core::time::Tick;

/// The second in which the server stops replying.
const OUTAGE: u64 = 10;

fn main() -> Result<(), ConfigError> {
    run(|line| println!("{line}"))
}

fn run(mut print: impl FnMut(String)) -> Result<(), ConfigError> {
    let mut config = RedisConfig::new(Names::new("lock:", "demo")?);
    config.notifications = false;
    let seed = 1;
    let mut client = RedisClient::new(config, seed);

    let request = LeaseRequest {
        name: b"job",
        timing: LeaseConfig::new(Duration::from_secs(30)).build()?,
        wait: Wait::Now,
        options: Options::NONE,
        secret: [7; 16], // A real program needs new random bytes for each request.
        requested_at_ms: 0,
    };
    client.leases_mut().acquire(Tick::ZERO, &request)?;

    for second in 0..=30 {
        // The client knows only the time that it is given.
        let now = Tick::from_duration(Duration::from_secs(second));
        client.handle_timeout(now);

        // It does no I/O, but says what to do.
        loop {
            match client.poll_output(now) {
                Output::Connect if second == 0 => client.handle_connected(now),
                Output::Connect => client.handle_connect_failed(now, "the server is down"),
                Output::Transmit(bytes) => {
                    print(format!("{second:2} s  send {}", as_words(bytes)));
                    let reply = reply_to(bytes);
                    let length = bytes.len();
                    client.handle_transmitted(now, length);

                    if second < OUTAGE {
                        client.receive_buffer()[..reply.len()].copy_from_slice(&reply);
                        client.received(now, reply.len());
                    }
                }
                Output::Lease(event) => print(format!("{second:2} s  {}", describe(event.kind))),
                Output::Idle => break,
                _ => {}
            }
        }
    }
    Ok(())
}

/// The scripted server. `SET .. GET` returns what the key held before.
fn reply_to(command: &[u8]) -> Vec<u8> {
    let text = String::from_utf8_lossy(command);
    match text.lines().find(|line| line.starts_with("tn1")) {
        None => "%2\r\n+server\r\n+valkey\r\n+version\r\n+9.0\r\n".into(),
        Some(token) if text.contains("IFEQ") => format!("${}\r\n{token}\r\n", token.len()).into(),
        Some(_) => "_\r\n".into(),
    }
}

/// Leaves out the framing of RESP, and shortens the holder's token.
fn as_words(command: &[u8]) -> String {
    let text = String::from_utf8_lossy(command);
    let words: Vec<&str> = text
        .lines()
        .filter(|line| !line.starts_with(['*', '$']))
        .map(|word| {
            if word.starts_with("tn1") {
                "<token>"
            } else {
                word
            }
        })
        .collect();
    words.join(" ")
}

fn describe(event: EventKind) -> String {
    match event {
        EventKind::Acquired { .. } => "acquired".to_owned(),
        EventKind::Renewed { .. } => "renewed".to_owned(),
        EventKind::Lost { lost, .. } => format!("lost: {}", lost.cause),
        other => format!("{other:?}"),
    }
}

#[test]
fn readme_shows_the_output() {
    let mut lines = Vec::new();
    run(|line| lines.push(line)).unwrap();
    let block = format!("--example fake_clock\n{}\n```", lines.join("\n"));
    assert!(
        include_str!("../../README.md")
            .replace('\r', "")
            .contains(&block),
        "{block}"
    );
}
