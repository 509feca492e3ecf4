//! Runs the tests of the step driver again, with the server behind a sentinel.

#[expect(clippy::duplicate_mod, reason = "the same tests take another route")]
#[path = "driver.rs"]
mod driver;

use super::{sentinel, server, world};

const HAS_SENTINEL: bool = true;
