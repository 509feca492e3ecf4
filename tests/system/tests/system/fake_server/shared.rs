//! Compares all that the scripts store for a crowded shared lock, after each call. A wrong limit or
//! expiry shows in a reply only much later.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, UNIX_EPOCH};

use tenure_core::commands::{ACQUIRE_FAIR, FORCE_RELEASE, HAND_OVER, RENEW_SHARED};
use tenure_core::rng::Rng;
use tenure_sim::ServerMode;
use tenure_support::Failure;

use crate::fake_server::{Generator, Reply, ServerPair, command_text, on_each_server, words};

/// The limit of each request. The first request is a writer.
const LIMITS: [&str; 7] = ["", "*", "*", "2", "2", "3", "3"];

impl Generator {
    /// All leases and waits are hours apart, so that both servers sort them in the same order.
    fn crowded(&mut self, first_floor: u128) -> Vec<Vec<u8>> {
        let request = self.below(LIMITS.len());
        let limit = LIMITS[request];
        let hours = |count: usize| ((count * LIMITS.len() + request) * 3_600_000).to_string();
        let token = &format!("tn1:{request}");
        let entry = format!("{} tn1:w{request} {limit}", hours(2));
        let entry = entry.trim_end();
        let ttl = &hours([1, 3][self.below(2)]);
        let age = &(hours(self.below(3)) + "000");
        // A floor in the future gives the same fence on both servers.
        let floor = &(first_floor + self.below(40) as u128).to_string();
        let floor = ["", floor][self.below(2)];

        // The keys are the lock, the queue, the leases of the waiters, and the fence counter.
        let (script, keys, arguments) = match self.below(12) {
            0 => (FORCE_RELEASE, "2 l note", vec!["me", token]),
            1..=4 => (HAND_OVER, "3 l q a", vec![entry, "", "0", "1", token]),
            5 | 6 if request > 0 => (RENEW_SHARED, "1 l", vec![&**token, ttl, token, limit]),
            _ => {
                let mut arguments = vec![&**token, ttl, entry, age, floor];
                if request > 0 {
                    arguments.extend(["0", limit, token]);
                }
                (ACQUIRE_FAIR, "4 l q a f", arguments)
            }
        };
        let keys = keys.split(' ').collect();
        words(&[vec!["EVAL", script.text], keys, arguments].concat())
    }
}

/// Returns the TTLs, members and times of the lock and of the waiters' leases, in milliseconds.
fn state(
    mut execute: impl FnMut(&[Vec<u8>]) -> Result<Reply, Failure>,
) -> Result<BTreeMap<String, f64>, Failure> {
    let mut state = BTreeMap::new();
    let mut execute = |line: String| execute(&words(&Vec::from_iter(line.split(' '))));
    for (key, range) in [("l", "(0 +inf"), ("l", "-inf (0"), ("a", "(0 +inf")] {
        if let Reply::Int(ms) = execute(format!("PTTL {key}"))? {
            state.insert(key.to_owned(), ms as f64);
        }
        let line = format!("ZRANGEBYSCORE {key} {range} LIMIT 0 99 WITHSCORES");
        let Reply::Aggregate(_, items) = execute(line)? else {
            continue;
        };
        for pair in items.chunks(2) {
            if let [Reply::Bulk(member), Reply::Bulk(score)] = pair {
                let score = String::from_utf8_lossy(score).parse()?;
                state.insert(format!("{key} {}", member.escape_ascii()), score);
            }
        }
    }
    Ok(state)
}

#[test]
fn rule_s20_simulated_shared_lock_has_the_same_holders_and_limits() -> Result<(), Failure> {
    on_each_server(|server, server_model| {
        for seed in 0..20 {
            let began = Instant::now();
            let mut generator = Generator(Rng::new(seed));
            let mut pair = ServerPair::new(server, server_model)?;
            let first_floor = (UNIX_EPOCH.elapsed()? + Duration::from_hours(1)).as_micros();
            for _ in 0..100 {
                let command = generator.crowded(first_floor);
                pair.real.execute(&command)?;
                pair.fake.advance(Duration::from_micros(1));
                pair.fake.execute(&command);

                let real = state(|it| pair.real.execute(it))?;
                let fake = state(|it| Reply::read(&mut pair.fake.execute(it).as_slice()))?;
                let tolerance = began.elapsed().as_millis() as f64 + 1_000.0;
                let is_near = |(name, ms): (&String, &f64)| (ms - fake[name]).abs() < tolerance;
                assert!(
                    real.keys().eq(fake.keys()) && real.iter().all(is_near),
                    "seed {seed}: {}\nreal {real:?}\nfake {fake:?}",
                    command_text(&command)
                );
            }
        }
        Ok(2_000)
    })
}

#[test]
fn rule_s7_shared_lock_is_renewed_on_a_full_server() -> Result<(), Failure> {
    on_each_server(|server, server_model| {
        let mut pair = ServerPair::new(server, server_model)?;
        let eval =
            |script, rest: &str| words(&[vec!["EVAL", script], rest.split(',').collect()].concat());
        pair.compare(&eval(ACQUIRE_FAIR.text, "4,l,q,a,f,tn1:a,600000,,0,,0,2"))?;
        server.client()?.config_set("maxmemory", "1")?;
        pair.fake.server_mode(ServerMode::OutOfMemory);
        let renewal = eval(RENEW_SHARED.text, "1,l,tn1:a,600000,tn1:a,2");
        assert_eq!(pair.real.execute(&renewal)?, Reply::Int(1));
        pair.compare(&renewal)?;
        Ok(2)
    })
}
