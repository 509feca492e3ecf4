//! Work on top of a lock. Imports run from `schedules` through `once`, `history` and `results` to
//! `periods`.

pub(crate) mod history;
pub(crate) mod once;
#[cfg(feature = "calendar")]
pub(crate) mod periods;
pub(crate) mod results;
#[cfg(feature = "calendar")]
pub(crate) mod schedules;
