//! Leaves out the tests that need something that the machine does not offer.

use std::env;
use std::fmt::Display;
use std::net::{Ipv6Addr, TcpListener};

/// Reports that a test, or a part of it, is left out.
///
/// # Panics
/// If `TENURE_TEST_ALL` is set, as in `.ci/run`.
#[track_caller]
pub fn leave_out(reason: impl Display) {
    assert!(
        env::var_os("TENURE_TEST_ALL").is_none(),
        "TENURE_TEST_ALL is set, but {reason}"
    );
    println!("NOT TRIED: {reason}");
}

/// Returns whether a server can listen on `::1`. If not, it calls [`leave_out`].
#[track_caller]
pub fn has_ipv6() -> bool {
    let bound = TcpListener::bind((Ipv6Addr::LOCALHOST, 0));
    if let Err(error) = &bound {
        leave_out(format_args!("`::1` cannot be bound: {error}"));
    }
    bound.is_ok()
}
