//! Prints the failures that would otherwise leave no trace, as Rust does for a panic in a spawned
//! task.

use std::io::{Write as _, stderr};
use std::sync::Arc;

use super::observer::{Observer, call_each};

/// So much fits into a pipe that has room.
const PIPE_PAGE: usize = 4096;

pub(crate) fn is_logged(observers: &[Arc<dyn Observer>]) -> bool {
    let mut is_logged = false;
    call_each(observers, |it| is_logged |= it.logs());
    is_logged
}

/// Gives up if standard error stays full. A pipe that nobody reads would otherwise stop a schedule
/// for ever.
pub(crate) fn print_line(text: &str) {
    let line = format!("tenure: {}\n", text.replace(char::is_control, " "));
    // This look comes before the lock, which a blocked `eprintln!` may have.
    if !has_room_within_a_second() {
        return;
    }
    let mut out = stderr().lock();
    let pieces = line.as_bytes().chunks(PIPE_PAGE);
    for piece in pieces.take_while(|_| has_room_within_a_second()) {
        // `eprintln!` would panic on a closed pipe.
        let _ = out.write_all(piece);
    }
}

fn has_room_within_a_second() -> bool {
    cfg_select! {
        all(unix, feature = "system") => {
            use std::time::{Duration, Instant};

            use rustix::event::{PollFd, PollFlags, Timespec, poll};

            let until = Instant::now() + Duration::from_secs(1);
            let look = || {
                let left = until.saturating_duration_since(Instant::now());
                let left = Timespec::try_from(left).unwrap_or_default();
                poll(&mut [PollFd::new(&stderr(), PollFlags::OUT)], Some(&left))
            };
            rustix::io::retry_on_intr(look) != Ok(0)
        }
        _ => true,
    }
}
