//! Lets you add a store that has a blocking interface, such as an embedded database or a blocking
//! database driver.
//!
//! An [`Engine`] stores the locks. It receives commands, executes each command atomically, and
//! returns the replies. [`tenure_core::store`] specifies what each command must do.
//!
//! The methods of the `Engine` trait are allowed to block. They run on a worker thread, or on a
//! thread that is waiting in the blocking API. The client does not hold its mutex during these
//! calls, so other threads can still use the client.
//!
//! ```
//! use std::time::Duration;
//! use tenure::Config;
//! use tenure::engine::{
//!     Action, Bytes, Command, Engine, KeyInfo, Progress, Reply, StoreError, open_with,
//! };
//!
//! /// Grants every request, and stores nothing.
//! struct Generous;
//!
//! impl Engine for Generous {
//!     fn open(&mut self, _: Duration) -> Result<(), StoreError> {
//!         Ok(())
//!     }
//!
//!     fn execute(
//!         &mut self,
//!         commands: &[Command<'_>],
//!         _: Duration,
//!     ) -> Vec<Result<Progress, StoreError>> {
//!         let execute = |command: &Command<'_>| match command.action {
//!             Action::Release { .. } => Reply::Released {
//!                 was_held: true,
//!                 force_release_marker: None,
//!             },
//!             _ => Reply::Granted { fence: None },
//!         };
//!         commands.iter().map(execute).map(Progress::Done).map(Ok).collect()
//!     }
//!
//!     fn inspect(&mut self, keys: &[Bytes], _: Duration) -> Result<Vec<KeyInfo>, StoreError> {
//!         Ok(keys.iter().map(|_| KeyInfo::default()).collect())
//!     }
//!
//!     fn list(&mut self, _: &[u8], _: Duration) -> Result<Vec<Bytes>, StoreError> {
//!         Ok(Vec::new())
//!     }
//!
//!     fn force_release(
//!         &mut self,
//!         _: &[u8],
//!         _: &str,
//!         _: Option<&[u8]>,
//!         _: Duration,
//!     ) -> Result<Option<Bytes>, StoreError> {
//!         Ok(None)
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), tenure_client::Error> {
//! let config = Config::for_store("generous", "generous://?prefix=app:")?;
//! let (locks, driver) = open_with(tenure::runtime::TokioRuntime::new(), &config, Generous)?;
//! tokio::spawn(tenure::runtime::watched(driver));
//! let lock = locks.acquire("a").await?;
//! assert!(lock.release().await?.confirmed);
//! # Ok(()) }
//! ```

pub use tenure_core::store::{
    Action, AfterRelease, Command, KeyHolder, KeyState, QueueOptions, Reply, TokenFactory, Waiter,
};

pub use crate::backends::leases::client::open_with;
pub use crate::backends::leases::engine_trait::{
    Bytes, ChangeNotifier, ConnectionKind, Description, Engine, KeyInfo, PollingSettings, Progress,
    QueueInfo, ResultChange,
};
#[cfg(feature = "system")]
pub use crate::backends::leases::server_clock::ServerClock;
pub use crate::backends::sessions::session::{Owner, Session, TryLockOutcome};
pub use crate::backends::sessions::session_locks::SessionLocks;
pub use crate::observers::clock_comparison::ClockStep;
pub use crate::types::store_error::StoreError;
