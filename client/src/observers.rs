//! What a client reports to its observers.

pub(crate) mod clock_comparison;
pub(crate) mod observer;
pub(crate) mod reporter;
pub(crate) mod standard_error;
