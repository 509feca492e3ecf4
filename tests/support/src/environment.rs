//! Keeps the settings of a contributor's shell out of the tests.

use std::env;
use std::ffi::OsStr;
use std::process::Command;

/// Like [`Command::new`], but the program inherits no variable of Tenure, and finds no settings of
/// this machine. Use it for `tenure`, and for every program that starts it.
pub fn clean_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in env::vars_os() {
        if name.to_string_lossy().starts_with("TENURE_") {
            command.env_remove(name);
        }
    }
    // This directory has no file `store`.
    command.env("TENURE_CONFIG_DIR", env!("CARGO_MANIFEST_DIR"));
    command
}
