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
/// Returns the first connection. Fails once every address has failed, or one has denied access.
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
    let (mut pause, mut has_failed) = (Box::pin(pause_after(started)), vec![false; addresses]);
    poll_fn(|cx| {
        loop {
            let mut index = 0;
            while let Some((address, attempt)) = attempts.get_mut(index) {
                let Poll::Ready(result) = attempt.as_mut().poll(cx) else {
                    index += 1;
                    continue;
                };
                has_failed[*address] = true;
                // All servers have the same users.
                let is_local = |error: &StoreError| error.fault != StoreFault::Denied;
                if !result.as_ref().is_err_and(is_local) || !has_failed.contains(&false) {
                    return Poll::Ready(result);
                }
                drop(attempts.remove(index));
            }
            std::task::ready!(pause.as_mut().poll(cx));
            if attempts.len() == MAX_OPEN_ATTEMPTS {
                // The oldest attempts stay, because they may only be slow.
                drop(attempts.remove(MAX_OPEN_ATTEMPTS / 2));
            }
            let address = started % addresses;
            attempts.push((address, Box::pin(connect(address))));
            started += 1;
            pause.set(pause_after(started));
        }
    })
    .await
}
