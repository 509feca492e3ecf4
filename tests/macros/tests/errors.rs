//! Tests of the compiler messages for wrong uses of `#[locked]`.

use std::process::Command;

/// The compiler release whose messages are recorded. Other releases may use different words.
const RELEASE: &str = "rustc 1.95.";

/// To record the messages again, set the environment variable `TRYBUILD` to `overwrite`.
#[test]
fn compile_errors_explain_what_to_do() {
    let version = Command::new("rustc").arg("--version").output().unwrap();
    if version.stdout.starts_with(RELEASE.as_bytes()) {
        trybuild::TestCases::new().compile_fail("tests/errors/*.rs");
    }
}
