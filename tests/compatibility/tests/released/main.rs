//! Checks that what follows the user docs of the last release keeps working:
//! `cargo xtask verify compatibility`.

mod command;
mod data;
mod dumps;
mod exclusion;
mod pages;
mod permits;
mod programs;
mod results;
mod rights;
mod shell;
mod spans;
mod upgrade_steps;
