//! Type-checks the examples and pages of the release against this checkout, after the upgrade
//! steps.
//!
//! They become one more member of this workspace, in a directory of links to it. So every
//! dependency has the features with which clippy has checked it, and is not checked again.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use tenure_compatibility::{
    RELEASE, cargo_in, checkout, new_package, output, published, repository, work_folder,
};

use crate::pages;
use crate::upgrade_steps::{EDITS, Edit};

/// The files with the `main` of an example, as patterns of git.
const EXAMPLES: [&str; 7] = [
    "examples/*.rs",
    "examples/*/main.rs",
    "examples/*/src/main.rs",
    "examples/*/src/bin/*.rs",
    "examples/*/src/bin/*/main.rs",
    "core/examples/*.rs",
    "tests/sim/examples/*.rs",
];

/// The pages, apart from those in the sources of the published crates.
const PAGES: [&str; 3] = ["README.md", "docs/*.md", "examples/**/README.md"];

/// The crates that the programs use, other than those of Tenure, with the versions of the release.
/// The other members of the workspace turn on their features.
const OTHER_CRATES: &[(&str, &str)] = &[
    ("anyhow", "1"),
    ("axum", "0.8"),
    ("bytes", "1"),
    ("embassy-futures", "0.1"),
    ("embassy-net", "0.9"),
    ("embassy-time", "0.5"),
    ("futures-util", "0.3"),
    ("http", "1"),
    ("metrics-exporter-prometheus", "0.19"),
    ("mio", "1"),
    ("mysql_async", "0.37"),
    ("oracledb", "26.0.0-beta.5"),
    ("redis", "1"),
    ("redis-protocol", "6"),
    ("rusqlite", ">=0.32, <0.45"),
    ("rustix", "1"),
    ("rustls", "0.23"),
    ("serde", "1"),
    ("serde_json", "1"),
    ("smol", "2"),
    ("sqlx", "0.9"),
    ("tempfile", "3"),
    ("tiberius", "0.13"),
    ("tokio", "1"),
    ("tokio-postgres", "0.7"),
    ("tokio-util", "0.7"),
    ("tower", "0.5"),
    ("tracing", "0.1"),
    ("turmoil", "0.7"),
];

const MANIFEST: &str = r#"
[package]
name = "released"
edition = "2024"
autoexamples = false
autotests = false

[lib]
name = "tenure_event_loops"
path = "examples/event-loops/src/lib.rs"

[lints.rust]
warnings = "allow"
"#;

#[test]
fn examples_and_pages_of_the_release_compile_after_the_upgrade_steps() {
    let workspace = link_workspace();
    let package = workspace.join("released");
    output(Command::new("cp").arg("-R").arg(checkout()).arg(&package));

    let mut manifest = format!("{MANIFEST}{}", dependencies());
    for example in files(&EXAMPLES) {
        manifest += &target("example", &example);
    }
    for page in all_pages() {
        let text = fs::read_to_string(package.join(&page)).unwrap();
        if let Some(program) = pages::program(&page, &text) {
            fs::write(package.join(&page), program).unwrap();
            // Some blocks are tests, which only a test program compiles.
            manifest += &target("test", &page);
        }
    }
    fs::write(package.join("Cargo.toml"), manifest).unwrap();
    EDITS.iter().for_each(|edit| apply(edit, &package));

    let check = "check --quiet --keep-going --workspace --all-features \
        --example=released-* --test=released-*";
    output(cargo_in(&workspace).args(check.split(' ')));
    check_embassy_tls(&package.join("examples/embassy-tls"));
}

/// Returns a new workspace with the members of this one, and with the member `released`.
fn link_workspace() -> PathBuf {
    let workspace = work_folder().join("programs");
    if workspace.exists() {
        fs::remove_dir_all(&workspace).unwrap();
    }
    fs::create_dir(&workspace).unwrap();
    for entry in fs::read_dir(repository()).unwrap() {
        let entry = entry.unwrap();
        let (original, link) = (entry.path(), workspace.join(entry.file_name()));
        match entry.file_name().to_str() {
            Some("Cargo.lock" | "Cargo.toml") => drop(fs::copy(original, link).unwrap()),
            Some(".git" | "target") => {}
            _ => symlink(original, link).unwrap(),
        }
    }
    let add_member = Edit {
        files: &["Cargo.toml"],
        old: "\nmembers = [",
        new: "\nmembers = [\"released\",",
    };
    apply(&add_member, &workspace);
    workspace
}

/// Returns the dependencies of the programs. They include each library of the release with its
/// features, so Cargo fails if one of these is gone.
fn dependencies() -> String {
    let mut lines = String::from("[dependencies]\n");
    for (name, version) in OTHER_CRATES {
        lines += &format!("{name} = {{ version = {version:?}, default-features = false }}\n");
    }
    let current = published(&repository());
    for old in published(&checkout()).iter().filter(|it| it.is_library) {
        let name = &old.name;
        let new = current.iter().find(|it| it.name == *name);
        let new = new.unwrap_or_else(|| panic!("{name} is no longer published"));
        let path = Path::new("..").join(&new.folder);
        let features = &old.features;
        lines += &format!("{name} = {{ path = {path:?}, features = {features:?} }}\n");
    }
    lines
}

/// Returns the manual, and the files that can have the page of a crate, a module or an attribute.
fn all_pages() -> Vec<PathBuf> {
    let mut pages = files(&PAGES);
    for package in published(&checkout()).iter().filter(|it| it.is_library) {
        let sources = package.folder.join("src/**").display().to_string();
        let patterns = ["rs", "md"].map(|extension| format!("{sources}/*.{extension}"));
        pages.extend(files(&[&patterns[0], &patterns[1]]));
    }
    pages
}

/// Returns the files of the release that match one of these patterns.
fn files(patterns: &[&str]) -> Vec<PathBuf> {
    let mut git = Command::new("git");
    git.args(["--glob-pathspecs", "grep", "--name-only", "", RELEASE, "--"]);
    let list = output(git.args(patterns).current_dir(repository()));
    let paths = list.lines().map(|line| line.split_once(':').unwrap().1);
    paths.map(PathBuf::from).collect()
}

/// Returns the section of a manifest for a target.
fn target(kind: &str, path: &Path) -> String {
    let name = path.to_str().unwrap().replace(['/', '.'], "-");
    format!("[[{kind}]]\nname = \"released-{name}\"\npath = {path:?}\n")
}

fn apply(edit: &Edit, folder: &Path) {
    let Edit { files, old, new } = edit;
    for file in *files {
        let path = folder.join(file);
        let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{file}: {error}"));
        assert!(text.contains(old), "{path:?} does not contain {old:?}");
        fs::write(path, text.replace(old, new)).unwrap();
    }
}

/// This example needs a workspace of its own, because embedded-tls changes the features of other
/// crates.
fn check_embassy_tls(example: &Path) {
    let manifest = fs::read_to_string(example.join("Cargo.toml")).unwrap();
    let (_, dependencies) = manifest.split_once("[dependencies]").unwrap();
    let dependencies = dependencies.replace("../..", repository().to_str().unwrap());
    let folder = work_folder().join("embassy-tls");
    new_package(&folder, &dependencies, "fn main() {}");
    fs::copy(example.join("src/lib.rs"), folder.join("src/lib.rs")).unwrap();
    let lock = repository().join("tests/small/Cargo.lock");
    fs::copy(lock, folder.join("Cargo.lock")).unwrap();
    output(cargo_in(&folder).args(["check", "--quiet", "--lib"]));
}
