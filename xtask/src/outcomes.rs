//! The table of outcomes, `tests/outcomes.toml`. It lists every event that can affect a lock, with
//! what the caller gets and what is left on the server.
//!
//! A page of the documentation is generated from this table.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::io;
use std::path::Path;

use serde::Deserialize;

/// The parsed table.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct OutcomeTable {
    /// The rows, in the order of the file.
    #[serde(default, rename = "row")]
    pub(crate) rows: Vec<OutcomeRow>,
}

/// An event and its outcome.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct OutcomeRow {
    /// The heading under which the row appears.
    pub(crate) group: String,
    /// The name of the row, in kebab case.
    pub(crate) id: String,
    /// What happens.
    pub(crate) event: String,
    /// What the caller gets.
    pub(crate) caller: String,
    /// How the event affects a request that is allowed to wait.
    pub(crate) wait: WaitEffect,
    /// What is left on the server.
    pub(crate) server: String,
    /// The names of the tests that show the outcome.
    pub(crate) tests: Vec<String>,
    /// Why no scenario, which would run on every store, shows the outcome.
    #[serde(default)]
    pub(crate) reason: String,
}

/// How an event affects a request that is allowed to wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub(crate) enum WaitEffect {
    /// The request is retried until its wait is over.
    #[serde(rename = "within wait")]
    Within,
    /// The request ends at once, because waiting does not help.
    #[serde(rename = "ends")]
    Ends,
    /// No request is waiting.
    #[serde(rename = "n/a")]
    None,
}

/// The tests of the workspace, which can show rows of the table.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tests {
    /// The names of all functions in the sources.
    pub(crate) functions: BTreeSet<String>,
    /// The names of the functions in `tests/conformance/src/scenarios`.
    pub(crate) scenarios: BTreeSet<String>,
    /// The names of the tests in `tests/system/tests/outcomes/rows`, in kebab case.
    pub(crate) rows: BTreeSet<String>,
}

impl OutcomeTable {
    /// Parses the table.
    ///
    /// # Errors
    /// If the text is not a valid table.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        toml::from_str(text).map_err(|error| error.to_string())
    }

    /// Reads the table of a workspace.
    ///
    /// # Errors
    /// If the file cannot be read or parsed.
    pub(crate) fn load(workspace: &Path) -> Result<Self, String> {
        let path = workspace.join("tests/outcomes.toml");
        let text = fs::read_to_string(&path);
        text.map_err(|error| error.to_string())
            .and_then(|text| Self::parse(&text))
            .map_err(|error| format!("{}: {error}", path.display()))
    }

    /// Returns all errors in the table.
    #[must_use]
    pub(crate) fn complaints(&self, tests: &Tests) -> Vec<String> {
        let mut complaints = Vec::new();
        let mut ids = BTreeSet::new();
        for row in &self.rows {
            let id = &row.id;
            let mut complain = |what: String| complaints.push(format!("{id}: {what}"));
            if !is_kebab(id) {
                complain("an id is lower-case words joined by hyphens".into());
            }
            if !ids.insert(id) {
                complain("this id is there twice".into());
            }
            for (field, text) in [
                ("group", &row.group),
                ("event", &row.event),
                ("caller", &row.caller),
                ("server", &row.server),
            ] {
                if text.trim().is_empty() {
                    complain(format!("`{field}` says nothing"));
                }
            }
            if row.tests.is_empty() {
                complain("no test shows this row".into());
            }
            if row.reason.is_empty() && !row.tests.iter().any(|it| tests.scenarios.contains(it)) {
                complain("no scenario shows this row, and no `reason` says why".into());
            }
            for test in &row.tests {
                if !tests.functions.contains(test) && !tests.rows.contains(test) {
                    complain(format!("there is no test `{test}`"));
                }
            }
        }
        let is_named = |test: &&String| self.rows.iter().any(|row| row.tests.contains(test));
        let unnamed = tests.rows.iter().filter(|test| !is_named(test));
        complaints.extend(unnamed.map(|test| format!("{test}: no row names this test")));
        complaints
    }

    /// Returns the page of the documentation.
    #[must_use]
    pub(crate) fn render(&self) -> String {
        let mut page = String::from(
            "# Outcomes\n\n\
             Each row says what the caller gets, and what is left on the server.\n\n\
             [Running once](../once.md#after-a-crash), [etcd](../etcd.md) and [Kubernetes](../kubernetes.md) \
             describe their further cases themselves.\n\n\
             The column *wait* says how each event affects a request that is allowed to wait for its lock:\n\n\
             - *within wait*: the request keeps trying until its `wait` time has passed.\n\
             - *ends*: the request fails at once. If it has already found the lock taken, it [retries after most such errors](../errors.md#errors-during-a-wait).\n\
             - *n/a*: the event does not affect a waiting request.\n\n\
             In the column *tests*, a name with underscores is a test function: `git grep \"fn NAME\"` finds \
             its file. Most of these tests\nrun on [every store](../../tests/conformance/README.md) where the tested event can happen. A name with \
             hyphens is a test in `tests/system/tests/outcomes/rows`, which runs\non Redis and Valkey.\n\n\
             `cargo xtask outcomes` generates this page from `tests/outcomes.toml`.\n",
        );
        let mut groups: Vec<&str> = Vec::new();
        for row in &self.rows {
            if !groups.contains(&row.group.as_str()) {
                groups.push(&row.group);
            }
        }
        for group in groups {
            let _ = write!(
                page,
                "\n## {group}\n\n\
                 | event | the caller gets | wait | on the server | tests |\n|---|---|---|---|---|\n"
            );
            for row in self.rows.iter().filter(|row| row.group == group) {
                let _ = writeln!(
                    page,
                    "| <a id=\"{}\"></a>{} | {} | {} | {} | {} |",
                    row.id,
                    cell(&row.event),
                    cell(&row.caller),
                    row.wait.text(),
                    cell(&row.server),
                    cell(&row.shown_by()),
                );
            }
        }
        page
    }
}

impl OutcomeRow {
    fn shown_by(&self) -> String {
        let tests: Vec<String> = self.tests.iter().map(|test| format!("`{test}`")).collect();
        match self.reason.as_str() {
            "" => tests.join(", "),
            reason => format!("{}. {reason}", tests.join(", ")),
        }
    }
}

impl WaitEffect {
    /// Returns the name of this value in the table.
    #[must_use]
    pub(crate) const fn text(self) -> &'static str {
        match self {
            Self::Within => "within wait",
            Self::Ends => "ends",
            Self::None => "n/a",
        }
    }
}

impl Tests {
    /// Collects the tests in the sources of a workspace.
    ///
    /// # Errors
    /// If a source file cannot be read.
    pub(crate) fn collect(workspace: &Path) -> io::Result<Self> {
        let mut tests = Self::default();
        tests.collect_from(workspace)?;
        Ok(tests)
    }

    fn collect_from(&mut self, folder: &Path) -> io::Result<()> {
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let (path, name) = (entry.path(), entry.file_name());
            let name = name.to_string_lossy();
            if entry.file_type()?.is_dir() {
                if name != "target" && !name.starts_with('.') {
                    self.collect_from(&path)?;
                }
            } else if name.ends_with(".rs") {
                let text = fs::read_to_string(&path)?;
                self.functions.extend(functions(&text));
                if folder.ends_with("tests/conformance/src/scenarios") {
                    self.scenarios.extend(functions(&text));
                } else if folder.ends_with("tests/system/tests/outcomes/rows") {
                    self.rows.extend(registered(&text));
                }
            }
        }
        Ok(())
    }
}

/// Returns the names of all functions in a source text.
pub(crate) fn functions(text: &str) -> impl Iterator<Item = String> + '_ {
    text.lines().filter_map(|line| {
        let (before, after) = line.split_once("fn ")?;
        let start = before.chars().next_back().is_none_or(char::is_whitespace);
        let name: String = after
            .chars()
            .take_while(|c| c.is_alphanumeric() || *c == '_')
            .collect();
        (start && !name.is_empty() && !before.trim_start().starts_with("//")).then_some(name)
    })
}

/// Returns the names of the tests that a source text registers as `("some-name", function)`, on one
/// or several lines.
fn registered(text: &str) -> impl Iterator<Item = String> {
    text.split('(').filter_map(|rest| {
        let (name, after) = rest.trim_start().strip_prefix('"')?.split_once("\",")?;
        let (function, _) = after.split_once(')')?;
        let function = function.trim().trim_end_matches(',');
        let is_function = function.starts_with(char::is_lowercase)
            && function.chars().all(|c| c.is_alphanumeric() || c == '_');
        (is_kebab(name) && is_function).then(|| name.to_owned())
    })
}

fn is_kebab(id: &str) -> bool {
    !id.is_empty()
        && id.split('-').all(|word| {
            !word.is_empty()
                && word
                    .chars()
                    .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit())
        })
}

fn cell(text: &str) -> String {
    text.split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
        .replace('|', "\\|")
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = r#"
[[row]]
group = "Key"
id = "key-deleted"
event = "the key is deleted | gone"
caller = "`Lost`"
wait = "n/a"
server = "nothing"
tests = ["released_while_panicking"]

[[row]]
group = "Caller"
id = "panicking"
event = "a panic"
caller = "released"
wait = "n/a"
server = "nothing"
tests = ["panicking"]
reason = "nothing of the server in it"
"#;

    fn tests() -> Tests {
        let functions: BTreeSet<String> =
            functions("    pub fn released_while_panicking() {}").collect();
        Tests {
            scenarios: functions.clone(),
            functions,
            rows: registered("    (\"panicking\", panicking),").collect(),
        }
    }

    #[test]
    fn valid_table_has_no_errors_and_renders_a_page() {
        let table = OutcomeTable::parse(GOOD).unwrap();
        assert_eq!(table.complaints(&tests()), Vec::<String>::new());
        let page = table.render();
        assert!(page.contains("## Key"), "{page}");
        assert!(page.contains("deleted \\| gone"), "{page}");
        assert!(page.contains("| `released_while_panicking` |"), "{page}");
        assert!(page.contains("| `panicking`. nothing of"), "{page}");
    }

    #[test]
    fn duplicate_id_is_an_error() {
        let table = OutcomeTable::parse(&format!("{GOOD}{GOOD}")).unwrap();
        let complaints = table.complaints(&tests());
        assert_eq!(complaints.len(), 2, "{complaints:?}");
        assert!(complaints[0].contains("twice"));
    }

    #[test]
    fn row_without_a_scenario_needs_a_reason() {
        let text = GOOD.replace("reason = \"nothing of the server in it\"", "");
        let complaints = OutcomeTable::parse(&text).unwrap().complaints(&tests());
        assert_eq!(complaints.len(), 1, "{complaints:?}");
        assert!(complaints[0].contains("reason"));
    }

    #[test]
    fn missing_test_and_test_without_a_row_are_errors() {
        let text = GOOD.replace("[\"panicking\"]", "[\"panicked\"]");
        let complaints = OutcomeTable::parse(&text).unwrap().complaints(&tests());
        assert_eq!(complaints.len(), 2, "{complaints:?}");
        assert!(complaints[0].contains("no test `panicked`"));
        assert!(complaints[1].contains("no row names"));
    }

    #[test]
    fn unknown_fields_and_values_in_the_table_are_rejected() {
        assert!(OutcomeTable::parse(&GOOD.replace("wait = \"n/a\"", "wait = \"soon\"")).is_err());
        assert!(OutcomeTable::parse(&GOOD.replace("tests =", "test =")).is_err());
    }

    #[test]
    fn registered_function_may_have_a_digit_in_its_name() {
        let text = r#"("no-resp3", no_resp3), set("limit", 3)"#;
        assert_eq!(Vec::from_iter(registered(text)), ["no-resp3"]);
    }

    #[test]
    fn functions_are_found_in_code_but_not_in_comments() {
        let found: Vec<String> =
            functions("async fn a_b() {}\n// fn c() {}\nlet x = often ();\nfn d<T>(t: T)")
                .collect();
        assert_eq!(found, ["a_b", "d"]);
    }
}
