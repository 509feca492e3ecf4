//! Generates random steps: the commands that several requests could send, in any order.

use std::time::{Duration, UNIX_EPOCH};

use tenure_client::engine::{
    Action, AfterRelease, Bytes, Command, QueueOptions, TokenFactory, Waiter,
};
use tenure_core::config::Sharing;
use tenure_core::fence::DAY_US;
use tenure_core::names::Names;
use tenure_core::rng::Rng;

use super::{Step, names};

pub(super) const PREFIX: &[u8] = b"lock:";
/// The label used for forced releases.
pub(super) const OPERATOR: &str = "operator";
const KEYS: [&str; 3] = ["lock:'%_\\", "lock:a", "lock:b"];
/// The number of requests per key. The first half is exclusive, and the others share the lock.
const REQUESTS: usize = 6;

/// The keys in order.
pub(super) fn keys() -> Vec<Bytes> {
    KEYS.map(|key| key.as_bytes().into()).into()
}

/// An endless iterator of steps.
pub(super) struct Generator {
    random: Rng,
    names: Names,
    /// The sharing mode of each request. The shared requests of a key have the same limit, unless
    /// `mixes_limits` is set.
    limits: [[Sharing; REQUESTS]; KEYS.len()],
    /// The newest attempt of each request.
    attempts: [[u32; REQUESTS]; KEYS.len()],
}

impl Generator {
    pub(super) fn new(seed: u64, mixes_limits: bool) -> Generator {
        let mut generator = Generator {
            random: Rng::new(seed),
            names: names(),
            limits: Default::default(),
            attempts: Default::default(),
        };
        for key in 0..KEYS.len() {
            let limits = [Sharing::Unlimited, Sharing::Limited(2), Sharing::Limited(3)];
            let same = generator.pick(&limits);
            for request in REQUESTS / 2..REQUESTS {
                let own = generator.pick(&limits);
                generator.limits[key][request] = if mixes_limits { own } else { same };
            }
        }
        generator
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.random.next_u64() % bound as u64) as usize
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len())]
    }

    fn seconds(&mut self, from: &[u64]) -> Duration {
        Duration::from_secs(self.pick(from))
    }

    /// Returns one of the last three attempts of a request.
    fn recent(&mut self, key: usize, request: usize) -> u32 {
        let back = [0, 0, 0, 1, 2];
        let newest = self.attempts[key][request];
        newest.saturating_sub(self.pick(&back)).max(1)
    }

    fn new_attempt(&mut self, key: usize, request: usize) -> u32 {
        self.attempts[key][request] += 1;
        self.attempts[key][request]
    }

    /// A request always uses the same waiter lease.
    fn waiter(&mut self, key: usize, request: usize) -> Waiter {
        Waiter {
            lease: Duration::from_secs(1_500 * (request as u64 + 1)),
            waited: self.seconds(&[0, 0, 0, 500, 5_000]),
            sharing: self.limits[key][request],
        }
    }

    fn floor(&mut self) -> Option<u64> {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let now = u64::try_from(now.as_micros()).unwrap_or(0);
        match self.below(20) {
            0..=9 => None,
            10..=15 => Some(0),
            16 => Some(5),
            17 => Some(now + DAY_US / 2),
            18 => Some(now + 2 * DAY_US),
            _ => Some(u64::MAX),
        }
    }

    fn command(&mut self) -> Step {
        let (key, request) = (self.below(KEYS.len()), self.below(REQUESTS));
        let sharing = self.limits[key][request];
        let names = self.names.clone();
        let tokens = |request: usize| secret(key, request);
        let secret = tokens(request);
        let mut earlier = Vec::new();
        let mut fence = None;
        let mut attempts = Vec::new();
        let next_secret;
        let action = match self.below(20) {
            0..=7 => {
                fence = self.floor();
                // Shared requests always use the queue.
                let queue = (sharing.is_shared() || self.one_in(2)).then(|| QueueOptions {
                    waiter: (!self.one_in(4)).then(|| self.waiter(key, request)),
                    max_waiters: self.pick(&[None, None, Some(1), Some(2)]),
                });
                if sharing.is_shared() {
                    earlier.push(self.recent(key, request));
                }
                let attempt = self.new_attempt(key, request);
                Action::Acquire { attempt, queue }
            }
            8..=10 => {
                let attempt = self.recent(key, request);
                Action::Swap {
                    old_attempt: attempt,
                    new_attempt: attempt,
                }
            }
            11 | 12 => {
                // A shared lock that has a fence keeps it.
                fence = self.floor().filter(|_| !sharing.is_shared());
                let old = self.recent(key, request);
                let new = self.new_attempt(key, request);
                Action::Swap {
                    old_attempt: old,
                    new_attempt: new,
                }
            }
            13 => Action::Read {
                attempt: self.recent(key, request),
            },
            _ => {
                for _ in 0..=self.below(3) {
                    let attempt = self.recent(key, request);
                    if !attempts.contains(&attempt) {
                        attempts.push(attempt);
                    }
                }
                let after_release = match self.below(5) {
                    0..=2 if sharing.is_shared() => AfterRelease::HandOver {
                        waiter_lease: self.waiter(key, request).lease,
                        next_request: None,
                    },
                    0 | 1 => AfterRelease::Delete,
                    2 => AfterRelease::KeepLocked(self.seconds(&[800, 2_500])),
                    _ => {
                        let next = (request + 1 + self.below(REQUESTS - 1)) % REQUESTS;
                        next_secret = tokens(next);
                        let newest = self.attempts[key][next];
                        let next = (
                            TokenFactory::new(&names, &next_secret, newest),
                            self.waiter(key, next),
                        );
                        AfterRelease::HandOver {
                            waiter_lease: self.waiter(key, request).lease,
                            next_request: self.one_in(3).then_some(next),
                        }
                    }
                };
                Action::Release {
                    attempts: &attempts,
                    holder_token_count: self.below(attempts.len() + 1),
                    after_release,
                }
            }
        };
        let command = Command {
            key: KEYS[key].as_bytes(),
            tokens: TokenFactory::new(&names, &secret, self.attempts[key][request]),
            ttl: self.seconds(&[1_000, 3_000, 9_000]),
            is_renewed: true,
            fence,
            sharing,
            unanswered_attempts: &earlier,
            action,
        };
        Step::Execute {
            request,
            command: Box::new(command.to_owned()),
            joins: self.one_in(2),
        }
    }
}

impl Iterator for Generator {
    type Item = Step;

    fn next(&mut self) -> Option<Step> {
        Some(match self.below(40) {
            0..=2 => Step::AdvanceTime(self.pick(&[1_100, 1_100, 2_100, 4_100])),
            3 if self.one_in(4) => Step::AdvanceTime(-90_000),
            4 | 5 => {
                let (key, request) = (self.below(KEYS.len()), self.below(REQUESTS));
                let attempt = self.recent(key, request);
                let token =
                    TokenFactory::new(&self.names, &secret(key, request), attempt).token(attempt);
                Step::ForceRelease {
                    key: KEYS[key].as_bytes().into(),
                    expected_token: self.one_in(2).then(|| token.as_bytes().into()),
                }
            }
            6 | 7 => Step::Inspect,
            _ => self.command(),
        })
    }
}

/// No two requests have the same secret.
fn secret(key: usize, request: usize) -> [u8; 16] {
    let mut secret = [0; 16];
    (secret[0], secret[1]) = (key as u8, request as u8);
    secret
}
