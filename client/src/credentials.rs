//! Logins that change while a client runs.

pub(crate) mod logins;
pub(crate) mod provider;
pub(crate) mod refusals;
pub(crate) mod succession;
pub(crate) mod value;
