//! Compares the public API of each published crate with that of the releases.
//!
//! cargo-semver-checks finds removed items, and additions that break users. It does not compare types, so the signatures are compared too.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use public_api::PublicItem;
use public_api::tokens::Token;
use tenure_compatibility::{
    RELEASES, cargo, checkout, new_package, output, published, repository, work_folder,
};

const SEMVER_CHECKS: &str = "0.51.0";

/// The stable compiler writes JSON if these variables are set. Hidden items count, because macros and other crates use them.
const RUSTDOC: [(&str, &str); 2] = [
    ("RUSTC_BOOTSTRAP", "1"),
    (
        "RUSTDOCFLAGS",
        "-Zunstable-options --output-format=json --document-hidden-items --cap-lints=allow",
    ),
];

#[test]
fn published_crates_have_their_released_api() {
    // The first release conflicts with the second, which wins. The module `programs` tests what remains of the first.
    for release in &RELEASES[1..] {
        let mut packages = published(&checkout(release));
        packages.retain(|package| package.is_library);
        let describe = |root: &Path, name: &str| {
            // Naming the released features also shows that each of them exists.
            let dependencies = packages.iter().map(|package| {
                let (name, features) = (&package.name, &package.features);
                let path = root.join(&package.folder);
                format!("{name} = {{ path = {path:?}, features = {features:?} }}\n")
            });
            let folder = work_folder().join("api").join(name);
            new_package(&folder, &dependencies.collect::<String>(), "fn main() {}");
            let names = packages.iter().map(|package| package.name.as_str());
            document(&folder, &names.collect::<Vec<_>>())
        };
        let released = describe(&checkout(release), release);
        let current = describe(&repository(), "current");
        let pairs = released.iter().zip(&current);
        let report: String = pairs
            .map(|(released, current)| breaks(released, current))
            .collect();
        assert!(report.is_empty(), "since {release}:\n{report}");
    }
}

#[test]
fn breaking_changes_are_found_and_additions_are_not() {
    let released = "
        mod inner { pub struct Lock; }
        pub use inner::Lock;
        pub enum Closed { One }
        #[non_exhaustive] pub enum Open { One }
        impl Lock { pub fn fence(&self) -> u64 { 0 } pub fn renew(&self, _other: &Lock) {} }";
    let folder = tempfile::tempdir().unwrap();
    let describe = |name: &str, source: &str| {
        let folder = folder.path().join(name);
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join("sample.rs"), source).unwrap();
        let mut rustdoc = Command::new("rustdoc");
        rustdoc.envs(RUSTDOC).args(RUSTDOC[1].1.split(' '));
        output(
            rustdoc
                .args(["--edition=2024", "sample.rs"])
                .current_dir(&folder),
        );
        folder.join("doc/sample.json")
    };
    let before = describe("released", released);
    let after = |name, changes: &[(&str, &str)]| {
        let change = |text: String, (old, new): &(&str, &str)| text.replace(old, new);
        breaks(
            &before,
            &describe(name, &changes.iter().fold(released.into(), change)),
        )
    };

    let report = after("removed", &[("pub fn fence", "fn fence")]);
    assert!(report.contains("inherent_method_missing"), "{report}");
    let report = after("variant", &[("Closed { One", "Closed { One, Two")]);
    assert!(report.contains("enum_variant_added"), "{report}");
    let report = after("type", &[("-> u64", "-> i64")]);
    assert!(report.contains("Lock::fence(&self) -> u64"), "{report}");
    let additions = [
        ("inner", "moved"),
        ("Open { One", "Open { One, Two"),
        ("pub fn renew", "pub fn release(self) {} pub const fn renew"),
    ];
    assert_eq!(after("added", &additions), "");
}

/// Lets rustdoc describe these dependencies of the package in `folder`, and returns the JSON file of each.
fn document(folder: &Path, packages: &[&str]) -> Vec<PathBuf> {
    let mut cargo = cargo();
    cargo.args(["doc", "--no-deps", "--lib"]).envs(RUSTDOC);
    cargo.args(packages.iter().map(|name| format!("--package={name}")));
    output(cargo.current_dir(folder));
    // Both versions of a crate write the same file. Moving it away also makes cargo write it again.
    let take = |name: &&str| {
        let file = format!("{}.json", name.replace('-', "_"));
        let written = work_folder().join("target/doc").join(&file);
        fs::rename(written, folder.join(&file)).unwrap();
        folder.join(file)
    };
    packages.iter().map(take).collect()
}

/// Describes the changes that can break a program. The text is empty if there are none.
fn breaks(released: &Path, current: &Path) -> String {
    let mut check = Command::new(semver_checks());
    check.args(["semver-checks", "--release-type=minor"]);
    check.arg("--baseline-rustdoc").arg(released);
    check.arg("--current-rustdoc").arg(current);
    let checked = check.output().unwrap();
    let mut report = match checked.status.success() {
        true => String::new(),
        false => String::from_utf8_lossy(&[checked.stdout, checked.stderr].concat()).into_owned(),
    };
    for signature in signatures(released).difference(&signatures(current)) {
        report += &format!("changed or removed: {signature}\n");
    }
    report
}

/// Returns the program cargo-semver-checks. It is built once, and kept beside the servers.
fn semver_checks() -> PathBuf {
    let root = tenure_support::installed::folder().unwrap();
    let root = root.join(format!("cargo-semver-checks-{SEMVER_CHECKS}"));
    let program = root.join("bin/cargo-semver-checks");
    if !program.exists() {
        // Optimizing it would take longer than all of its checks.
        let mut cargo = cargo();
        cargo.args(["install", "cargo-semver-checks", "--debug", "--locked"]);
        output(cargo.args(["--version", SEMVER_CHECKS, "--root"]).arg(root));
    }
    program
}

fn signatures(description: &Path) -> BTreeSet<String> {
    let api = public_api::Builder::from_rustdoc_json(description);
    // A blanket implementation follows from the others.
    let api = api.omit_blanket_impls(true).build().unwrap();
    api.items().map(signature).collect()
}

/// Returns the declaration of an item, without what can change freely: the modules in which types are defined, and an added `const`.
fn signature(item: &PublicItem) -> String {
    let tokens: Vec<&Token> = item.tokens().collect();
    let is_separator = |at: usize| tokens.get(at).is_some_and(|token| token.text() == "::");
    let is_module = |at: usize| matches!(tokens[at], Token::Identifier(_)) && is_separator(at + 1);
    // The first path is that of the item, and its modules count. But a member of a type is listed under just one path of that type.
    let start = (0..tokens.len()).find(|at| is_module(*at)).unwrap_or(0);
    let end = (start..).step_by(2).find(|at| !is_module(*at)).unwrap_or(0);
    let is_impl = tokens[..start].iter().any(|token| token.text() == "impl");
    let is_generic = tokens.get(end + 1).is_some_and(|token| token.text() == "<")
        && matches!(tokens[end], Token::Type(_));
    let is_member = is_impl || is_generic || is_separator(end + 1);
    let is_dropped =
        |at: usize| (is_member || at >= end) && (is_module(at) || at > 0 && is_module(at - 1));
    let kept = (0..tokens.len()).filter(|at| !is_dropped(*at));
    kept.map(|at| tokens[at].text())
        .collect::<String>()
        .replace("const fn", "fn")
}
