//! Days, months and cron expressions, and the period to which a time belongs.

mod cron;
pub(crate) mod period;
pub(crate) mod rule;
pub(crate) mod span;
