//! `cargo xtask platforms`: checks that the library compiles without warnings for macOS and Windows. Nothing is linked or run.

use std::path::Path;
use std::process::Command;

use crate::toolchain;

const TARGETS: [&str; 2] = ["aarch64-apple-darwin", "x86_64-pc-windows-msvc"];

/// Every feature that needs no C compiler for the target. That leaves out `sqlite`, `tls`, `sqlserver` and `oracle`.
const PACKAGES: &str = "-p tenure -p tenure-http --features \
    tenure/smol,tenure/blocking,tenure/postgres,tenure/mysql,tenure/macros,tenure/tracing,tenure/opentelemetry,tenure/metrics";

pub(crate) fn check(root: &Path) -> Result<(), String> {
    let components = TARGETS.map(|target| format!("rust-std-{target}"));
    let status = Command::new("cargo")
        .arg("check")
        .args(PACKAGES.split(' '))
        .args(TARGETS.map(|target| format!("--target={target}")))
        .env("RUSTC", toolchain::compiler("platforms", &components)?)
        .env("RUSTFLAGS", "-Dwarnings")
        .env("CARGO_TARGET_DIR", root.join("target/platforms"))
        .current_dir(root)
        .status()
        .map_err(|error| format!("cargo: {error}"))?;
    match status.success() {
        true => Ok(()),
        false => Err("the library does not compile cleanly for macOS and Windows".into()),
    }
}
