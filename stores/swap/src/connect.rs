//! Overlaps attempts to connect, so that neither a silent nor a slow server uses up the timeout.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use tenure_client::StoreFault;
use tenure_client::engine::StoreError;

use crate::store::Clock;

/// How long an address has to answer before the next one is tried as well.
const HEAD_START: Duration = Duration::from_millis(150);
/// The time between further attempts. A balancer may pass each of them to another server.
const RETRY_INTERVAL: Duration = Duration::from_millis(400);
const MAX_OPEN_ATTEMPTS: usize = 16;

/// Calls `connect` with the numbers below `addresses` in turn, while earlier attempts continue.
/// Returns the first connection. Fails once every address has failed and no attempt is open, or
/// once access is denied.
///
/// # Panics
/// If there are no addresses.
pub async fn first_connection<T, F: Future<Output = Result<T, StoreError>>>(
    clock: &impl Clock,
    addresses: usize,
    mut connect: impl FnMut(usize) -> F,
) -> Result<T, StoreError> {
    let pause_after = |started| match started < addresses {
        true => clock.sleep(HEAD_START),
        false => clock.sleep(RETRY_INTERVAL),
    };
    let (mut attempts, mut started) = (vec![(0, Box::pin(connect(0)))], 1);
    let (mut pause, mut failed_addresses) = (Box::pin(pause_after(started)), 0);
    poll_fn(|cx| {
        loop {
            let mut index = 0;
            while let Some((number, attempt)) = attempts.get_mut(index) {
                let Poll::Ready(result) = attempt.as_mut().poll(cx) else {
                    index += 1;
                    continue;
                };
                // Only the first attempt counts. While it is silent, further ones are needed.
                failed_addresses += usize::from(*number < addresses);
                let is_last = failed_addresses == addresses && attempts.len() == 1;
                // All servers have the same users.
                let is_local = |error: &StoreError| error.fault != StoreFault::Denied;
                if !result.as_ref().is_err_and(is_local) || is_last {
                    return Poll::Ready(result);
                }
                drop(attempts.remove(index));
            }
            // Otherwise attempts that fail slowly would overlap for ever, and hide their error.
            if failed_addresses == addresses {
                return Poll::Pending;
            }
            std::task::ready!(pause.as_mut().poll(cx));
            if attempts.len() == MAX_OPEN_ATTEMPTS {
                // The oldest attempts stay, because they may only be slow.
                drop(attempts.remove(MAX_OPEN_ATTEMPTS / 2));
            }
            attempts.push((started, Box::pin(connect(started % addresses))));
            started += 1;
            pause.set(pause_after(started));
        }
    })
    .await
}
