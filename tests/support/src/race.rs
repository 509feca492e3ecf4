//! Races that the tests of several stores run. A [witness](crate::witness) checks them.

mod processes;
mod threads;

pub use processes::{Race, compete};
pub use threads::race;
