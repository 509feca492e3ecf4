//! What callers use: the entry point to all locks, requests, guards, and the futures and results of
//! their methods.

// Rustdoc lists methods in the order of their modules, so the main ones come first.
pub(crate) mod locks;

pub(crate) mod run;

mod data;
pub(crate) mod lock;
pub(crate) mod lock_set;
pub(crate) mod run_all;

pub(crate) mod drain;
pub(crate) mod failures;
mod health;
pub(crate) mod inspection;
pub(crate) mod keep;
pub(crate) mod lead;
pub(crate) mod queries;
mod request_options;
pub(crate) mod transaction;
pub(crate) mod unattended;
pub(crate) mod waiting_room;
pub(crate) mod work_poller;
pub(crate) mod work_scope;
