//! `cargo xtask python`: checks the style, the format and the types of the stand-ins for SQL Server
//! and Oracle.

use std::env;
use std::path::Path;
use std::process::Command;

use tenure_support::installed::python::{Packages, STAND_INS};

const FOLDER: &str = "tests/support/stand-ins";

const TOOLS: Packages = Packages {
    folder: "python-tools",
    list: include_str!("../python-tools.txt"),
};

const CHECKS: [&str; 3] = [
    "ruff check --no-cache",
    "ruff format --check --no-cache",
    // The packages that the stand-ins build on do not declare that they have types.
    "mypy --disallow-untyped-defs --follow-untyped-imports --cache-dir target/mypy",
];

pub(crate) fn check(root: &Path) -> Result<(), String> {
    let install = |packages: Packages| packages.install().map_err(|error| error.to_string());
    let path = env::join_paths([install(TOOLS)?, install(STAND_INS)?])
        .map_err(|error| error.to_string())?;
    let fails = |check: &&str| {
        let mut python = Command::new("python3");
        python.arg("-m").args(check.split(' ')).arg(FOLDER);
        let status = python.env("PYTHONPATH", &path).current_dir(root).status();
        !status.is_ok_and(|status| status.success())
    };
    let failed: Vec<&str> = CHECKS.into_iter().filter(fails).collect();
    match failed.is_empty() {
        true => Ok(()),
        false => Err(format!("failed: {}", failed.join(", "))),
    }
}
