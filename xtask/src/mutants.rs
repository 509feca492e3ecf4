//! `cargo xtask mutants`: checks that the tests notice broken safety rules. Every mutant breaks one
//! rule on purpose, and the test that it names must then fail.
//!
//! `tests/mutants` has one file for each rule, with entries like this one:
//!
//! ```toml
//! [[mutant]]
//! name = "s14-fence-above-is-not-sent"
//! breaks = "the number given to `fence_above` is not sent to the server"
//! test = "tenure-core::lib::redis::tests::fencing::rule_s14_fence_continues_from_the_server_clock_after_data_loss"
//! crate = "tenure-core"
//! old = 'let fence_above = fence_above.unwrap_or(Arg::Int(0));'
//! new = 'let fence_above = Arg::Int(0);'
//! ```
//!
//! The test is given by its package, its target (`lib`, or the name under `tests/`) and its path in
//! the target. The old text must occur exactly once in the `src` folder of the crate, and white
//! space is ignored. Each `[[mutant.also]]` adds another `crate`, `old` and `new`. Mutants change a
//! copy in the target folder, never the sources themselves.

mod edit;
mod runner;

use std::path::Path;

use crate::outcomes::functions;
use serde::Deserialize;

use crate::workspace::{self, Workspace};
use edit::{Changes, Edit};

const FOLDER: &str = "tests/mutants";
/// The rules of `docs/internals/rules.md`.
pub(crate) const RULES: [&str; 28] = [
    "S1", "S2", "S3", "S4", "S5", "S6", "S7", "S8", "S9", "S10", "S11", "S12", "S13", "S14", "S15",
    "S16", "S17", "S18", "S19", "S20", "S21", "S22", "S23", "S24", "S25", "S26", "S27", "S28",
];
/// The minimum number of mutants for each rule.
const MIN_MUTANTS: usize = 2;

/// A change that breaks a rule.
#[derive(Deserialize)]
pub(crate) struct Mutant {
    name: String,
    breaks: String,
    test: Test,
    #[serde(flatten)]
    edit: Edit,
    #[serde(default)]
    also: Vec<Edit>,
}

/// The test that must fail.
#[derive(PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
struct Test {
    package: String,
    target: String,
    path: String,
}

pub(crate) fn run(root: &Path, arguments: &[&str]) -> Result<(), String> {
    let workspace = Workspace::read(root)?;
    let mut mutants = Vec::new();
    for rule in RULES {
        mutants.extend(load(root, rule)?);
    }
    let mut chosen = match arguments {
        ["--check"] => return check(&workspace, &mutants),
        ["--part", text, names @ ..] => {
            let (part, parts) = text
                .split_once('/')
                .and_then(|(part, parts)| Some((part.parse().ok()?, parts.parse().ok()?)))
                .filter(|(part, parts): &(usize, usize)| (1..=*parts).contains(part))
                .ok_or_else(|| format!("--part {text}: not a part like 3/8"))?;
            let chosen = choose(&mutants, names)?.into_iter();
            chosen.skip(part - 1).step_by(parts).collect()
        }
        names => choose(&mutants, names)?,
    };
    // Mutants of one crate follow each other. Going on to another crate rebuilds two: the restored
    // one and the mutated one.
    chosen.sort_by_key(|mutant| (&mutant.edit.package, &mutant.test));
    runner::run(&workspace, &chosen)
}

/// Returns the mutants of a rule.
pub(crate) fn load(root: &Path, rule: &str) -> Result<Vec<Mutant>, String> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct File {
        mutant: Vec<Mutant>,
    }

    let path = format!("{FOLDER}/{}.toml", rule.to_lowercase());
    let text = workspace::read(root, &path)?;
    let file: File = toml::from_str(&text).map_err(|error| format!("{path}: {error}"))?;
    match file.mutant.len() >= MIN_MUTANTS {
        true => Ok(file.mutant),
        false => Err(format!("{path} needs at least {MIN_MUTANTS} mutants")),
    }
}

fn choose<'a>(mutants: &'a [Mutant], names: &[&str]) -> Result<Vec<&'a Mutant>, String> {
    for name in names {
        if !mutants.iter().any(|mutant| mutant.name.contains(name)) {
            return Err(format!("{FOLDER}: no mutant has `{name}` in its name"));
        }
    }
    let wanted =
        |mutant: &&Mutant| names.is_empty() || names.iter().any(|name| mutant.name.contains(name));
    Ok(mutants.iter().filter(wanted).collect())
}

/// Checks, without building, that each mutant can be applied and that its test exists.
fn check(workspace: &Workspace, mutants: &[Mutant]) -> Result<(), String> {
    let complaints: Vec<String> = mutants
        .iter()
        .filter_map(|mutant| {
            let checked = mutant.changes(workspace).and(mutant.test.find(workspace));
            Some(format!("{}: {}", mutant.name, checked.err()?))
        })
        .collect();
    if !complaints.is_empty() {
        return Err(format!("{FOLDER}\n  {}", complaints.join("\n  ")));
    }
    println!("  {} mutants for {} rules", mutants.len(), RULES.len());
    Ok(())
}

impl Mutant {
    /// Returns the files that this mutant changes.
    fn changes(&self, workspace: &Workspace) -> Result<Changes, String> {
        let mut changes = Changes::new();
        for edit in [&self.edit].into_iter().chain(&self.also) {
            let folder = format!("{}/src/", workspace.folder(&edit.package)?);
            let sources = workspace.sources.iter();
            let sources = sources.filter(|(file, _)| file.starts_with(&folder));
            edit.apply(sources, &mut changes)?;
        }
        Ok(changes)
    }
}

impl Test {
    fn function(&self) -> &str {
        self.path.rsplit("::").next().unwrap_or(&self.path)
    }

    /// Checks that the package has this test in this target.
    fn find(&self, workspace: &Workspace) -> Result<(), String> {
        let folder = Path::new(workspace.folder(&self.package)?);
        let place = match self.target.as_str() {
            "lib" => folder.join("src"),
            target => folder.join("tests").join(target),
        };
        let sources = workspace
            .rust_sources()
            .filter(|(file, _)| Path::new(file).with_extension("").starts_with(&place));
        // A macro in another file can declare the module.
        let is_inline = |module: &str| {
            let declaration = format!("mod {module} {{");
            sources.clone().any(|(_, text)| text.contains(&declaration))
        };
        let exists = sources.clone().any(|(file, text)| {
            let is_in_path = |module: &str| file.split(['/', '.']).any(|part| part == module);
            let mut modules = self.path.rsplit("::").skip(1);
            text.contains(self.function())
                && functions(text).any(|function| function == self.function())
                && modules.all(|module| is_in_path(module) || is_inline(module))
        });
        match exists {
            true => Ok(()),
            false => Err(format!("there is no test `{}`", self.path)),
        }
    }
}

impl TryFrom<String> for Test {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match text.splitn(3, "::").collect::<Vec<_>>()[..] {
            [package, target, path] => Ok(Self {
                package: package.into(),
                target: target.into(),
                path: path.into(),
            }),
            _ => Err(format!("`{text}` is not package::target::path")),
        }
    }
}
