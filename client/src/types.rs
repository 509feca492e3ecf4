//! Errors, options and other small types that all other folders use.

pub(crate) mod capabilities;
pub(crate) mod debug;
pub(crate) mod error;
pub(crate) mod escape;
pub(crate) mod metric_name;
pub(crate) mod misuse;
pub(crate) mod options;
pub(crate) mod outcome;
pub(crate) mod patience;
pub(crate) mod store_error;
pub(crate) mod token;
pub(crate) mod verb;
