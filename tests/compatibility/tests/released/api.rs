//! Compares the public API of each published crate with that of the newest release.
//!
//! A comparison of signatures finds removed and changed items. In `cargo xtask verify releases`,
//! cargo-semver-checks also finds additions that break users.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::iter::successors;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use public_api::PublicItem;
use public_api::tokens::Token;
use serde_json::Value;
use tenure_compatibility::{
    NEWEST, RELEASES, cargo, cargo_in, cargo_of, checkout, is_full_check, kept, output, published,
    repository, work_folder,
};

const SEMVER_CHECKS: &str = "0.51.0";

/// Makes the stable rustdoc write JSON. Hidden items count, because macros and other crates use
/// them.
///
/// If Cargo itself saw `RUSTC_BOOTSTRAP`, it would build many dependencies again.
const RUSTDOC: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/rustdoc-json");

/// The newest release has passed this test, so it contains the API of the earlier ones.
#[test]
fn published_crates_have_their_released_api() {
    let release = RELEASES[NEWEST];
    let released = kept(release, "api", |folder| document(cargo_of(release), folder));
    let current = work_folder().join("api");
    document(cargo_in(&repository()), &current);
    let packages = published(&repository());
    let mut report = String::new();
    for old in published(&checkout(release)) {
        let name = &old.name;
        let new = packages.iter().find(|it| it.name == *name).expect(name);
        assert_eq!(new.folder, old.folder, "path dependencies name the folder");
        for feature in old.features.iter().filter(|it| !new.features.contains(it)) {
            report += &format!("removed: the feature {feature} of {name}\n");
        }
        if old.is_library {
            let file = format!("{}.json", name.replace('-', "_"));
            report += &breaks(&released.join(&file), &current.join(&file));
        }
    }
    assert!(report.is_empty(), "since {release}:\n{report}");
}

#[test]
fn breaking_changes_are_found_and_additions_are_not() {
    let released = "
        mod inner { pub struct Lock; }
        pub use inner::Lock;
        pub mod time { pub struct Tick; }
        pub use time::Tick as OldTick;
        pub fn wait(_until: time::Tick) {}
        mod plan { pub struct Plan; impl Plan { pub fn claim(&self) {} } }
        #[doc(hidden)] pub use plan::Plan;
        #[doc(hidden)] pub mod internal { pub fn dial() {} }
        pub struct Table(u8);
        pub struct Counter(std::cell::Cell<u8>);
        pub enum Closed { One }
        #[non_exhaustive] pub enum Open { One }
        impl Lock { pub fn fence(&self) -> u64 { 0 } pub fn renew(&self, _other: &Lock) {} }";
    let folder = tempfile::tempdir().unwrap();
    let describe = |name: &str, source: &str| {
        let folder = folder.path().join(name);
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join("sample.rs"), source).unwrap();
        let mut rustdoc = Command::new(RUSTDOC);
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
    assert!(report.contains("removed: pub fn Lock::fence"), "{report}");
    if is_full_check() {
        let report = after("variant", &[("Closed { One", "Closed { One, Two")]);
        assert!(report.contains("enum_variant_added"), "{report}");
    }
    let report = after("type", &[("-> u64", "-> i64")]);
    assert!(report.contains("Lock::fence(&self) -> u64"), "{report}");
    let report = after("shared", &[("Table(u8)", "Table(std::cell::Cell<u8>)")]);
    assert!(report.contains("Sync for Table"), "{report}");
    let hidden = [
        ("pub fn claim", "pub fn announce(&self) {} pub fn claim"),
        (
            "pub fn wait",
            "#[doc(hidden)] pub fn secret() {} pub fn wait",
        ),
    ];
    let report = after("hidden", &hidden);
    assert!(
        report.contains("Plan::announce") && report.contains("secret"),
        "{report}"
    );
    let additions = [
        ("pub fn dial", "pub fn race() {} pub fn dial"),
        ("inner", "moved"),
        (
            "pub struct Tick;",
            "mod deep { pub struct Tick; } pub use deep::Tick;",
        ),
        ("Open { One", "Open { One, Two"),
        ("Counter(std::cell::Cell<u8>)", "Counter(u8)"),
        ("pub fn renew", "pub fn release(self) {} pub const fn renew"),
    ];
    assert_eq!(after("added", &additions), "");
}

/// Lets rustdoc describe the libraries of a workspace, with one JSON file for each in `folder`.
fn document(mut cargo: Command, folder: &Path) {
    cargo.args("doc --locked --workspace --all-features --no-deps --lib".split(' '));
    // With an example, the dependencies get the features with which `verify lint` has checked them.
    cargo.arg("--example=01_first_lock");
    let target = tempfile::tempdir_in(work_folder()).unwrap();
    output(
        cargo
            .env("RUSTDOC", RUSTDOC)
            .env("CARGO_TARGET_DIR", target.path()),
    );
    let _ = fs::remove_dir_all(folder);
    output(
        Command::new("cp")
            .arg("-R")
            .arg(target.path().join("doc"))
            .arg(folder),
    );
}

/// Describes the changes that can break a program. The text is empty if there are none.
fn breaks(released: &Path, current: &Path) -> String {
    let mut report = String::new();
    if is_full_check() {
        report += &semver_breaks(released, current);
    }
    for signature in signatures(released).difference(&signatures(current)) {
        report += &format!("changed or removed: {signature}\n");
    }
    let hidden = signatures_of(current, hidden_items(current));
    // Our crates override these methods of public traits, so they cannot stand anywhere else.
    let methods = [
        "::simulated_",
        "::try_lock_or_find_owners",
        "::confirm_wait",
    ];
    let can_move = |item: &String| !methods.iter().any(|method| item.contains(method));
    let hidden = BTreeSet::from_iter(hidden.into_iter().filter(can_move));
    for signature in hidden.difference(&signatures(released)) {
        report += &format!("new and hidden, so it belongs in `internal`: {signature}\n");
    }
    report
}

/// Returns the complaints of cargo-semver-checks.
fn semver_breaks(released: &Path, current: &Path) -> String {
    // Two installations at once would take the program from each other.
    static PROGRAM: LazyLock<PathBuf> = LazyLock::new(semver_checks);
    let mut check = Command::new(&*PROGRAM);
    check.args(["semver-checks", "--release-type=minor"]);
    check.arg("--baseline-rustdoc").arg(released);
    check.arg("--current-rustdoc").arg(current);
    let checked = check.output().unwrap();
    if checked.status.success() {
        return String::new();
    }
    String::from_utf8_lossy(&[checked.stdout, checked.stderr].concat()).into_owned()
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
    signatures_of(description, |_| true)
}

/// Returns the signatures of the promised items that are selected, or whose type or module is.
fn signatures_of(description: &Path, is_selected: impl Fn(u32) -> bool) -> BTreeSet<String> {
    let api = public_api::Builder::from_rustdoc_json(description);
    // A blanket implementation follows from the others.
    let api = api.omit_blanket_impls(true).build().unwrap();
    let parent_of = |item: &PublicItem| Some((item.id().0, item.parent_id()?.0));
    let parents = BTreeMap::from_iter(api.items().filter_map(parent_of));
    let is_promised = |item: &&PublicItem| {
        // A type may gain an auto trait such as `Sync`. No program can rely on its absence.
        let text = item.to_string();
        if text.starts_with("impl") && text.contains(" !") {
            return false;
        }
        let ancestors = successors(Some(item.id().0), |id| parents.get(id).copied());
        // Re-exports can form a circle.
        !text.contains("::internal::") && ancestors.take(8).any(&is_selected)
    };
    let names = real_names(description);
    let items = api.items().filter(is_promised);
    items.map(|item| signature(item, &names)).collect()
}

/// Returns whether the item with an id has `#[doc(hidden)]`, or is exported only with it.
fn hidden_items(description: &Path) -> impl Fn(u32) -> bool {
    let json: Value = serde_json::from_slice(&fs::read(description).unwrap()).unwrap();
    let mut hidden = BTreeSet::new();
    let mut shown = BTreeSet::new();
    for item in json["index"].as_object().unwrap().values() {
        let is_hidden = item["attrs"].to_string().contains("doc(hidden)");
        let file = item["span"]["filename"].as_str().unwrap_or_default();
        // The old names are hidden exports of visible items. `tenure-swap` is internal as a whole.
        if file.contains("compat") || item["name"] == "internal" || item["name"] == "tenure_swap" {
            continue;
        }
        match item["inner"]["use"]["id"].as_u64() {
            Some(exported) if is_hidden => _ = hidden.insert(exported),
            Some(exported) => _ = shown.insert(exported),
            None if is_hidden => _ = hidden.insert(item["id"].as_u64().unwrap()),
            None => {}
        }
    }
    move |id| hidden.contains(&id.into()) && !shown.contains(&id.into())
}

/// Returns the real name for each other name under which an item is exported.
///
/// Which of them a signature shows depends on the module in which the item is defined.
fn real_names(description: &Path) -> BTreeMap<String, String> {
    let json: Value = serde_json::from_slice(&fs::read(description).unwrap()).unwrap();
    let names = |item: &Value| {
        let export = &item["inner"]["use"];
        let other = export["name"].as_str()?;
        let real = json["index"][export["id"].to_string()]["name"].as_str()?;
        (other != real).then(|| (other.to_owned(), real.to_owned()))
    };
    let items = json["index"].as_object().unwrap().values();
    // The order is fixed, because two modules can use one name for different items.
    BTreeSet::from_iter(items.filter_map(names))
        .into_iter()
        .collect()
}

/// Returns the declaration of an item, without what can change freely: the modules in which types
/// are defined, and an added `const`.
fn signature(item: &PublicItem, real_names: &BTreeMap<String, String>) -> String {
    let tokens: Vec<&Token> = item.tokens().collect();
    let is_separator = |at: usize| tokens.get(at).is_some_and(|token| token.text() == "::");
    let is_module = |at: usize| matches!(tokens[at], Token::Identifier(_)) && is_separator(at + 1);
    // The first path is that of the item, and its modules count. But a member of a type is listed
    // under just one path of that type.
    let start = (0..tokens.len()).find(|at| is_module(*at)).unwrap_or(0);
    let end = (start..).step_by(2).find(|at| !is_module(*at)).unwrap_or(0);
    let is_impl = tokens[..start].iter().any(|token| token.text() == "impl");
    let is_generic = tokens.get(end + 1).is_some_and(|token| token.text() == "<")
        && matches!(tokens[end], Token::Type(_));
    let is_member = is_impl || is_generic || is_separator(end + 1);
    let is_dropped =
        |at: usize| (is_member || at >= end) && (is_module(at) || at > 0 && is_module(at - 1));
    let kept = (0..tokens.len()).filter(|at| !is_dropped(*at));
    let text = |at: usize| match (tokens[at], real_names.get(tokens[at].text())) {
        (Token::Type(_), Some(real)) if at > end => real.as_str(),
        (token, _) => token.text(),
    };
    kept.map(text).collect::<String>().replace("const fn", "fn")
}
