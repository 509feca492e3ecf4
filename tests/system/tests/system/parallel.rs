//! Runs a test on all kinds of servers at the same time.

use std::thread;

use tenure_support::{Failure, ServerVersion};

/// Each thread panics with its own failure. So `cargo xtask` sees them all, and can tell whether
/// the test has only run out of time.
pub(crate) fn on_all_kinds(
    test: impl Fn(ServerVersion) -> Result<(), Failure> + Sync,
) -> Result<(), Failure> {
    let test = &test;
    thread::scope(|scope| {
        for kind in ServerVersion::selected() {
            let thread = thread::Builder::new().name(kind.to_string());
            thread.spawn_scoped(scope, move || test(kind).unwrap())?;
        }
        Ok(())
    })
}
