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

/// Leaves the line out if standard error stays full for a second. A pipe that nobody reads would
/// otherwise stop a schedule for ever.
pub(crate) fn print_line(text: &str) {
    #[cfg(all(unix, feature = "system"))]
    {
        use rustix::event::{PollFd, PollFlags, Timespec, poll};
        let (pipe, second) = (
            stderr(),
            Timespec {
                tv_sec: 1,
                tv_nsec: 0,
            },
        );
        if poll(&mut [PollFd::new(&pipe, PollFlags::OUT)], Some(&second)) == Ok(0) {
            return;
        }
    }
    let line = format!("tenure: {}\n", text.replace(char::is_control, " "));
    // `eprintln!` would panic on a closed pipe.
    let _ = stderr().write_all(line.as_bytes());
}
