//! Runs a job in each period.

pub(crate) mod schedule;
pub(crate) mod scheduler;
pub(crate) mod timetable;
