//! How every runtime and every store opens a TCP connection.
//!
//! A name is [looked up](look_up) for each connection, and its addresses [race]. There is no
//! fallback to an address that has worked before: the name may have moved to a new primary, and a
//! client at the old address would be a second holder.

#[cfg(feature = "system")]
mod direct;
mod look_up;
#[cfg(feature = "_tokio")]
pub mod tokio;

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select, select_all};
use tenure_core::store::{Action, Command};

use crate::types::store_error::StoreError;
#[cfg(feature = "system")]
pub use direct::{begin_connecting, has_connected};
pub use look_up::{explain_error, explain_timeout, look_up};
pub(crate) use look_up::{lacks_thread, overdue_look_up};

/// How long an address has before the next one is tried as well, as in RFC 8305.
const HEAD_START: Duration = Duration::from_millis(250);

/// The idle time after which TCP checks a connection. Firewalls forget one after 240 s or more.
pub const KEEPALIVE: Duration = Duration::from_mins(1);
/// The same for session locks, which end with their connection.
pub const KEEPALIVE_OF_SESSIONS: Duration = Duration::from_secs(10);

/// Returns the first connection that is made. The next address starts after a head start or a
/// failure. The earlier ones keep trying, because they may only have lost a packet.
///
/// Removes the winner and those that have failed from `addresses`, so that the caller can go on
/// with the others if its login fails.
///
/// # Errors
/// The last error, if all addresses fail.
pub async fn race<S, E: From<io::Error>, C: Future<Output = Result<S, E>>, T: Future>(
    addresses: &mut Vec<SocketAddr>,
    connect: impl Fn(SocketAddr) -> C,
    sleep: impl Fn(Duration) -> T,
) -> Result<(S, SocketAddr), E> {
    let mut last_error = None;
    let mut waiting = addresses.clone().into_iter();
    let mut running = Vec::new();
    while waiting.len() + running.len() > 0 {
        running.extend(waiting.next().map(|it| (it, Box::pin(connect(it)))));
        let first = select_all(running.iter_mut().map(|(_, connecting)| connecting));
        let (result, index, _) = match waiting.len() {
            0 => first.await,
            _ => match select(first, pin!(sleep(HEAD_START))).await {
                Either::Left((ended, _)) => ended,
                Either::Right(_) => continue,
            },
        };
        let (address, _) = running.remove(index);
        addresses.retain(|it| *it != address);
        match result {
            Ok(socket) => return Ok((socket, address)),
            Err(error) => last_error = Some(error),
        }
    }
    let none = || io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    Err(last_error.unwrap_or_else(|| none().into()))
}

/// Sets the options of a new TCP connection.
///
/// There is no user timeout, because it would end a session in an outage that its locks survive.
///
/// # Errors
/// The error of the system.
#[cfg(feature = "system")]
pub fn set_options<'s>(socket: impl Into<socket2::SockRef<'s>>) -> io::Result<()> {
    let socket = socket.into();
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&keepalive(KEEPALIVE))
}

/// Returns the settings with which TCP checks a connection after this idle time.
#[cfg(feature = "system")]
pub fn keepalive(idle: Duration) -> socket2::TcpKeepalive {
    let keepalive = socket2::TcpKeepalive::new().with_time(idle);
    // Windows takes both times in one call, so a missing interval would be 0. This is its default.
    #[cfg(windows)]
    let keepalive = keepalive.with_interval(Duration::from_secs(1));
    keepalive
}

/// Returns whether a command can take or extend a lock that nobody holds, if it arrives after its
/// client has given up. A late release can only do good.
pub fn must_not_arrive_late(command: &Command<'_>) -> bool {
    matches!(command.action, Action::Acquire { .. } | Action::Swap { .. })
}

/// Returns whether the connection must be reset after this error. Otherwise the kernel goes on
/// sending the command.
pub fn needs_reset(command: &Command<'_>, error: &StoreError) -> bool {
    error.fault.is_io() && error.maybe_executed && must_not_arrive_late(command)
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::{Duration, SocketAddr, io, race};

    /// Each address connects or fails after so many milliseconds. Returns the position of the
    /// winner, the time, and the positions of the addresses that are left.
    async fn run(ends: &[Result<u64, u64>]) -> (Option<u16>, u128, Vec<u16>) {
        let began_at = Instant::now();
        let ports = 0..ends.len() as u16;
        let mut addresses = Vec::from_iter(ports.map(|port| SocketAddr::from(([0; 4], port))));
        let connect = async |address: SocketAddr| {
            let end @ (Ok(ms) | Err(ms)) = ends[usize::from(address.port())];
            sleep(Duration::from_millis(ms)).await;
            end.map_err(|_| io::Error::other("refused"))
        };
        let winner = race(&mut addresses, connect, sleep).await.ok();
        let left = addresses.iter().map(SocketAddr::port).collect();
        let ms = began_at.elapsed().as_millis();
        (winner.map(|(_, it)| it.port()), ms, left)
    }

    #[tokio::test(start_paused = true)]
    async fn addresses_race_and_the_earlier_ones_keep_trying() {
        assert_eq!(run(&[Ok(200), Ok(1)]).await, (Some(0), 200, vec![1]));
        assert_eq!(run(&[Ok(99_000), Ok(1)]).await, (Some(1), 251, vec![0]));
        assert_eq!(run(&[Err(1), Ok(1)]).await, (Some(1), 2, vec![]));
        assert_eq!(run(&[Ok(3_000), Err(1)]).await, (Some(0), 3_000, vec![]));
        assert_eq!(run(&[Err(500), Err(1)]).await, (None, 500, vec![]));
        assert_eq!(run(&[]).await, (None, 0, vec![]));
    }
}
