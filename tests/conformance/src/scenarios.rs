//! The scenarios.

mod drop_and_close;
mod fair;
mod fencing;
mod holding;
mod loss;
mod min_hold;
mod network;
mod notifications;
mod once;
mod operator;
mod requests;
mod server;
mod sessions;
mod shared;
mod turns;

use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use tenure_client::{Error, LockOptions};

use crate::test_context::LONG;
use crate::{Guard, Scenario, TestClient, TestContext};

/// Returns all scenarios.
#[must_use]
pub fn all() -> Vec<Scenario> {
    [
        requests::ALL,
        holding::ALL,
        loss::ALL,
        notifications::ALL,
        drop_and_close::ALL,
        operator::ALL,
        fencing::ALL,
        fair::ALL,
        min_hold::ALL,
        once::ALL,
        network::ALL,
        server::ALL,
        sessions::ALL,
        shared::ALL,
        turns::ALL,
    ]
    .concat()
}

fn poll_once<F: Future + Unpin>(future: &mut F) -> Poll<F::Output> {
    Pin::new(future).poll(&mut Context::from_waker(Waker::noop()))
}

/// Makes a request for a taken lock, with options whose wait is short.
///
/// On a busy machine, the wait can end before the first reply, above all if the client must open a
/// connection. The client then does not know that the lock is taken, and reports that the store is
/// unavailable. In real time, such a request is repeated.
async fn wait_briefly(
    test: &TestContext,
    client: &TestClient,
    name: &str,
    options: LockOptions,
) -> Result<Guard, Error> {
    let end = test.now() + LONG / 2;
    loop {
        match client.acquire(name, options.clone()).await {
            Err(Error::Unavailable(_)) if !test.is_simulated() && test.now() < end => {}
            result => return result,
        }
    }
}

/// Defines the list `ALL` of a module from the name and the needs of each scenario.
macro_rules! scenarios {
    ($($name:ident: [$($need:ident),*];)*) => {
        pub(super) const ALL: &[crate::Scenario] = &[$(crate::Scenario {
            name: stringify!($name),
            needs: &[$(crate::Need::$need),*],
            run: |test| Box::pin($name(test)),
        }),*];
    };
}
use scenarios;
