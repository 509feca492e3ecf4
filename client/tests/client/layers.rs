//! Checks that imports between the folders of `src` run one way.

use std::fs;
use std::path::Path;

/// Each folder may import from those before it.
const LAYERS: [&str; 16] = [
    "os",
    "types",
    "url",
    "net",
    "credentials",
    "observers",
    "telemetry",
    "config",
    "state",
    "api",
    "backends",
    "work::periods",
    "work::results",
    "work::history",
    "work::once",
    "work::schedules",
];

/// The public modules, which export items from all folders.
const FACADES: [&str; 4] = ["engine", "internal", "once", "runtime"];

/// The other modules outside the order. `work` only declares its folders.
const UNORDERED: [&str; 3] = ["fence", "lib", "work"];

/// Returns each module below `directory`, such as `work::once`, with its code.
fn modules(directory: &Path, prefix: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let module = format!("{prefix}{}", path.file_stem().unwrap().to_str().unwrap());
        if path.is_dir() {
            found.extend(modules(&path, &format!("{module}::")));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push((module, fs::read_to_string(path).unwrap()));
        }
    }
    found
}

/// Returns the paths in the code. `a::{b, c}` counts as `a::b` and `a::c`.
fn paths(code: &str) -> Vec<String> {
    let ends_path = |c: char| !c.is_alphanumeric() && c != '_' && c != ':';
    let lines = code.lines().filter(|line| !line.trim().starts_with("//"));
    let (mut found, mut groups) = (Vec::new(), Vec::new());
    for piece in lines.flat_map(|line| line.split_inclusive(ends_path)) {
        let word = piece.trim_end_matches(ends_path);
        if piece.ends_with("::{") {
            groups.push(word);
        } else if !word.is_empty() {
            found.push(groups.concat() + word);
        }
        if piece.ends_with('}') {
            groups.pop();
        }
    }
    found
}

/// Returns the path from the root of the crate, if `path` begins with `crate` or `super`.
fn from_root(module: &str, path: &str) -> Option<String> {
    if let Some(rest) = path.strip_prefix("crate::") {
        return Some(rest.to_owned());
    }
    let rest = path.strip_prefix("super::")?;
    Some(match module.rsplit_once("::") {
        Some((parent, _)) => from_root(parent, rest).unwrap_or(format!("{parent}::{rest}")),
        None => rest.to_owned(),
    })
}

/// Returns the position of the folder that contains `path`. The facades come last.
fn position(path: &str) -> Option<usize> {
    let mut folders = LAYERS.iter().chain(&FACADES);
    folders.position(|folder| format!("{path}::").starts_with(&format!("{folder}::")))
}

#[test]
fn no_folder_imports_from_a_later_one() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let exports = paths(&fs::read_to_string(src.join("lib.rs")).unwrap());
    let position_of_export = |path: &str| {
        let end = format!("::{}", path.split("::").next()?);
        position(exports.iter().find(|export| export.ends_with(&end))?)
    };
    assert_eq!(position_of_export("Locks"), position("api"));

    let mut checked = 0;
    for (module, code) in modules(&src, "") {
        if FACADES.iter().chain(&UNORDERED).any(|name| *name == module) {
            continue;
        }
        let own = position(&module).unwrap_or_else(|| panic!("{module} is not in LAYERS"));
        let (code, tests) = code.split_once("mod tests {").unwrap_or((&code, ""));
        for (module, code) in [(format!("{module}::tests"), tests), (module, code)] {
            // Tests may use what the root exports, as any user of the crate does.
            let is_test = module.contains("::tests");
            for path in paths(code).iter().filter_map(|it| from_root(&module, it)) {
                let export = position_of_export(&path).filter(|_| !is_test);
                if let Some(imported) = position(&path).or(export) {
                    assert!(imported <= own, "{module} imports {path}");
                    checked += 1;
                }
            }
        }
    }
    assert!(checked > 100, "the search found only {checked} imports");
}
