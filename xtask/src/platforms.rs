//! `cargo xtask platforms`: checks that the library compiles without warnings for macOS and Windows. Nothing is linked or run.

use std::path::{Path, PathBuf};
use std::process::Command;

use tenure_support::installed;

const TARGETS: [&str; 2] = ["aarch64-apple-darwin", "x86_64-pc-windows-msvc"];

/// The version that is fetched if the installed compiler lacks a target.
const VERSION: &str = "1.96.0";

/// Every feature that needs no C compiler for the target. That leaves out `sqlite`, `tls`, `sqlserver` and `oracle`.
const PACKAGES: &str = "-p tenure -p tenure-http --features \
    tenure/smol,tenure/blocking,tenure/postgres,tenure/mysql,tenure/macros,tenure/tracing,tenure/opentelemetry,tenure/metrics";

pub(crate) fn check(root: &Path) -> Result<(), String> {
    let status = Command::new("cargo")
        .arg("check")
        .args(PACKAGES.split(' '))
        .args(TARGETS.map(|target| format!("--target={target}")))
        .env("RUSTC", compiler()?)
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

/// Returns a compiler that has all targets: the installed one, or one from conda-forge.
fn compiler() -> Result<PathBuf, String> {
    let folder = installed::folder().map_err(|error| error.to_string())?;
    let folder = folder.join(format!("rust-{VERSION}"));
    let find = || {
        let mut compilers = ["rustc".into(), folder.join("bin/rustc")].into_iter();
        compilers.find(|rustc| TARGETS.iter().all(|target| has_target(rustc, target)))
    };
    let fetch = || {
        let host = format!("{}-unknown-linux-gnu", std::env::consts::ARCH);
        let libraries = TARGETS.into_iter().chain([host.as_str()]);
        let created = Command::new("micromamba")
            .args([
                "create",
                "--yes",
                "--no-deps",
                "--channel=conda-forge",
                "--prefix",
            ])
            .arg(&folder)
            .arg(format!("rust={VERSION}"))
            .args(libraries.map(|target| format!("rust-std-{target}={VERSION}")))
            .status();
        created.ok().and_then(|_| find())
    };
    let advice = || format!("run `rustup target add {}`", TARGETS.join(" "));
    find().or_else(fetch).ok_or_else(advice)
}

fn has_target(rustc: &Path, target: &str) -> bool {
    let arguments = ["--print=target-libdir", "--target", target];
    let output = Command::new(rustc).args(arguments).output();
    output.is_ok_and(|output| Path::new(String::from_utf8_lossy(&output.stdout).trim()).exists())
}
