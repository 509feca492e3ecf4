//! Runs the calls to a store in a task instead of a thread, so that they can take virtual time.

use std::future::{Future, poll_fn};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;

use super::client::open_with_runner;
use super::engine_trait::Engine;
use crate::api::locks::Locks;
use crate::config::Config;
use crate::os::runtime::Runtime;
use crate::state::backend::CallRunner;
use crate::state::driver::Driver;
use crate::types::error::Error;

/// Like [`open_with`](crate::engine::open_with), for an engine whose calls return at once. Also
/// returns the task that makes these calls. It sleeps for `duration_of_call` before it passes on
/// each result.
///
/// # Errors
/// If a setting is invalid.
pub fn open_in_virtual_time<R, E, F, S, D>(
    runtime: R,
    config: &Config,
    engine: E,
    sleep: S,
    mut duration_of_call: D,
) -> Result<(Locks, Driver, impl Future<Output = ()> + use<R, E, F, S, D>), Error>
where
    R: Runtime,
    E: Engine,
    F: Future<Output = ()>,
    S: Fn(Duration) -> F,
    D: FnMut() -> Duration,
{
    let task = Arc::<Task>::default();
    let mut queue = None;
    let (locks, driver) = open_with_runner(runtime, config, engine, None, |calls| {
        queue = Some(calls);
        Arc::<Task>::clone(&task)
    })?;
    let worker = async move {
        while let Some(calls) = &queue {
            let next = poll_fn(|cx| {
                task.replace_waker(Some(cx.waker().clone()));
                calls
                    .run_next_call(true, |call| call)
                    .map_or(Poll::Pending, Poll::Ready)
            });
            let call = next.await;
            sleep(duration_of_call()).await;
            let linger = calls.finish_and_wake_driver(call);
            if !linger.is_zero() {
                sleep(linger).await;
            }
        }
    };
    Ok((locks, driver, worker))
}

#[derive(Default)]
struct Task(Mutex<Option<Waker>>);

impl Task {
    fn replace_waker(&self, waker: Option<Waker>) -> Option<Waker> {
        std::mem::replace(
            &mut self.0.lock().unwrap_or_else(PoisonError::into_inner),
            waker,
        )
    }
}

impl CallRunner for Task {
    fn spawn_worker(self: Arc<Self>) {
        if let Some(waker) = self.replace_waker(None) {
            waker.wake();
        }
    }

    fn run_one_call(&self, _: bool) -> bool {
        false
    }
}
