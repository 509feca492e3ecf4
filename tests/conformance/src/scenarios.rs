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

use crate::Scenario;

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
