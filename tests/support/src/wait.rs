//! Waits for conditions, and marks the failures that only mean that time ran out.

use std::fmt::{Debug, Display};
use std::thread;
use std::time::{Duration, Instant};

use crate::Failure;

/// The start of a failure after which a test may be [repeated](crate::retry).
pub const OUT_OF_TIME: &str = "out of time: ";

/// The timeout for anything that a test expects to happen.
pub const LONG: Duration = Duration::from_secs(30);

/// The limits for a request that must get a reply before its wait ends. A test tries the next one
/// only if no reply came, so it is quick on an idle machine and passes on a busy one.
pub const GROWING_WAITS: [Duration; 3] = [
    Duration::from_millis(200),
    Duration::from_secs(2),
    Duration::from_secs(15),
];

/// Like `assert!`, for a condition that a busy machine can make false. The test may be repeated.
///
/// Never use it to check holders, fences or results.
#[macro_export]
macro_rules! assert_in_time {
    ($condition:expr $(,)?) => {
        $crate::assert_in_time!($condition, "{}", stringify!($condition))
    };
    ($condition:expr, $($message:tt)+) => {
        assert!($condition, "{}{}", $crate::wait::OUT_OF_TIME, format_args!($($message)+))
    };
}

/// Returns the failure of a test that has missed a short deadline. The test may be repeated.
pub fn out_of_time(what: impl Display) -> Failure {
    format!("{OUT_OF_TIME}{what}").into()
}

/// The result of one look at a condition. An error counts as `false`.
pub trait Look: Debug {
    /// Returns whether the condition is met.
    fn is_met(&self) -> bool;
}

impl Look for bool {
    fn is_met(&self) -> bool {
        *self
    }
}

impl Look for Result<bool, Failure> {
    fn is_met(&self) -> bool {
        matches!(self, Ok(true))
    }
}

/// Polls until the condition is met. Returns the last result, which is not met after a timeout.
pub fn eventually<L: Look>(within: Duration, mut condition: impl FnMut() -> L) -> L {
    let until = Instant::now() + within;
    loop {
        let began = Instant::now();
        let look = condition();
        if look.is_met() || began >= until {
            return look;
        }
        // A costly condition, such as one that starts a process, is polled less often.
        let [least, most] = [2, 100].map(Duration::from_millis);
        thread::sleep(began.elapsed().clamp(least, most));
    }
}

/// Polls until the condition is met, and panics after [`LONG`].
///
/// That failure is final. A request that is wrongly granted, for example, never begins to wait.
#[track_caller]
pub fn wait_until<L: Look>(what: &str, condition: impl FnMut() -> L) {
    let last = eventually(LONG, condition);
    assert!(last.is_met(), "waited in vain for: {what} ({last:?})");
}
