//! Runs a client on an async runtime.
//!
//! A client has two parts. The program acquires locks with the handle, [`Locks`](crate::Locks). The
//! [`Driver`] is a future that connects, renews locks and reads replies. [`connect_with`] and
//! [`memory_with`] return both parts, and the caller spawns the driver. With `watched` of tokio or
//! smol around it, the locks are also renewed while its executor is blocked.
//!
//! ```
//! use tenure::Config;
//! use tenure::runtime::memory_with;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), tenure_client::Error> {
//! let (locks, driver) = memory_with(tenure::runtime::TokioRuntime::new(), &Config::in_memory())?;
//! tokio::spawn(tenure::runtime::watched(driver));
//! locks.acquire("report").await?.release().await?;
//! # Ok(()) }
//! ```
//!
//! To support another runtime, implement these traits:
//!
//! - [`Runtime`] connects to an [`Endpoint`], reads a clock and returns random bytes.
//! - [`Stream`] is an open connection.
//! - [`Timer`] wakes the driver at a [`Tick`], which is a point in time on the clock of the
//!   runtime.
//!
//! A runtime for blocking code also uses [`BlockingReader`], which lets a thread read the reply to
//! its own request. [`OwnerProcess`] detects a forked process.

pub use tenure_core::time::Tick;

pub use crate::backends::connect::connect_with;
pub use crate::backends::memory::memory_with;
pub use crate::os::process::OwnerProcess;
pub use crate::os::runtime::{Endpoint, Runtime, Stream, Timer};
pub use crate::state::blocking_reader::{BlockingReader, SocketReadPermit};
pub use crate::state::driver::Driver;
