//! `cargo xtask mutants`: checks that the tests notice broken safety rules. Every patch in `tests/mutants` breaks one rule on purpose, and
//! the test that it names must then fail.
//!
//! A patch begins with three lines:
//!
//! ```text
//! # rule: S1
//! # breaks: validity is counted from the reply instead of the time at which the command was sent
//! # test: tenure-core::lib::redis::tests::rules::rule_s1_validity_starts_when_the_command_is_sent
//! ```
//!
//! The test is given by its package, its target (`lib`, or the file under `tests/`) and its path in the target. Patches are applied to a
//! copy in the target folder, never to the sources themselves.

use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::env;
use std::fmt::Write as _;
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use xtask::outcomes::{OutcomeTable, functions};

const PATCHES: &str = "tests/mutants";
const PAGE: &str = "docs/verification.md";
const BEGIN: &str = "<!-- made by `cargo xtask mutants --table` -->\n";
const END: &str = "<!-- to here -->\n";
/// The page that defines the rules.
const RULES_PAGE: &str = "docs/safety.md";
/// The pages on which every file and function must exist.
const CHECKED_PAGES: [&str; 3] = [PAGE, RULES_PAGE, "docs/architecture.md"];
/// The rules of [`RULES_PAGE`].
const RULES: [&str; 20] = [
    "S1", "S2", "S3", "S4", "S5", "S6", "S7", "S8", "S9", "S10", "S11", "S12", "S13", "S14", "S15",
    "S16", "S17", "S18", "S19", "S20",
];
/// The minimum number of patches for each rule.
const MIN_PATCHES: usize = 2;
/// A test that takes longer than this is stuck. Without a mutant, the slowest takes less than half a minute.
const TEST_TIMEOUT: Duration = Duration::from_secs(600);
/// The packages whose tests a patch can name, and their folders.
const SOURCES: [(&str, &str); 11] = [
    ("tenure-blocking", "runtime-blocking"),
    ("tenure-cli", "cli"),
    ("tenure-client", "client"),
    ("tenure-core", "core"),
    ("tenure-mysql", "stores/mysql"),
    ("tenure-sim", "tests/sim"),
    ("tenure-smol", "runtime-smol"),
    ("tenure-sqlite", "stores/sqlite"),
    ("tenure-postgres", "stores/postgres"),
    ("tenure-tests", "tests"),
    ("tenure-tokio", "runtime-tokio"),
];

/// A patch that breaks a rule.
struct Mutant {
    name: String,
    path: PathBuf,
    rule: String,
    breaks: String,
    test: Test,
}

/// The test that must fail.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Test {
    package: String,
    target: String,
    path: String,
}

/// How a test ended.
enum TestOutcome {
    Passed,
    Failed,
    /// The test neither passed nor failed, for this reason.
    Inconclusive(String),
}

pub(crate) fn run(root: &Path, arguments: &[&str]) -> Result<(), String> {
    let mutants = load(root)?;
    match arguments {
        ["--check"] => check(root, &mutants),
        ["--table"] => {
            let page = root.join(PAGE);
            let text = page_with_table(root, &mutants)?;
            fs::write(&page, text).map_err(|error| format!("{PAGE}: {error}"))
        }
        ["--part", part, names @ ..] => {
            let parts = part.split_once('/').and_then(|(part, parts)| {
                Some((part.parse::<usize>().ok()?, parts.parse::<usize>().ok()?))
            });
            match parts {
                Some((part, parts)) if (1..=parts).contains(&part) => {
                    let mut chosen = choose(&mutants, names)?;
                    let mut at = 0;
                    chosen.retain(|_| {
                        at += 1;
                        at % parts == part % parts
                    });
                    run_mutants(root, &chosen)
                }
                _ => Err(format!("--part {part}: not a part like 3/8")),
            }
        }
        names => run_mutants(root, &choose(&mutants, names)?),
    }
}

/// Returns which part to run today, from 1 to `parts`. The next day has the next part.
pub(crate) fn part_of_today(parts: u64) -> u64 {
    let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    since.as_secs() / (24 * 3600) % parts + 1
}

fn load(root: &Path) -> Result<Vec<Mutant>, String> {
    let folder = root.join(PATCHES);
    let entries = fs::read_dir(&folder).map_err(|error| format!("{PATCHES}: {error}"))?;
    let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    paths.retain(|path| path.extension().is_some_and(|kind| kind == "patch"));
    paths.sort();
    paths.into_iter().map(Mutant::read).collect()
}

fn choose<'a>(mutants: &'a [Mutant], names: &[&str]) -> Result<Vec<&'a Mutant>, String> {
    for name in names {
        if !mutants.iter().any(|mutant| mutant.name.contains(name)) {
            return Err(format!("{PATCHES}: no patch has `{name}` in its name"));
        }
    }
    let wanted =
        |mutant: &&Mutant| names.is_empty() || names.iter().any(|name| mutant.name.contains(name));
    Ok(mutants.iter().filter(wanted).collect())
}

impl Mutant {
    fn read(path: PathBuf) -> Result<Mutant, String> {
        let name = path.file_stem().unwrap_or_default();
        let name = name.to_string_lossy().into_owned();
        let text = fs::read_to_string(&path).map_err(|error| format!("{name}: {error}"))?;
        let header = |field: &str| {
            let line = text.lines().find_map(|line| {
                let (named, value) = line.strip_prefix("# ")?.split_once(": ")?;
                (named == field).then(|| value.trim().to_owned())
            });
            line.ok_or_else(|| format!("{name}: no line `# {field}: ..`"))
        };
        let named = header("test")?;
        let mut parts = named.splitn(3, "::");
        let (Some(package), Some(target), Some(path_in)) =
            (parts.next(), parts.next(), parts.next())
        else {
            return Err(format!("{name}: `{named}` is not package::target::path"));
        };
        Ok(Mutant {
            rule: header("rule")?,
            breaks: header("breaks")?,
            test: Test {
                package: package.into(),
                target: target.into(),
                path: path_in.into(),
            },
            name,
            path,
        })
    }
}

impl Test {
    fn function(&self) -> &str {
        self.path.rsplit("::").next().unwrap_or(&self.path)
    }
}

// ---- without building ----

fn check(root: &Path, mutants: &[Mutant]) -> Result<(), String> {
    let mut complaints = Vec::new();
    for mutant in mutants {
        let name = &mutant.name;
        if !RULES.contains(&mutant.rule.as_str()) {
            complaints.push(format!("{name}: there is no rule `{}`", mutant.rule));
        }
        if !exists(root, &mutant.test) {
            complaints.push(format!("{name}: there is no test `{}`", mutant.test.path));
        }
        if let Err(why) = apply(root, mutant, true) {
            complaints.push(why);
        }
    }
    for rule in RULES {
        let count = mutants.iter().filter(|mutant| mutant.rule == rule).count();
        if count < MIN_PATCHES {
            complaints.push(format!("{rule}: {count} patches, {MIN_PATCHES} at least"));
        }
    }
    complaints.extend(unknown_names(root)?);
    if !complaints.is_empty() {
        return Err(format!("{PATCHES}\n  {}", complaints.join("\n  ")));
    }
    let page = fs::read_to_string(root.join(PAGE)).unwrap_or_default();
    if page != page_with_table(root, mutants)? {
        return Err(format!(
            "{PAGE} is out of date; run `cargo xtask mutants --table`"
        ));
    }
    println!("  {} patches for {} rules", mutants.len(), RULES.len());
    Ok(())
}

/// Returns whether the package has this test in this target.
fn exists(root: &Path, test: &Test) -> bool {
    let Some((_, folder)) = SOURCES.iter().find(|(name, _)| *name == test.package) else {
        return false;
    };
    let folder = root.join(folder);
    let places = match test.target.as_str() {
        "lib" => vec![folder.join("src")],
        target => vec![
            folder.join("tests").join(format!("{target}.rs")),
            folder.join("tests").join(target),
        ],
    };
    let mut found = BTreeSet::new();
    places
        .iter()
        .for_each(|place| collect_functions(place, &mut found));
    found.contains(test.function())
}

/// Collects the names of all functions in a file, or in all files of a folder.
fn collect_functions(place: &Path, found: &mut BTreeSet<String>) {
    let mut text = String::new();
    read_all(place, &mut text);
    found.extend(functions(&text));
}

/// Returns the text of the page with a new table: how many tests and mutants each rule has, and which files contain the tests.
fn page_with_table(root: &Path, mutants: &[Mutant]) -> Result<String, String> {
    let text = fs::read_to_string(root.join(PAGE)).map_err(|error| format!("{PAGE}: {error}"))?;
    let (head, rest) = text.split_once(BEGIN).ok_or("the page has no table")?;
    let (_, tail) = rest.split_once(END).ok_or("the table has no end")?;

    let mut tests: BTreeMap<&str, RuleTests> = BTreeMap::new();
    for file in sources(root)? {
        if !file.ends_with(".rs") {
            continue;
        }
        let source = fs::read_to_string(root.join(&file)).unwrap_or_default();
        for function in functions(&source) {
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
        let mutants = mutants.iter().filter(|mutant| mutant.rule == rule).count();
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
    let page = fs::read_to_string(root.join(RULES_PAGE));
    let page = page.map_err(|error| format!("{RULES_PAGE}: {error}"))?;
    let start = format!("| {rule} ");
    let row = page.lines().find(|line| line.starts_with(&start));
    let title = row.and_then(|row| row.split(" | ").next()?.strip_prefix("| "));
    title
        .map(str::to_owned)
        .ok_or_else(|| format!("{RULES_PAGE} has no rule {rule}"))
}

/// Lists files. Those in the same folder are listed together, as in `tests/{first,second}.rs`.
fn short_list(files: &BTreeSet<String>) -> String {
    let mut folders: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for file in files {
        let (folder, name) = file.rsplit_once('/').unwrap_or(("", file));
        let name = name.strip_suffix(".rs").unwrap_or(name);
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

/// Returns a complaint for each file, function and outcome that the documentation names, but that does not exist.
fn unknown_names(root: &Path) -> Result<Vec<String>, String> {
    let mut text = String::new();
    for file in sources(root)? {
        // The sources of this program could contain a name that no longer exists elsewhere.
        if file.ends_with(".rs") && !file.starts_with("xtask/") {
            text.push_str(&fs::read_to_string(root.join(file)).unwrap_or_default());
        }
    }
    // Every word in the sources counts, not only functions, because a macro creates some tests from their names.
    let words: BTreeSet<&str> = text
        .split(|c: char| !c.is_alphanumeric() && c != '_')
        .collect();
    let outcomes: BTreeSet<String> = OutcomeTable::load(root)?
        .rows
        .into_iter()
        .map(|row| row.id)
        .collect();
    let mut complaints = Vec::new();
    for page in CHECKED_PAGES {
        let text = fs::read_to_string(root.join(page)).unwrap_or_default();
        for name in text.split('`').skip(1).step_by(2) {
            let consists_of = |mark: char| {
                let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == mark;
                name.contains(mark) && name.chars().all(is_allowed)
            };
            // These stand for several files or functions, as in `tests/{first,second}.rs` and `rule_s7_`.
            let is_pattern = name.contains(['*', '{', ' '])
                || name.contains("NAME")
                || name.ends_with(['_', ':']);
            let exists = if is_pattern {
                true
            } else if name.contains('/') && name.ends_with(".rs") {
                root.join(name).is_file()
            } else if consists_of('_') || consists_of(':') {
                name.split("::").all(|part| words.contains(part))
            } else if page == PAGE && consists_of('-') {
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

fn read_all(place: &Path, text: &mut String) {
    if let Ok(entries) = fs::read_dir(place) {
        for entry in entries.flatten() {
            read_all(&entry.path(), text);
        }
    } else if place.extension().is_some_and(|kind| kind == "rs") {
        text.push_str(&fs::read_to_string(place).unwrap_or_default());
    }
}

/// Returns whether a test is named after a rule. For S5, the name begins with `rule_s5_`.
fn is_named_after(name: &str, rule: &str) -> bool {
    name.starts_with(&format!("rule_{}_", rule.to_lowercase()))
}

// ---- building and running ----

fn run_mutants(root: &Path, mutants: &[&Mutant]) -> Result<(), String> {
    let began = Instant::now();
    let target = env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), PathBuf::from);
    let folders = BuildFolders {
        tree: root.join(&target).join("mutants/tree"),
        build: root.join(&target).join("mutants/build"),
    };
    let sources = sources(root)?;
    folders.refresh(root, &sources)?;
    if !folders.build.exists() {
        // Dependencies that are already built are reused.
        let built = root.join(&target).join("debug");
        for part in ["deps", "build", ".fingerprint"] {
            link_files(&built.join(part), &folders.build.join("debug").join(part));
        }
    }

    println!("  the tests, on the sources as they are");
    let tests: BTreeSet<&Test> = mutants.iter().map(|mutant| &mutant.test).collect();
    let mut programs: BTreeMap<(&str, &str), PathBuf> = BTreeMap::new();
    for test in &tests {
        let program = match programs.entry((&test.package, &test.target)) {
            Entry::Occupied(there) => there.into_mut(),
            Entry::Vacant(free) => free.insert(folders.build(test)?),
        };
        match folders.run_test(program, test)? {
            TestOutcome::Passed => {}
            TestOutcome::Failed => return Err(format!("{} fails without a mutant", test.path)),
            TestOutcome::Inconclusive(why) => {
                return Err(format!("{} without a mutant: {why}", test.path));
            }
        }
    }
    println!(
        "  {} tests pass, {:.0} s",
        tests.len(),
        began.elapsed().as_secs_f64()
    );

    let mut failures = Vec::new();
    println!("\n  {:<44} {:<4} {:>6}  caught by", "mutant", "rule", "s");
    for mutant in mutants {
        let began = Instant::now();
        folders.refresh(root, &sources)?;
        let outcome = apply(&folders.tree, mutant, false)
            .and_then(|()| folders.build(&mutant.test))
            .and_then(|program| folders.run_test(&program, &mutant.test));
        let seconds = began.elapsed().as_secs_f64();
        let caught = match &outcome {
            Ok(TestOutcome::Failed) => mutant.test.function(),
            Ok(TestOutcome::Passed) => "NOBODY: IT SURVIVES",
            Ok(TestOutcome::Inconclusive(_)) | Err(_) => "NOT PLAYED",
        };
        println!(
            "  {:<44} {:<4} {seconds:>6.1}  {caught}",
            mutant.name, mutant.rule
        );
        match outcome {
            Ok(TestOutcome::Failed) => {}
            Ok(TestOutcome::Passed) => failures.push(format!(
                "{}: {} does not notice that {}",
                mutant.name, mutant.test.path, mutant.breaks
            )),
            Ok(TestOutcome::Inconclusive(why)) => failures.push(format!("{}: {why}", mutant.name)),
            Err(why) => failures.push(why),
        }
    }
    println!(
        "  {} of {} caught, {:.0} s in all",
        mutants.len() - failures.len(),
        mutants.len(),
        began.elapsed().as_secs_f64()
    );
    match failures.is_empty() {
        true => Ok(()),
        false => Err(format!("mutants\n  {}", failures.join("\n  "))),
    }
}

/// The folders in which mutants are built: a copy of the sources, and a separate target folder. So a mutated program never replaces a good
/// one.
struct BuildFolders {
    tree: PathBuf,
    build: PathBuf,
}

/// Returns the files that git tracks or would add.
fn sources(root: &Path) -> Result<Vec<String>, String> {
    let output = Command::new("git")
        .args([
            "ls-files",
            "-z",
            "--cached",
            "--others",
            "--exclude-standard",
        ])
        .current_dir(root)
        .output()
        .map_err(|error| format!("git: {error}"))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let files: Vec<String> = text
        .split('\0')
        .filter(|file| !file.is_empty() && root.join(file).is_file())
        .map(str::to_owned)
        .collect();
    match files.is_empty() {
        true => Err("git lists no files".into()),
        false => Ok(files),
    }
}

/// Creates hard links to the files of a folder in another one. Cargo rebuilds what cannot be linked.
fn link_files(from: &Path, to: &Path) {
    let _ = fs::create_dir_all(to);
    for entry in fs::read_dir(from).into_iter().flatten().flatten() {
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        match from.is_dir() {
            true => link_files(&from, &to),
            false => drop(fs::hard_link(from, to)),
        }
    }
}

impl BuildFolders {
    /// Restores the copy of the sources. Unchanged files keep their modification time, so that cargo rebuilds little.
    fn refresh(&self, root: &Path, sources: &[String]) -> Result<(), String> {
        let say = |error: std::io::Error| format!("copying the sources: {error}");
        for file in sources {
            let (from, to) = (root.join(file), self.tree.join(file));
            let wanted = fs::read(&from).map_err(say)?;
            if fs::read(&to).is_ok_and(|there| there == wanted) {
                continue;
            }
            if let Some(folder) = to.parent() {
                fs::create_dir_all(folder).map_err(say)?;
            }
            fs::write(&to, wanted).map_err(say)?;
        }
        let wanted: BTreeSet<PathBuf> = sources.iter().map(|file| self.tree.join(file)).collect();
        remove_others(&self.tree, &wanted).map_err(say)
    }

    /// Builds the program with this test, and returns its path.
    fn build(&self, test: &Test) -> Result<PathBuf, String> {
        let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        cargo.args(["test", "--no-run", "--locked", "--all-features"]);
        cargo.arg("--message-format=json-render-diagnostics");
        // With the whole workspace, dependencies have the same features as in `cargo xtask test`, so that its builds can be reused.
        match test.target.as_str() {
            "lib" => cargo.args(["-p", &test.package, "--lib"]),
            target => cargo.args(["--workspace", "--test", target]),
        };
        let output = cargo
            .current_dir(&self.tree)
            .env("CARGO_TARGET_DIR", &self.build)
            .env("CARGO_PROFILE_DEV_DEBUG", "0")
            .stdin(Stdio::null())
            .output()
            .map_err(|error| format!("cargo: {error}"))?;
        let error_output = String::from_utf8_lossy(&output.stderr);
        if !output.status.success() {
            return Err(format!(
                "{} does not compile:\n{error_output}",
                test.package
            ));
        }
        let artifacts = String::from_utf8_lossy(&output.stdout);
        let package = format!("#{}@", test.package);
        let path = artifacts.lines().find_map(|line| {
            let (_, path) = line.split_once(r#""executable":""#)?;
            let is_this_test =
                line.contains(&package) && line.contains(r#""test":true},"features""#);
            path.split('"').next().filter(|_| is_this_test)
        });
        path.map(PathBuf::from)
            .ok_or_else(|| format!("cargo names no program:\n{error_output}"))
    }

    /// Runs only this test.
    fn run_test(&self, program: &Path, test: &Test) -> Result<TestOutcome, String> {
        let folder = SOURCES.iter().find(|(name, _)| *name == test.package);
        let folder = folder.map_or(".", |(_, folder)| *folder);
        let mut child = Command::new(program)
            .args([test.path.as_str(), "--exact", "--color", "never"])
            .current_dir(self.tree.join(folder))
            .env("RUST_BACKTRACE", "0")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .map_err(|error| format!("{}: {error}", program.display()))?;
        let mut out = child.stdout.take().ok_or("no output")?;
        let reader = thread::spawn(move || {
            let mut output = Vec::new();
            out.read_to_end(&mut output).ok();
            String::from_utf8_lossy(&output).into_owned()
        });
        let began = Instant::now();
        let status = loop {
            if let Some(status) = child.try_wait().map_err(|error| error.to_string())? {
                break status;
            }
            if began.elapsed() > TEST_TIMEOUT {
                child.kill().ok();
                child.wait().ok();
                return Ok(TestOutcome::Inconclusive(format!("{} hangs", test.path)));
            }
            thread::sleep(Duration::from_millis(10));
        };
        let output = reader.join().unwrap_or_default();
        Ok(match () {
            () if !output.contains("running 1 test\n") => {
                TestOutcome::Inconclusive(format!("there is no test `{}`", test.path))
            }
            () if status.success() && output.contains("1 passed") => TestOutcome::Passed,
            () if output.contains("1 failed") && output.contains("panicked at") => {
                TestOutcome::Failed
            }
            () => TestOutcome::Inconclusive(format!("{} ends with {status}:\n{output}", test.path)),
        })
    }
}

/// Removes all files that are not in `wanted`.
fn remove_others(folder: &Path, wanted: &BTreeSet<PathBuf>) -> std::io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            remove_others(&path, wanted)?;
        } else if !wanted.contains(&path) {
            fs::remove_file(&path)?;
        }
    }
    Ok(())
}

/// Applies a patch to the sources in `tree`. With `only_check`, only checks that it can be applied.
fn apply(tree: &Path, mutant: &Mutant, only_check: bool) -> Result<(), String> {
    let mut git = Command::new("git");
    git.arg("apply");
    if only_check {
        git.arg("--check");
    } else if let Some(above) = tree.parent() {
        // The copy is inside another git repository. Without this setting, git would relate the paths to that repository and skip all of
        // them.
        git.env("GIT_CEILING_DIRECTORIES", above);
    }
    let output = git
        .arg(&mutant.path)
        .current_dir(tree)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| format!("git: {error}"))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(format!(
            "{} does not apply any more, refresh it: {}",
            mutant.name,
            String::from_utf8_lossy(&output.stderr).trim()
        )),
    }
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
    fn files_of_a_folder_are_listed_together() {
        let files = ["core/src/memory.rs", "tests/sim/a.rs", "tests/sim/b.rs"].map(str::to_owned);
        let list = short_list(&files.into());
        assert_eq!(list, "`core/src/memory.rs`, `tests/sim/{a,b}.rs`");
    }

    #[test]
    fn part_of_today_is_within_range() {
        assert!((1..=7).contains(&part_of_today(7)));
    }
}
