//! Builds the command of the release, and runs shell scripts that call it and the current one.

use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::{env, fs};

use tenure_compatibility::{cargo_in_release, kept, output, target_folder, work_folder};

/// The commit from which a command is built.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Version {
    Released,
    Current,
}

/// Returns the command `tenure`. The first call for the released one builds it.
pub(crate) fn program(version: Version) -> PathBuf {
    match version {
        // `cargo xtask verify` has built it with the tests.
        Version::Current => target_folder().join("debug/tenure"),
        Version::Released => kept("tenure", |path| {
            // With an example, the drivers of all stores get the same features as in the tests.
            let build = "build --locked --bin=tenure --example=01_first_lock \
                --workspace --exclude=tenure-bench --all-features";
            output(cargo_in_release().args(build.split(' ')));
            fs::copy(work_folder().join("target/debug/tenure"), path).unwrap();
        }),
    }
}

/// Runs a script in an empty folder, which is also its home and has its settings. `programs` gives
/// the names by which the script calls the commands.
pub(crate) fn run(
    script: &str,
    programs: &[(&str, Version)],
    variables: &[(&str, String)],
) -> Output {
    let home = tempfile::tempdir().unwrap();
    for (name, version) in programs {
        symlink(program(*version), home.path().join(name)).unwrap();
    }
    let path = format!("{}:{}", home.path().display(), env::var("PATH").unwrap());
    Command::new("timeout")
        .args(["120", "sh", "-euc", script])
        .current_dir(&home)
        .env_clear()
        .env("PATH", path)
        .env("HOME", home.path())
        .env("TENURE_CONFIG_DIR", home.path())
        .envs(variables.iter().cloned())
        .stdin(Stdio::null())
        .output()
        .unwrap()
}
