//! Forges a failure that occurs only in the first try of a test.

use std::os::unix::fs::symlink;
use std::{env, fs};

use crate::{Failure, Folder, retry};

/// Runs the calling test through [`retry`], lets its first try end with `failure`, and checks the
/// number of tries. `name` is the path of the test in its program.
pub fn check(
    name: &str,
    tries: usize,
    failure: fn() -> Result<(), Failure>,
) -> Result<(), Failure> {
    let program = env::args().next().ok_or("no program")?;
    if program.ends_with("/forger") {
        let is_first_try = fs::create_dir(program + name).is_ok();
        return if is_first_try { failure() } else { Ok(()) };
    }
    // nextest passes `--nocapture`, and Cargo does not.
    for arguments in [&[name][..], &[name, "--nocapture"]] {
        assert_eq!(run(arguments)?, (tries > 1, tries - 1));
    }
    Ok(())
}

/// Runs this program under another name. Returns whether it passed, and the number of repetitions.
pub fn run(arguments: &[&str]) -> Result<(bool, usize), Failure> {
    let folder = Folder::new()?;
    let [program, report] = ["forger", "report"].map(|name| folder.path().join(name));
    symlink(env::current_exe()?, &program)?;
    let arguments = [arguments, &["--exact"]].concat();
    let has_passed = retry::run(&program.to_string_lossy(), &arguments, &report)?;
    let report = fs::read_to_string(report).unwrap_or_default();
    Ok((has_passed, report.lines().count()))
}
