//! Checks that what was written against a release keeps working:
//! `cargo xtask verify compatibility programs`.

mod api;
mod command;
mod data;
mod dumps;
mod exclusion;
mod permits;
mod programs;
mod results;
mod rights;
mod shell;
