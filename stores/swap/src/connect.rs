//! Overlaps attempts to connect, so that neither a silent nor a slow server uses up the timeout.
//!
//! A silent server looks like a slow one. So the client does not give up an attempt when it starts
//! the next one, and takes the first connection that any of them makes. There are three phases:
//!
//! 1. Each address gets its first attempt, one every [`HEAD_START`].
//! 2. While one of these is still open, the addresses get further attempts in turn, one every
//!    [`RETRY_INTERVAL`].
//! 3. Once all first attempts have failed, no more are started. If the open ones fail too, the
//!    last error is the result.
//!
//! This module has no timeout. The caller drops the future, and with it all open attempts.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use tenure_client::StoreFault;
use tenure_client::engine::StoreError;

use crate::store::Clock;

/// How long an address has to answer before the next one is tried as well.
const HEAD_START: Duration = Duration::from_millis(150);
/// The time between further attempts. A balancer may pass each of them to another server.
const RETRY_INTERVAL: Duration = Duration::from_millis(400);
/// Limits the sockets that silent servers can tie up.
const MAX_OPEN_ATTEMPTS: usize = 16;

/// An attempt to connect that has not ended yet.
struct Attempt<F> {
    /// How many attempts were started before it.
    number: usize,
    future: Pin<Box<F>>,
}

/// Calls `connect` with the numbers below `addresses` in turn, while earlier attempts continue.
/// Returns the first connection. Fails once every address has failed and no attempt is open, or
/// once access is denied. There must be at least one address.
pub async fn first_connection<T, F: Future<Output = Result<T, StoreError>>>(
    clock: &impl Clock,
    addresses: usize,
    mut connect: impl FnMut(usize) -> F,
) -> Result<T, StoreError> {
    let pause_after = |started| {
        if started < addresses {
            clock.sleep(HEAD_START)
        } else {
            clock.sleep(RETRY_INTERVAL)
        }
    };
    let mut attempts = vec![Attempt {
        number: 0,
        future: Box::pin(connect(0)),
    }];
    let mut started = 1;
    let mut pause = Box::pin(pause_after(started));
    // The number of addresses whose first attempt has failed.
    let mut failed_addresses = 0;

    // The loop runs again after each new attempt, because a future must be polled once before it
    // can wake this task.
    poll_fn(|cx| {
        loop {
            // Remove the attempts that have ended, unless one of them decides the result.
            let mut index = 0;
            while let Some(attempt) = attempts.get_mut(index) {
                let Poll::Ready(result) = attempt.future.as_mut().poll(cx) else {
                    index += 1;
                    continue;
                };

                // Only an address's first attempt counts. While it is unanswered, retries must
                // continue, even if some of them fail. After a success, the count is not used.
                let is_first_for_address = attempt.number < addresses;
                if is_first_for_address {
                    failed_addresses += 1;
                }
                let is_last = failed_addresses == addresses && attempts.len() == 1;

                // All servers have the same users, so the others would deny access too.
                let is_decisive = match &result {
                    Ok(_) => true,
                    Err(error) => error.fault == StoreFault::Denied,
                };
                if is_decisive || is_last {
                    return Poll::Ready(result);
                }
                drop(attempts.remove(index));
            }

            // Once every address has failed, only wait for the open attempts. Otherwise attempts
            // that fail slowly would overlap for ever, and hide their error.
            if failed_addresses == addresses {
                return Poll::Pending;
            }

            // The next attempt waits for the pause, even if the previous one has already failed.
            std::task::ready!(pause.as_mut().poll(cx));
            if attempts.len() == MAX_OPEN_ATTEMPTS {
                // The oldest attempts stay, because they may only be slow.
                drop(attempts.remove(MAX_OPEN_ATTEMPTS / 2));
            }
            attempts.push(Attempt {
                number: started,
                future: Box::pin(connect(started % addresses)),
            });
            started += 1;
            pause.set(pause_after(started));
        }
    })
    .await
}
