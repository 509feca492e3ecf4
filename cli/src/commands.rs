//! One module for each subcommand, with its arguments. `tenure lead` is a mode of [`run`].

pub(crate) mod bench;
pub(crate) mod completions;
pub(crate) mod doctor;
pub(crate) mod forget;
pub(crate) mod list;
pub(crate) mod man;
pub(crate) mod release;
pub(crate) mod run;
pub(crate) mod schema;
pub(crate) mod status;
pub(crate) mod wait;
pub(crate) mod watch;
