//! Generates the batches of a busy client: many attempts and releases for one shared lock.

use std::time::Duration;

use tenure_client::engine::{Action, AfterRelease, Command, QueueOptions, TokenFactory, Waiter};
use tenure_core::config::Sharing;
use tenure_core::rng::Rng;

use super::generator::keys;
use super::{Step, names};

/// The first request is a writer, and the others share the lock.
const REQUESTS: usize = 10;
const WAITER_LEASE: Duration = Duration::from_mins(100);

/// An endless iterator of steps.
pub(super) struct Bursts {
    random: Rng,
    sharing: Sharing,
    fence: Option<u64>,
    /// The newest attempt of each request, and whether the request has ended.
    requests: [(u32, bool); REQUESTS],
    /// The request that the releases of this batch add to the queue.
    next: Option<usize>,
}

impl Bursts {
    pub(super) fn new(seed: u64) -> Bursts {
        let limits = [Sharing::Unlimited, Sharing::Limited(2), Sharing::Limited(4)];
        Bursts {
            random: Rng::new(seed),
            sharing: limits[(seed % 3) as usize],
            fence: seed.is_multiple_of(2).then_some(0),
            requests: [(0, true); REQUESTS],
            next: None,
        }
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.random.next_u64() % bound as u64) as usize
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn command(&mut self) -> Step {
        let joins = !self.one_in(6);
        if !joins {
            self.next = self.one_in(2).then(|| 1 + self.below(REQUESTS - 1));
        }
        let request = self.below(REQUESTS);
        let sharing = match request {
            0 => Sharing::limited(1),
            _ if self.one_in(20) => Sharing::Limited(3),
            _ => self.sharing,
        };

        let names = names();
        let (attempt, has_ended) = self.requests[request];
        let attempts = [attempt];
        let next_secret = [self.next.unwrap_or_default() as u8; 16];
        let action = if has_ended {
            let waiter = Waiter {
                lease: WAITER_LEASE,
                waited: Duration::ZERO,
                sharing,
            };
            let waits = request == 0 || self.one_in(6);
            let queue = QueueOptions {
                waiter: waits.then_some(waiter),
                max_waiters: None,
            };
            Action::Acquire {
                attempt: attempt + 1,
                queue: Some(queue),
            }
        } else {
            // The next request of a client is its oldest.
            let waited = 10 * WAITER_LEASE;
            let waiter = Waiter {
                lease: WAITER_LEASE,
                waited,
                sharing: self.sharing,
            };
            let next = self.next.filter(|next| *next != request);
            let next =
                next.map(|next| TokenFactory::new(&names, &next_secret, self.requests[next].0));
            let after_release = AfterRelease::HandOver {
                waiter_lease: WAITER_LEASE,
                next_request: next.map(|tokens| (tokens, waiter)),
            };
            Action::Release {
                attempts: &attempts,
                holder_token_count: 1,
                after_release,
            }
        };
        self.requests[request] = (attempt + u32::from(has_ended), !has_ended);

        let is_retry = has_ended && attempt > 0 && self.one_in(12);
        let secret = [request as u8; 16];
        let command = Command {
            key: &keys()[1],
            tokens: TokenFactory::new(&names, &secret, self.requests[request].0),
            ttl: Duration::from_secs(if self.one_in(8) { 1_000 } else { 3_000 }),
            is_renewed: true,
            fence: self.fence,
            sharing,
            unanswered_attempts: if is_retry { &attempts } else { &[] },
            action,
        };
        Step::Execute {
            request,
            command: Box::new(command.to_owned()),
            joins,
        }
    }
}

impl Iterator for Bursts {
    type Item = Step;

    fn next(&mut self) -> Option<Step> {
        Some(match self.below(30) {
            0 => Step::AdvanceTime(1_100),
            1 | 2 => Step::Inspect,
            _ => self.command(),
        })
    }
}

/// Returns the order of a batch on a store with the quirk `releases_first`. It does not call the
/// store's code, so that a mistake there shows as a difference.
pub(super) fn releases_first(commands: &[Command<'_>]) -> Vec<usize> {
    let only_tries = |it: &Command<'_>| {
        matches!(
            it.action,
            Action::Acquire {
                queue: Some(QueueOptions { waiter: None, .. }),
                ..
            }
        ) && it.sharing.is_shared()
            && it.unanswered_attempts.is_empty()
    };
    let is_release = |it: &Command<'_>| {
        matches!(
            it.action,
            Action::Release {
                after_release: AfterRelease::HandOver { .. },
                ..
            }
        ) && it.sharing.is_shared()
    };
    let request = |at: usize| commands[at].tokens.waiter_token().as_bytes().to_vec();

    let mut order = Vec::from_iter(0..commands.len());
    order.sort_by_key(|at| commands[*at].key);
    let mut start_of_run = 0;
    for end in 0..order.len() {
        let command = &commands[order[end]];
        let run = &order[start_of_run..end];
        if !only_tries(command) && !is_release(command) {
            start_of_run = end + 1;
        } else if run
            .iter()
            .any(|at| commands[*at].key != command.key || request(*at) == request(order[end]))
        {
            start_of_run = end;
        } else if is_release(command) {
            let attempts = run.iter().filter(|at| only_tries(&commands[**at])).count();
            order[end - attempts..=end].rotate_right(1);
        }
    }
    order
}

/// Takes the next request from each release of a share that repeats that of the releases before it.
///
/// [`Record`](tenure_client::engine::Record) would queue the request again although the first
/// release has admitted it, and that place refuses other attempts until the request asks.
///
/// Returns the positions of the releases that continue a row.
pub(super) fn join_once(commands: &mut [Command<'_>], order: &[usize]) -> Vec<usize> {
    let request = |tokens: TokenFactory<'_>| tokens.waiter_token().as_bytes().to_vec();
    // The request that the present row of releases has added, and all requests of that row.
    let mut joined = None;
    let mut row = Vec::new();
    let mut followers = Vec::new();
    for at in order {
        let command = &mut commands[*at];
        let leaving = request(command.tokens);
        let next_request = match &mut command.action {
            Action::Release {
                after_release: AfterRelease::HandOver { next_request, .. },
                ..
            } if command.sharing.is_shared() => next_request,
            _ => {
                row.clear();
                continue;
            }
        };

        let next = next_request.map(|(tokens, _)| request(tokens));
        if !row.is_empty() && !row.contains(&leaving) && (next.is_none() || next == joined) {
            *next_request = None;
            followers.push(*at);
        } else {
            row = Vec::from_iter(next.clone());
            joined = next;
        }
        row.push(leaving);
    }
    followers
}
