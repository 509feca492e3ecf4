//! Checks that imports between the folders of `src` run one way, in the client and in the core.

use std::fs;
use std::path::{Path, PathBuf};

/// The modules of a crate.
struct Layers {
    /// The directory `src`, from the directory of the client.
    src: &'static str,
    /// Each folder may import from those before it.
    order: &'static [&'static str],
    /// The modules that export items from all folders.
    facades: &'static [&'static str],
    /// The other modules outside the order.
    unordered: &'static [&'static str],
}

const CLIENT: Layers = Layers {
    src: "src",
    order: &[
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
    ],
    facades: &["engine", "internal", "once", "runtime"],
    // `work` only declares its folders.
    unordered: &["fence", "lib", "work"],
};

const CORE: Layers = Layers {
    src: "../core/src",
    order: &[
        "time",
        "rng",
        "decimal",
        "fence",
        "replicas",
        "server_code",
        "config",
        "resp",
        "error",
        "lease",
        "names",
        "fenced_write",
        "connection",
        "store",
        "leases",
        "reconnect",
        "record",
        "queries",
        "commands",
        "memory",
        "redis",
        "driver",
    ],
    facades: &["internal"],
    unordered: &["lib"],
};

/// Returns each module below `directory`, such as `work::once`, with its code.
fn modules(directory: &Path, prefix: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let module = format!("{prefix}{}", path.file_stem().unwrap().to_str().unwrap());
        if path.is_dir() {
            found.extend(modules(&path, &format!("{module}::")));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let module = module.trim_end_matches("::mod").to_owned();
            found.push((module, fs::read_to_string(path).unwrap()));
        }
    }
    found
}

/// Returns the paths in the code. `a::{b, c}` counts as `a::b` and `a::c`. `$crate` keeps its
/// `$`: an exported macro can name only public paths, and those are no imports.
fn paths(code: &str) -> Vec<String> {
    let ends_path = |c: char| !c.is_alphanumeric() && !matches!(c, '_' | ':' | '$');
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

impl Layers {
    /// Returns the position of the folder that contains `path`. The facades come last.
    fn position(&self, path: &str) -> Option<usize> {
        let mut folders = self.order.iter().chain(self.facades);
        folders.position(|folder| format!("{path}::").starts_with(&format!("{folder}::")))
    }

    /// Returns the position of the folder from which the root exports the start of `path`.
    fn position_of_export(&self, exports: &[String], path: &str) -> Option<usize> {
        let end = format!("::{}", path.split("::").next()?);
        self.position(exports.iter().find(|export| export.ends_with(&end))?)
    }

    fn directory(&self) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join(self.src)
    }

    /// Returns the paths in the root of the crate.
    fn exports(&self) -> Vec<String> {
        paths(&fs::read_to_string(self.directory().join("lib.rs")).unwrap())
    }

    /// Panics if a folder imports from a later one.
    fn check(&self) {
        let exports = self.exports();
        let (mut checked, mut violations) = (0, Vec::new());
        for (module, code) in modules(&self.directory(), "") {
            if self.facades.contains(&&*module) || self.unordered.contains(&&*module) {
                continue;
            }
            let own = self.position(&module);
            let own = own.unwrap_or_else(|| panic!("add {module} to the order of {}", self.src));
            let (code, tests) = code.split_once("mod tests {").unwrap_or((&code, ""));
            for (module, code) in [(format!("{module}::tests"), tests), (module, code)] {
                // Tests may use what the root and the facades export, as other crates do.
                let is_test = module.contains("::tests");
                for path in paths(code).iter().filter_map(|it| from_root(&module, it)) {
                    let export = self
                        .position_of_export(&exports, &path)
                        .filter(|_| !is_test);
                    if let Some(imported) = self.position(&path).or(export) {
                        checked += 1;
                        let is_facade = imported >= self.order.len();
                        if imported > own && !(is_test && is_facade) {
                            violations.push(format!("{module} imports {path}"));
                        }
                    }
                }
            }
        }
        assert!(violations.is_empty(), "{violations:#?}");
        assert!(checked > 100, "the search found only {checked} imports");
    }
}

#[test]
fn no_folder_of_the_client_imports_from_a_later_one() {
    let locks = CLIENT.position_of_export(&CLIENT.exports(), "Locks");
    assert_eq!(locks, CLIENT.position("api"));
    CLIENT.check();
}

#[test]
fn no_folder_of_the_core_imports_from_a_later_one() {
    CORE.check();
}
