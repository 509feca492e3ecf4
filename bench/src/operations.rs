//! Operations that can be repeated any number of times, to be timed or counted.

use crate::BenchResult;
use crate::clients::{ClientKind, blocking};
use crate::features;
use crate::measure::Repeat;

/// The number of tasks that use one client at the same time.
pub(crate) const TASKS: usize = 64;

/// Acquire and release.
pub(crate) const PAIR: &str = "pair";
/// Acquire and release in [`TASKS`] tasks that share one client.
pub(crate) const PAIR_OF_TASKS: &str = "pair, 64 tasks";
/// Acquire and release on a thread that blocks, without tokio.
pub(crate) const BLOCKING_PAIR: &str = "pair, blocking";
/// Renew one held lock.
pub(crate) const RENEWAL: &str = "renewal";

/// Prepares an operation with a connected client. `who` is the name of a client, or the group
/// `features`.
pub(crate) fn prepare(who: &str, operation: &str, address: &str) -> BenchResult<Repeat> {
    match who {
        features::GROUP => features::prepare(operation, address),
        _ => {
            let kind = ClientKind::ALL.into_iter().find(|kind| kind.name() == who);
            of_client(kind.ok_or("there is no such client")?, operation, address)
        }
    }
}

fn of_client(kind: ClientKind, operation: &str, address: &str) -> BenchResult<Repeat> {
    if operation == BLOCKING_PAIR {
        return match kind {
            ClientKind::Tenure => blocking::tenure(address),
            ClientKind::ByHand => blocking::by_hand(address),
            ClientKind::Raw => of_client(kind, PAIR, address),
        };
    }
    let mut client = kind.connect(address)?;
    Ok(match operation {
        PAIR => Box::new(move |times| client.pairs(1, times)),
        PAIR_OF_TASKS => Box::new(move |times| client.pairs(TASKS, times)),
        RENEWAL => Box::new(move |times| {
            client.acquire()?;
            client.renew_all(times)?;
            client.release()
        }),
        _ => return Err("there is no such operation".into()),
    })
}
