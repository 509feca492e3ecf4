//! Builds the command of each release, and runs shell scripts that call them and the current one.

use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::{env, fs};

use tenure_compatibility::{RELEASES, cargo_of, kept, output, target_folder, work_folder};

/// Stands for this checkout where a released commit can be named.
pub(crate) const CURRENT: &str = "current";

/// Returns the command `tenure` of a released commit, or that of this checkout.
pub(crate) fn program(commit: &'static str) -> PathBuf {
    if commit == CURRENT {
        // `cargo xtask verify` has built it with the tests.
        return target_folder().join("debug/tenure");
    }
    kept(commit, "tenure", |path| {
        let selection = match RELEASES[..2].contains(&commit) {
            true => "-p tenure-cli",
            // With an example, the drivers of all stores get the same features as in the tests.
            false => "--workspace --exclude tenure-bench --all-features --example 01_first_lock",
        };
        let mut cargo = cargo_of(commit);
        output(
            cargo
                .args(["build", "--locked", "--bin=tenure"])
                .args(selection.split(' ')),
        );
        fs::copy(work_folder().join("target/debug/tenure"), path).unwrap();
    })
}

/// Runs a script in an empty folder, which is also its home and has its settings. `programs` gives
/// the names by which the script calls the commands of these commits.
pub(crate) fn run(
    script: &str,
    programs: &[(&str, &'static str)],
    variables: &[(&str, String)],
) -> Output {
    let home = tempfile::tempdir().unwrap();
    for (name, commit) in programs {
        symlink(program(commit), home.path().join(name)).unwrap();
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
