//! `cargo xtask bounds`: checks a program with the oldest and the newest versions of the
//! dependencies that Cargo accepts. The lock file of the repository hides both.

use std::error::Error;
use std::path::Path;
use std::process::Command;
use std::{env, fs};

use toml::Table;

use self::Versions::{Newest, Oldest};
use crate::workspace;

/// The other stores are left out, because their drivers would raise the oldest versions.
const FEATURES: &str = "'blocking', 'calendar', 'macros', 'metrics', 'opentelemetry', \
    'postgres', 'serde', 'sqlite', 'tls', 'tracing'";

/// The bounds that libsqlite3-sys and tokio-postgres give are too low.
const RAISED_BOUNDS: &str = "cc = '1.1.6'\nasync-trait = '0.1.67'";

/// Programs that pass the types of their own rusqlite to Tenure.
const SQLITE_PROGRAMS: [&str; 2] = [
    "examples/05_transaction.rs",
    "tests/compatibility/programs/rusqlite_037.rs",
];

#[derive(Clone, Copy)]
enum Versions {
    Oldest,
    Newest,
}

pub(crate) fn check(root: &Path) -> Result<(), String> {
    let manifest = workspace::read(root, "Cargo.toml")?;
    let manifest: Table = toml::from_str(&manifest).map_err(|error| error.to_string())?;
    let rusqlite = manifest["workspace"]["dependencies"]["rusqlite"]
        .as_str()
        .ok_or("Cargo.toml has no range of versions for rusqlite")?;
    // Otherwise, Cargo can take a newer rusqlite to keep another crate older.
    let oldest_rusqlite = rusqlite.replace(">=", "=");

    for (name, rusqlite, versions) in [
        ("oldest", &*oldest_rusqlite, Oldest),
        ("newest", rusqlite, Newest),
    ] {
        let target = env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
        let directory = root.join(target).join("bounds").join(name);
        check_program(&directory, &program(root, rusqlite), versions)
            .map_err(|error| format!("{}: {error}", directory.display()))?;
    }
    Ok(())
}

fn program(root: &Path, rusqlite: &str) -> String {
    let mut lines = format!(
        "tenure = {{ path = {root:?}, features = [{FEATURES}] }}
        rusqlite = '{rusqlite}'
        tokio = {{ version = '1', features = ['macros', 'rt-multi-thread'] }}
        {RAISED_BOUNDS}\n"
    );
    for (index, file) in SQLITE_PROGRAMS.iter().enumerate() {
        let path = root.join(file);
        lines += &format!("[[bin]]\nname = 'sqlite-{index}'\npath = {path:?}\n");
    }
    lines
}

fn check_types() -> Command {
    let mut command = Command::new("cargo");
    command.args(["check", "--keep-going", "--target-dir=../target"]);
    // Nothing is linked, so the C code of ring and SQLite need not be compiled.
    command.env("CC", "true").env("AR", "true");
    command
}

/// Checks the types of a package whose manifest has `lines` after `[dependencies]`.
fn check_program(directory: &Path, lines: &str, versions: Versions) -> Result<(), Box<dyn Error>> {
    let start = "[package]\nname = 'program'\nedition = '2024'\n[workspace]\n[dependencies]\n";
    fs::create_dir_all(directory.join("src"))?;
    fs::write(directory.join("src/lib.rs"), "")?;
    fs::write(directory.join("Cargo.toml"), [start, lines].concat())?;

    let mut resolve = Command::new("cargo");
    resolve.args(["generate-lockfile", "--quiet"]);
    if let Oldest = versions {
        // `-Zdirect-minimal-versions` would demand bounds as high as those of every driver.
        resolve
            .arg("-Zminimal-versions")
            .env("RUSTC_BOOTSTRAP", "1");
    }

    for mut command in [resolve, check_types()] {
        if !command.current_dir(directory).status()?.success() {
            return Err(format!("`{command:?}` has failed").into());
        }
    }
    Ok(())
}
