//! `cargo xtask oldest-rust`: checks the library with the oldest version of Rust that it supports,
//! which is that of Debian 13.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use tenure_support::installed;

use crate::apt::{self, Apt};

const VERSION: &str = "1.85";
const SUITE: &str = "trixie";

/// The library as most people use it: the core, the client and tokio.
pub(crate) const DEFAULT_FEATURES: &str = "-p tenure";
/// The main optional features. They take too long for CI.
pub(crate) const OPTIONAL_FEATURES: &str = "-p tenure -p tenure-http --features tenure/smol,tenure/blocking,tenure/postgres,tenure/macros,tenure/tls,tenure/tracing,tenure/opentelemetry,tenure/metrics";

pub(crate) fn check(root: &Path, packages: &str) -> Result<(), String> {
    let compiler = compiler().map_err(|error| format!("Rust {VERSION}: {error}"))?;
    let status = Command::new("cargo")
        .arg("check")
        .args(packages.split(' '))
        .env("RUSTC", &compiler)
        .env("CARGO_TARGET_DIR", root.join("target/oldest-rust"))
        .current_dir(root)
        .status()
        .map_err(|error| format!("cargo: {error}"))?;
    if !status.success() {
        return Err(format!(
            "`cargo check {packages}` fails with Rust {VERSION}"
        ));
    }
    Ok(())
}

/// Returns the compiler, after downloading it if it is missing. It runs with the C library of its
/// release.
fn compiler() -> std::io::Result<PathBuf> {
    let folder = installed::folder()?.join(format!("rust-{VERSION}"));
    let script = folder.join("rustc");
    if script.exists() {
        return Ok(script);
    }
    if folder.exists() {
        fs::remove_dir_all(&folder)?;
    }
    let (packages, files) = (folder.join("apt"), folder.join("files"));
    fs::create_dir_all(&packages)?;
    println!("  fetching Rust {VERSION} from Debian {SUITE}");
    let apt = Apt::new(&packages)?;
    apt.update(&[SUITE].into())?;
    apt.unpack_package("rustc", SUITE, &files)?;
    fs::remove_dir_all(&packages)?;
    let (loader, libraries) = apt::loader(&files)?;
    let text = format!(
        "#!/bin/sh\nexec '{}' --library-path '{libraries}' '{files}/usr/bin/rustc' --sysroot '{files}/usr' \"$@\"\n",
        loader.display(),
        files = files.display(),
    );
    // Renamed when it is complete, because its existence shows that everything is there.
    let unfinished = folder.join("rustc.new");
    fs::write(&unfinished, text)?;
    fs::set_permissions(&unfinished, fs::Permissions::from_mode(0o755))?;
    fs::rename(&unfinished, &script)?;
    Ok(script)
}
