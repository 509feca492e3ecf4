//! Event loops that drive the core without a runtime. See `docs/event-loops.md` in the repository.
//!
//! Each loop is one program, and `src/bin/leader` is the simplest. This library contains the
//! functions that they share.
//!
//! ```
//! use tenure_event_loops::secret;
//!
//! assert_ne!(secret()?, secret()?);
//! # Ok::<(), std::io::Error>(())
//! ```

#![forbid(unsafe_code)]

mod host;

use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub use host::TcpHost;
use tenure_client::system::entropy;

/// Returns the `N` arguments of the program.
///
/// # Errors
/// Returns the usage if the number of arguments is not `N`.
pub fn arguments<const N: usize>(usage: &str) -> Result<[String; N], String> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    arguments.try_into().map_err(|_| format!("usage: {usage}"))
}

/// Returns random bytes that make the tokens of a request unique. Use a new secret for every
/// request.
///
/// # Errors
/// Fails if the system provides no random bytes. In that case, do not request a lock.
pub fn secret() -> io::Result<[u8; 16]> {
    let mut secret = [0; 16];
    entropy(&mut secret)?;
    Ok(secret)
}

/// Returns the Unix time in milliseconds. Tokens contain it as information for operators.
#[must_use]
pub fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| {
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    })
}

/// Closes a socket with a reset, so that the kernel discards unsent bytes. Otherwise, a command of
/// the old connection could arrive after a command of the new one.
pub fn abort(socket: impl AsFd) {
    // If this fails, the connection is closed normally. At worst, a key then remains for one TTL.
    let _ = rustix::net::sockopt::set_socket_linger(&socket, Some(Duration::ZERO));
}

#[cfg(doctest)]
#[doc = include_str!("../../../docs/event-loops.md")]
struct Page;
