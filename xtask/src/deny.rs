//! `cargo xtask deny`: checks the licences, sources and advisories of the dependencies against
//! `deny.toml`.

use std::env;
use std::path::Path;
use std::process::Command;

use crate::conda;

/// With this variable, cargo-deny uses the copy of the advisory database that it already has.
const NO_FETCH_VARIABLE: &str = "TENURE_NO_ADVISORY_FETCH";

pub(crate) fn check(root: &Path) -> Result<(), String> {
    let mut deny = Command::new(conda::program("cargo-deny", "cargo-deny")?);
    deny.args(["--workspace", "check", "licenses", "sources", "advisories"]);
    if env::var_os(NO_FETCH_VARIABLE).is_some() {
        deny.arg("--disable-fetch");
    }
    match deny.current_dir(root).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => Err("cargo-deny has failed".into()),
        Err(error) => Err(format!("cannot run cargo-deny: {error}")),
    }
}
