//! Compares the commands that inspect a server: `SCAN`, `CONFIG GET`, `INFO` and `TIME`.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};

use tenure_core::rng::Rng;
use tenure_sim::FakeServer;
use tenure_support::{Failure, Server};

use crate::fake_server::{Generator, Reply, ServerPair, on_each_server, words};

#[test]
fn simulated_server_refuses_the_same_invalid_commands() -> Result<(), Failure> {
    let commands: &[&[&str]] = &[
        &["SCAN"],
        &["SCAN", "x"],
        &["SCAN", "0", "COUNT", "0"],
        &["SCAN", "0", "COUNT", "-1"],
        &["SCAN", "0", "COUNT", "x"],
        &["SCAN", "0", "COUNT"],
        &["SCAN", "0", "MATCH"],
        &["SCAN", "0", "BOGUS"],
        &["SCAN", "0", "BOGUS", "1"],
        &["SCAN", "0", "TYPE", "bogus"],
        &["SCAN", "0", "TYPE", "zset"],
        &["SCAN", "0", "type", "STRING", "count", "5", "COUNT", "7"],
        &["TYPE"],
        &["TYPE", "a"],
        &["TYPE", "a", "b"],
        &["CONFIG"],
        &["CONFIG", "GET"],
        &["CONFIG", "GET", "bogus"],
        &["CONFIG", "get", "APPENDONLY"],
        &["CONFIG", "GET", "maxmemory-pol*"],
        &["INFO", "bogus"],
        &["FLUSHALL", "BOGUS"],
        &["FLUSHDB", "SYNC", "SYNC"],
        &["FLUSHDB", "SYNC"],
        &["EXISTS"],
        &["DEL"],
        &["PEXPIRE", "a"],
        &["PEXPIRE", "a", "x"],
        &["PEXPIRE", "a", "1"],
        &["TIME", "x"],
        &["RESET", "x"],
        &["CLIENT", "TRACKING"],
        &["RESET"],
    ];
    on_each_server(|server, server_model| {
        let mut pair = ServerPair::new(server, server_model)?;
        for protocol in ["2", "3"] {
            pair.compare(&words(&["HELLO", protocol]))?;
            pair.compare(&words(&["SET", "text", "one"]))?;
            pair.compare(&words(&["RPUSH", "list", "one"]))?;
            pair.compare(&words(&["TYPE", "text"]))?;
            pair.compare(&words(&["TYPE", "list"]))?;
            for command in commands {
                pair.compare(&words(command))?;
            }
        }
        Ok(2 * commands.len())
    })
}

impl Generator {
    fn pattern(&mut self) -> Vec<u8> {
        let bits = [
            "a", "b", "c", "*", "?", "[", "]", "[ab]", "[^a]", "[a-c]", "[c-a]", "\\", "\\*", "^",
            "-",
        ];
        let count = 1 + self.below(6);
        (0..count).flat_map(|_| self.pick(&bits)).collect()
    }

    fn name(&mut self) -> Vec<u8> {
        let count = 1 + self.below(5);
        let letters = ["a", "b", "c", "*", "[", "]", "\\", "-", "^"];
        (0..count).flat_map(|_| self.pick(&letters)).collect()
    }
}

/// Returns the keys from all pages of a scan.
fn scan(
    mut execute: impl FnMut(&[Vec<u8>]) -> Result<Reply, Failure>,
    options: &[Vec<u8>],
) -> Result<BTreeSet<Vec<u8>>, Failure> {
    let (mut cursor, mut found) = (b"0".to_vec(), BTreeSet::new());
    loop {
        let mut command = vec![b"SCAN".to_vec(), cursor];
        command.extend_from_slice(options);
        let page = match execute(&command)? {
            Reply::Aggregate('*', page) => page,
            other => return Err(format!("no page: {other:?}").into()),
        };
        let [Reply::Bulk(next), Reply::Aggregate('*', keys)] = &page[..] else {
            return Err(format!("no page: {page:?}").into());
        };
        for key in keys {
            match key {
                Reply::Bulk(key) => found.insert(key.clone()),
                other => return Err(format!("no key: {other:?}").into()),
            };
        }
        if next == b"0" {
            return Ok(found);
        }
        cursor = next.clone();
    }
}

#[test]
fn simulated_scan_finds_the_same_keys() -> Result<(), Failure> {
    on_each_server(|server, server_model| {
        let mut generator = Generator(Rng::new(3));
        let mut pair = ServerPair::new(server, server_model)?;
        for _ in 0..120 {
            let command = match generator.below(2) {
                0 => vec![b"SET".to_vec(), generator.name(), b"one".to_vec()],
                _ => vec![b"RPUSH".to_vec(), generator.name(), b"one".to_vec()],
            };
            // `RPUSH` on an existing string fails on both servers.
            pair.compare(&command)?;
        }
        let mut matched = 0;
        for _ in 0..300 {
            let mut options = Vec::new();
            if generator.below(8) > 0 {
                options.extend([b"MATCH".to_vec(), generator.pattern()]);
            }
            if generator.below(2) == 0 {
                options.extend([
                    b"COUNT".to_vec(),
                    generator.pick(&["3", "20", "50", "1000"]),
                ]);
            }
            if generator.below(3) == 0 {
                options.extend([
                    b"TYPE".to_vec(),
                    generator.pick(&["string", "list", "hash"]),
                ]);
            }
            let real = scan(|command| pair.real.execute(command), &options)?;
            let fake = &mut pair.fake;
            let fake = scan(
                |command| Reply::read(&mut fake.execute(command).as_slice()),
                &options,
            )?;
            let options = crate::fake_server::command_text(&options);
            if real != fake {
                return Err(format!("{options}: {real:?}, and {fake:?} simulated").into());
            }
            matched += real.len();
        }
        assert!(matched > 1_000, "the patterns matched too few keys");
        Ok(420)
    })
}

/// The pairs of a map, which is an array in RESP2.
fn pairs(reply: Reply) -> BTreeMap<String, String> {
    let Reply::Aggregate(_, words) = reply else {
        panic!("no map: {reply:?}");
    };
    let text = |word: &Reply| match word {
        Reply::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        other => panic!("no text: {other:?}"),
    };
    let pairs = words.as_chunks().0.iter();
    pairs
        .map(|[name, value]| (text(name), text(value)))
        .collect()
}

/// Parses the reply to `INFO`.
fn info_fields(reply: Reply) -> BTreeMap<String, String> {
    let Reply::Bulk(text) = reply else {
        panic!("no text: {reply:?}");
    };
    let text = String::from_utf8_lossy(&text).into_owned();
    let lines = text.lines().filter_map(|line| line.split_once(':'));
    lines
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

#[test]
fn simulated_settings_and_info_match_a_real_server() -> Result<(), Failure> {
    on_each_server(|server, server_model| {
        for protocol in ["2", "3"] {
            let mut pair = ServerPair::new(server, server_model)?;
            pair.compare(&words(&["HELLO", protocol]))?;
            for (policy, save) in [("allkeys-lru", "60 1"), ("noeviction", "")] {
                for (name, value) in [("maxmemory-policy", policy), ("save", save)] {
                    pair.real.execute(&words(&["CONFIG", "SET", name, value]))?;
                    pair.fake.configure(name, value);
                }
                let command = words(&["CONFIG", "GET", "SAVE", "append[o]nly", "maxmemory-policy"]);
                let real = pair.real.execute(&command)?;
                let fake = execute_simulated(&mut pair.fake, &command)?;
                assert_eq!(std::mem::discriminant(&real), std::mem::discriminant(&fake));
                assert_eq!(pairs(real), pairs(fake));
                compare_info_and_time(server, &mut pair)?;
            }
        }
        Ok(8)
    })
}

fn execute_simulated(fake: &mut FakeServer, command: &[Vec<u8>]) -> Result<Reply, Failure> {
    Reply::read(&mut fake.execute(command).as_slice())
}

fn compare_info_and_time(server: &Server, pair: &mut ServerPair) -> Result<(), Failure> {
    for sections in [
        &[][..],
        &["server"],
        &["Replication", "persistence"],
        &["all"],
    ] {
        let mut command = vec!["INFO"];
        command.extend(sections);
        let command = words(&command);
        let real = info_fields(pair.real.execute(&command)?);
        let fake = info_fields(execute_simulated(&mut pair.fake, &command)?);
        assert!(!fake.is_empty());
        for (name, value) in fake {
            let real_value = real.get(&name).cloned();
            match name.as_str() {
                // These values differ between any two servers, or between the releases that one
                // model stands for.
                "run_id" | "uptime_in_seconds" | "redis_version" | "valkey_version" => {
                    let real_value = real_value.unwrap_or_default();
                    assert_eq!(real_value.is_empty(), value.is_empty(), "{name}");
                }
                _ => assert_eq!(real_value, Some(value), "{name} of {}", server.kind()),
            }
        }
    }
    let time = words(&["TIME"]);
    for reply in [
        pair.real.execute(&time)?,
        execute_simulated(&mut pair.fake, &time)?,
    ] {
        let Reply::Aggregate('*', parts) = reply else {
            panic!("no time: {reply:?}");
        };
        assert_eq!(parts.len(), 2);
        for part in parts {
            assert_matches!(&part, Reply::Bulk(digits) if digits.iter().all(u8::is_ascii_digit));
        }
    }
    Ok(())
}
