//! Compares a text with a file in the repository.

use std::{env, fs};

/// Checks that the file has this text. With `TENURE_REWRITE=1`, writes it first.
///
/// # Panics
/// If the two differ.
#[track_caller]
pub fn assert_snapshot(path: &str, text: &str) {
    if env::var_os("TENURE_REWRITE").is_some() {
        fs::write(path, text).unwrap();
    }
    let is_current = fs::read_to_string(path).is_ok_and(|saved| saved == text);
    assert!(
        is_current,
        "{path} is out of date: run this test with TENURE_REWRITE=1, and review the diff"
    );
}
