//! `cargo xtask platforms`: checks that the library compiles without warnings for macOS and
//! Windows, and the command for macOS. Nothing is linked or run.

use std::path::Path;
use std::process::Command;

use crate::toolchain;

const TARGETS: [&str; 2] = ["aarch64-apple-darwin", "x86_64-pc-windows-msvc"];

/// Every feature that needs no C compiler for the target. That leaves out `sqlite`, `tls`,
/// `sqlserver` and `oracle`.
const PACKAGES: &str = "-p tenure -p tenure-http --features \
    tenure/smol,tenure/blocking,tenure/postgres,tenure/mysql,tenure/macros,tenure/tracing,tenure/opentelemetry,tenure/metrics";

/// The command needs Unix.
const COMMAND: &str = "-p tenure-cli --no-default-features";

pub(crate) fn check(root: &Path) -> Result<(), String> {
    let components = TARGETS.map(|target| format!("rust-std-{target}"));
    let compiler = toolchain::compiler("platforms", &components)?;
    for (packages, targets) in [(PACKAGES, &TARGETS[..]), (COMMAND, &TARGETS[..1])] {
        let status = Command::new("cargo")
            .arg("check")
            .args(packages.split(' '))
            .args(targets.iter().map(|target| format!("--target={target}")))
            .env("RUSTC", &compiler)
            .env("RUSTFLAGS", "-Dwarnings")
            // Nothing is linked, so the C code of ring need not be compiled.
            .env("CC_aarch64_apple_darwin", "true")
            .env("AR_aarch64_apple_darwin", "true")
            .env("CARGO_TARGET_DIR", root.join("target/platforms"))
            .current_dir(root)
            .status()
            .map_err(|error| format!("cargo: {error}"))?;
        if !status.success() {
            return Err(format!("`cargo check {packages}` fails for {targets:?}"));
        }
    }
    Ok(())
}
