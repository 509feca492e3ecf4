//! The steps of a full semaphore with waiters, which random commands rarely reach.

use std::time::Duration;

use tenure_client::engine::{Action, AfterRelease, Command, QueueOptions, TokenFactory, Waiter};
use tenure_core::config::Sharing;

use super::generator::keys;
use super::{Step, names};

const SHARING: Sharing = Sharing::Limited(3);
const SHORT_LEASE: Duration = Duration::from_secs(1_000);
const LEASE: Duration = Duration::from_mins(50);
const WAITER_LEASE: Duration = Duration::from_mins(100);

/// Returns the steps. After each, the holders and the TTL of the lock are compared.
pub(super) fn steps() -> impl Iterator<Item = Step> {
    let steps = [
        // Three requests hold the lock, and three wait.
        acquire(0, LEASE),
        acquire(1, SHORT_LEASE),
        acquire(2, LEASE),
        acquire(3, LEASE),
        acquire(4, LEASE),
        acquire(5, LEASE),
        // The release admits 3. Then the lease of 1 ends, which no command notices.
        release(0),
        Step::AdvanceTime(1_100),
        // 3 claims its permit. It must count once, so that 4 is admitted, but not 5.
        acquire(3, LEASE),
        // 4 claims its permit. Its longer lease as a waiter must no longer keep the lock taken.
        acquire(4, LEASE),
        acquire(5, LEASE),
    ];
    steps.into_iter().flat_map(|step| [step, Step::Inspect])
}

fn acquire(request: u8, lease: Duration) -> Step {
    let waiter = Waiter {
        lease: WAITER_LEASE,
        waited: Duration::ZERO,
        sharing: SHARING,
    };
    let queue = Some(QueueOptions {
        waiter: Some(waiter),
        max_waiters: None,
    });
    execute(request, lease, Action::Acquire { attempt: 1, queue })
}

fn release(request: u8) -> Step {
    let action = Action::Release {
        attempts: &[1],
        holder_token_count: 1,
        after_release: AfterRelease::HandOver {
            waiter_lease: WAITER_LEASE,
            next_request: None,
        },
    };
    execute(request, LEASE, action)
}

fn execute(request: u8, ttl: Duration, action: Action<'_>) -> Step {
    let names = names();
    let secret = [request; 16];
    let command = Command {
        key: &keys()[1],
        tokens: TokenFactory::new(&names, &secret, 1),
        ttl,
        is_renewed: true,
        fence: None,
        sharing: SHARING,
        unanswered_attempts: &[],
        action,
    };
    Step::Execute {
        request: request.into(),
        command: Box::new(command.to_owned()),
        joins: false,
    }
}
