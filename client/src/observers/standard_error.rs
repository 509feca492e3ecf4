//! Prints the failures that would otherwise leave no trace, as Rust does for a panic in a spawned
//! task.

use std::io::{Write as _, stderr};
use std::sync::Arc;

use super::observer::{Observer, call_each};

pub(crate) fn is_logged(observers: &[Arc<dyn Observer>]) -> bool {
    let mut is_logged = false;
    call_each(observers, |it| is_logged |= it.logs());
    is_logged
}

pub(crate) fn print_line(text: &str) {
    let line = format!("tenure: {}\n", text.replace(char::is_control, " "));
    // `eprintln!` would panic on a closed pipe.
    let _ = stderr().write_all(line.as_bytes());
}
