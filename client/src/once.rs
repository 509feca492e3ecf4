//! Work that runs once: one caller runs it, and all others get its stored result.
//!
//! **After a crash, the work runs again.** A process can die between the effect of its work and the
//! storing of the result, and no lock can prevent that. So [`Request::once`](crate::Request::once)
//! promises one run if nothing fails, and at least one otherwise, each under the lock.
//! [`at_most_once`](crate::LockOptions::at_most_once) chooses the opposite risk. For exactly once,
//! the effect and the record have to be in one transaction: the modules `postgres` and `mysql` of
//! `tenure` have that.
//!
//! ```
//! # use tenure_client as tenure;
//! use std::time::Duration;
//! use tenure::once::Origin;
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), tenure::Error> {
//! # let locks = tenure_tokio::memory();
//! # async fn pay(order: u64) -> Result<String, tenure::Error> { Ok(format!("receipt {order}")) }
//! let day = Duration::from_secs(86_400);
//! let first = locks.once("order:42:pay", day, |_held| pay(42)).await?;
//! let second = locks.once("order:42:pay", day, |_held| pay(42)).await?;
//! assert_eq!((first.origin, second.origin), (Origin::Ran, Origin::Stored));
//! assert_eq!(first.value, second.value);
//! # Ok(()) }
//! ```

pub use crate::types::outcome::{MAX_RESULT_SIZE, NoResult, Once, Origin, PeriodMismatch};
pub use crate::work::history::Jobs;
pub use crate::work::history::runs::{History, JobRun};
pub use crate::work::once::spawned::Spawning;
#[cfg(feature = "calendar")]
pub use crate::work::periods::period::Period;
pub use crate::work::results::keep::Keep;
pub use crate::work::results::record::LastRun;
#[cfg(feature = "serde")]
pub use crate::work::results::value::Json;
pub use crate::work::results::value::Value;
#[cfg(feature = "calendar")]
pub use crate::work::schedules::schedule::{Schedule, ScheduledRun};
