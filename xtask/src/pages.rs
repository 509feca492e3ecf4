//! `cargo xtask pages`: keeps the pages that name tests, functions and files true to the code.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use crate::outcomes::{OutcomeTable, functions};

use crate::mutants::{self, RULES};
use crate::workspace::{Workspace, read};

/// The page with the table of rules, tests and mutants.
const PAGE: &str = "docs/internals/rule-tests.md";
const BEGIN: &str = "<!-- made by `cargo xtask pages` -->\n";
const END: &str = "<!-- to here -->\n";
/// The page that defines the rules.
const RULES_PAGE: &str = "docs/internals/rules.md";
/// The page that also names outcomes.
const DEFECTS_PAGE: &str = "tests/known-defects.md";
/// The pages on which every file and function must exist.
const CHECKED_PAGES: [&str; 7] = [
    PAGE,
    RULES_PAGE,
    DEFECTS_PAGE,
    "docs/safety.md",
    "docs/internals/architecture.md",
    "docs/internals/lease-states.md",
    "docs/internals/verification.md",
];

/// Writes the table of rules.
pub(crate) fn update(root: &Path) -> Result<(), String> {
    let text = page_with_table(&Workspace::read(root)?)?;
    fs::write(root.join(PAGE), text).map_err(|error| format!("{PAGE}: {error}"))
}

/// Checks the names on the pages, and that the table of rules is up to date.
pub(crate) fn check(root: &Path) -> Result<(), String> {
    let workspace = Workspace::read(root)?;
    let mut complaints = unknown_names(&workspace)?;
    for rule in defined_rules(&read(root, RULES_PAGE)?).filter(|rule| !RULES.contains(rule)) {
        complaints.push(format!("`RULES` in xtask/src/mutants.rs lacks {rule}"));
    }
    if read(root, PAGE)? != page_with_table(&workspace)? {
        complaints.push(format!("{PAGE} is out of date; run `cargo xtask pages`"));
    }
    match complaints.is_empty() {
        true => Ok(()),
        false => Err(complaints.join("\n  ")),
    }
}

/// Returns the text of the page with a new table: how many tests and mutants each rule has, and
/// which files contain the tests.
fn page_with_table(workspace: &Workspace) -> Result<String, String> {
    let root = &workspace.root;
    let text = read(root, PAGE)?;
    let (head, rest) = text.split_once(BEGIN).ok_or("the page has no table")?;
    let (_, tail) = rest.split_once(END).ok_or("the table has no end")?;

    let mut tests: BTreeMap<&str, RuleTests> = BTreeMap::new();
    for (file, source) in workspace.rust_sources() {
        for function in functions(source) {
            if let Some(rule) = RULES.iter().find(|rule| is_named_after(&function, rule)) {
                let tests = tests.entry(rule).or_default();
                tests.count += 1;
                tests.files.insert(file.clone());
            }
        }
    }

    let mut table =
        String::from("\n| rule | tests | mutants | files with its tests |\n|---|--:|--:|---|\n");
    for rule in RULES {
        let RuleTests { count, files } = tests.remove(rule).unwrap_or_default();
        let mutants = mutants::load(root, rule)?.len();
        let title = rule_title(root, rule)?;
        let files = short_list(&files);
        let _ = writeln!(table, "| {title} | {count} | {mutants} | {files} |");
    }
    Ok(format!("{head}{BEGIN}{table}\n{END}{tail}"))
}

/// The tests that are named after a rule.
#[derive(Default)]
struct RuleTests {
    count: usize,
    files: BTreeSet<String>,
}

/// Returns the number and the name of a rule, such as "S3 Only the holder's own key".
fn rule_title(root: &Path, rule: &str) -> Result<String, String> {
    let page = read(root, RULES_PAGE)?;
    let start = format!("| {rule} ");
    let row = page.lines().find(|line| line.starts_with(&start));
    let title = row.and_then(|row| row.split(" | ").next()?.strip_prefix("| "));
    title
        .map(str::to_owned)
        .ok_or_else(|| format!("{RULES_PAGE} has no rule {rule}"))
}

/// Returns the numbers of the rules on their page, such as "S3".
fn defined_rules(page: &str) -> impl Iterator<Item = &str> {
    page.lines().filter_map(|line| {
        let rule = line.strip_prefix("| ")?.split(' ').next()?;
        rule.strip_prefix('S')?
            .parse::<u32>()
            .is_ok()
            .then_some(rule)
    })
}

/// Returns the names that a code span stands for: two for `tests/{first,second}.rs`, and the name
/// of the method for `.fair()`.
fn names_in(span: &str) -> Vec<String> {
    let list = span
        .split_once('{')
        .and_then(|(head, rest)| Some((head, rest.split_once('}')?)));
    if let Some((head, (items, tail))) = list
        && span.contains('/')
    {
        return items
            .split(',')
            .map(|item| format!("{head}{item}{tail}"))
            .collect();
    }
    let method = span
        .strip_suffix("()")
        .map(|call| call.trim_start_matches('.'));
    vec![method.unwrap_or(span).to_owned()]
}

/// Returns whether a name is a path in the repository, unlike `a/b` and `/etc/hosts`.
fn is_path(name: &str, files: &[String]) -> bool {
    name.find('/').is_some_and(|at| {
        let is_tracked = files.iter().any(|file| file.starts_with(&name[..=at]));
        is_tracked || name.ends_with(".rs") || at > 0 && name.ends_with('/')
    })
}

/// Lists files. Those in the same folder are listed together, as in `tests/{first,second}.rs`.
fn short_list(files: &BTreeSet<String>) -> String {
    let mut folders: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for file in files {
        let (folder, name) = file.rsplit_once('/').unwrap_or(("", file));
        let name = name.trim_suffix(".rs");
        folders.entry(folder).or_default().push(name);
    }
    let lists = folders
        .iter()
        .map(|(folder, names)| match names.as_slice() {
            [name] => format!("`{folder}/{name}.rs`"),
            names => format!("`{folder}/{{{}}}.rs`", names.join(",")),
        });
    lists.collect::<Vec<_>>().join(", ")
}

/// Returns a complaint for each file, function and outcome that the documentation names, but that
/// does not exist.
fn unknown_names(workspace: &Workspace) -> Result<Vec<String>, String> {
    let root = &workspace.root;
    // Every word in the sources counts, not only functions, because a macro creates some tests from
    // their names.
    let words: BTreeSet<&str> = workspace
        .rust_sources()
        // The sources of this program could contain a name that no longer exists elsewhere.
        .filter(|(file, _)| !file.starts_with("xtask/"))
        .flat_map(|(_, text)| text.split(|c: char| !c.is_alphanumeric() && c != '_'))
        .collect();
    let outcomes: BTreeSet<String> = OutcomeTable::load(root)?
        .rows
        .into_iter()
        .map(|row| row.id)
        .collect();
    let mut complaints = Vec::new();
    for page in CHECKED_PAGES {
        let text = read(root, page)?;
        for name in text.split('`').skip(1).step_by(2).flat_map(names_in) {
            let name = name.as_str();
            let consists_of = |mark: char| {
                let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == mark;
                name.contains(mark) && name.chars().all(is_allowed)
            };
            // These stand for several files or functions, as in `stores/*/tests` and `rule_s7_`.
            let is_pattern = name.contains(['*', '{', ' '])
                || name.contains("NAME")
                || name.ends_with(['_', ':']);
            let exists = if is_pattern {
                true
            } else if is_path(name, &workspace.files) {
                root.join(name).exists()
            } else if consists_of('_') || consists_of(':') {
                name.split("::").all(|part| words.contains(part))
            } else if page == DEFECTS_PAGE && consists_of('-') {
                outcomes.contains(name)
            } else {
                true
            };
            if !exists {
                complaints.push(format!("{page} names `{name}`, which does not exist"));
            }
        }
    }
    Ok(complaints)
}

/// Returns whether a test is named after a rule. For S5, the name begins with `rule_s5_`.
fn is_named_after(name: &str, rule: &str) -> bool {
    name.starts_with(&format!("rule_{}_", rule.to_lowercase()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_belongs_to_the_rule_in_its_name() {
        assert!(is_named_after("rule_s5_one", "S5"));
        assert!(is_named_after("rule_s15_one", "S15"));
        assert!(!is_named_after("rule_s15_one", "S1"));
        assert!(!is_named_after("rule_s5_one", "S15"));
        assert!(!is_named_after("single_attempt", "S1"));
    }

    #[test]
    fn rules_are_found_in_the_first_column() {
        let page = "| S29 New | see S1 |\n| SQLite | S2 |";
        assert_eq!(Vec::from_iter(defined_rules(page)), ["S29"]);
    }

    #[test]
    fn lists_calls_and_directories_are_checked() {
        assert_eq!(names_in("core/{a,b}.rs"), ["core/a.rs", "core/b.rs"]);
        assert_eq!(names_in(".min_hold()"), ["min_hold"]);
        let files = ["core/a.rs".to_owned()];
        for name in ["core/gone.toml", "gone/a.rs", "gone/"] {
            assert!(is_path(name, &files), "{name}");
        }
        for name in ["a/b", "/etc/hosts", "target/book"] {
            assert!(!is_path(name, &files), "{name}");
        }
    }

    #[test]
    fn files_of_a_folder_are_listed_together() {
        let files = ["core/src/memory.rs", "tests/sim/a.rs", "tests/sim/b.rs"].map(str::to_owned);
        let list = short_list(&files.into());
        assert_eq!(list, "`core/src/memory.rs`, `tests/sim/{a,b}.rs`");
    }
}
