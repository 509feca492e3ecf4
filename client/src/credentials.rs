//! Logins that change while a client runs.

pub(crate) mod logins;
pub(crate) mod provider;
mod refusals;
pub(crate) mod value;
