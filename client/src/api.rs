//! What callers use: the entry point to all locks, requests, guards, and the futures and results of their methods.

pub(crate) mod drain;
mod health;
pub(crate) mod inspection;
pub(crate) mod keep;
mod lead;
pub(crate) mod lock;
pub(crate) mod lock_set;
pub(crate) mod locks;
pub(crate) mod queries;
pub(crate) mod run;
pub(crate) mod work_scope;
