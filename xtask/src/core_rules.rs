//! Checks that the core depends only on `bytes`, and that it uses no clock, no runtime and no
//! source of randomness.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The dependencies that the core may have with these features.
const ALLOWED: [(&str, &[&str]); 2] = [("", &[]), ("alloc", &["bytes"])];

/// Names that must not occur in the sources of the core.
const FORBIDDEN: [&str; 6] = [
    "std::time",
    "Instant",
    "SystemTime",
    "tokio",
    "getrandom",
    "rand::",
];

/// Checks the dependencies and the sources of the core.
pub(crate) fn check(root: &Path) -> Result<(), String> {
    let mut complaints = Vec::new();
    for (features, allowed) in ALLOWED {
        let output = Command::new("cargo")
            .args([
                "tree",
                "-p",
                "tenure-core",
                "-e",
                "normal",
                "--target",
                "all",
                "--prefix",
                "none",
                "--no-default-features",
                "--features",
                features,
            ])
            .current_dir(root)
            .stdin(Stdio::null())
            .output()
            .map_err(|error| format!("cargo tree: {error}"))?;
        if !output.status.success() {
            return Err(format!(
                "cargo tree: {}",
                String::from_utf8_lossy(&output.stderr)
            ));
        }
        let tree = String::from_utf8_lossy(&output.stdout);
        complaints.extend(
            unexpected_dependencies(&tree, allowed)
                .map(|name| format!("tenure-core depends on {name} (features: {features:?})")),
        );
    }
    let sources = root.join("core/src");
    for file in files(&sources).map_err(|error| format!("{}: {error}", sources.display()))? {
        let text =
            fs::read_to_string(&file).map_err(|error| format!("{}: {error}", file.display()))?;
        let shown = file.strip_prefix(root).unwrap_or(&file).display();
        complaints.extend(
            forbidden_names(&text).map(|(line, word)| format!("{shown}:{line}: names `{word}`")),
        );
    }
    match complaints.is_empty() {
        true => Ok(()),
        false => Err(complaints.join("\n  ")),
    }
}

fn unexpected_dependencies<'a>(tree: &'a str, allowed: &[&str]) -> impl Iterator<Item = &'a str> {
    tree.lines()
        .skip(1)
        .filter_map(|line| line.split_whitespace().next())
        .filter(|name| !allowed.contains(name))
}

/// Returns the lines that contain a forbidden name, except in comments.
fn forbidden_names(text: &str) -> impl Iterator<Item = (usize, &'static str)> {
    text.lines().enumerate().flat_map(|(index, line)| {
        // The slashes of a URL do not begin a comment.
        let mut slashes = line.match_indices("//").map(|(at, _)| at);
        let comment = slashes.find(|at| !line[..*at].ends_with(':'));
        let code = &line[..comment.unwrap_or(line.len())];
        FORBIDDEN
            .into_iter()
            .filter(|word| contains_word(code, word))
            .map(move |word| (index + 1, word))
    })
}

/// Returns whether the code contains the name as a whole word.
fn contains_word(code: &str, word: &str) -> bool {
    let part = |c: char| c.is_alphanumeric() || c == '_';
    code.match_indices(word).any(|(at, _)| {
        let before = code[..at].chars().next_back();
        let after = code[at + word.len()..].chars().next();
        !before.is_some_and(part) && (word.ends_with(':') || !after.is_some_and(part))
    })
}

fn files(folder: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(files(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_use_is_found_in_code_but_not_in_comments() {
        let text =
            "use std::time::Duration;\n// an Instant\nlet operand::x = Instants;\nInstant::now()";
        let found: Vec<_> = forbidden_names(text).collect();
        assert_eq!(found, [(1, "std::time"), (4, "Instant")]);
    }

    #[test]
    fn clock_use_is_found_after_a_url() {
        let text = r#"open("redis://db1", Instant::now()); // not tokio"#;
        assert_eq!(Vec::from_iter(forbidden_names(text)), [(1, "Instant")]);
    }

    #[test]
    fn core_may_depend_only_on_the_bytes_crate() {
        let tree = "tenure-core v0.1.0 (/x)\nbytes v1.0.0\nlibc v0.2.0\n";
        assert_eq!(
            unexpected_dependencies(tree, &["bytes"]).collect::<Vec<_>>(),
            ["libc"]
        );
        assert_eq!(unexpected_dependencies(tree, &[]).count(), 2);
    }
}
