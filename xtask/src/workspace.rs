//! The files and packages of the workspace.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use toml::{Table, Value};

/// The sources and the packages of a workspace.
pub(crate) struct Workspace {
    pub(crate) root: PathBuf,
    /// The files that git tracks or would add, relative to the root.
    pub(crate) files: Vec<String>,
    /// The text of each of these files that contains Rust, Lua or SQL.
    pub(crate) sources: BTreeMap<String, String>,
    /// The folder of each member, by the name of its package.
    folders: BTreeMap<String, String>,
}

impl Workspace {
    pub(crate) fn read(root: &Path) -> Result<Self, String> {
        let listed = git(root, "ls-files -z --cached --others --exclude-standard")?;
        let files: Vec<String> = listed
            .split('\0')
            .filter(|file| root.join(file).is_file())
            .map(str::to_owned)
            .collect();
        let mut sources = BTreeMap::new();
        for file in files.iter().filter(|file| is_source(file)) {
            sources.insert(file.clone(), read(root, file)?);
        }
        let mut folders = BTreeMap::new();
        let members = setting(root, "Cargo.toml", ["workspace", "members"])?;
        let members = members.as_array().into_iter().flatten();
        for folder in members.filter_map(Value::as_str) {
            let name = setting(root, &format!("{folder}/Cargo.toml"), ["package", "name"])?;
            folders.insert(name.as_str().unwrap_or_default().into(), folder.into());
        }
        Ok(Self {
            root: root.to_owned(),
            files,
            sources,
            folders,
        })
    }

    /// Returns the folder of a package, relative to the root.
    pub(crate) fn folder(&self, package: &str) -> Result<&str, String> {
        let folder = self.folders.get(package).map(String::as_str);
        folder.ok_or_else(|| format!("there is no package `{package}`"))
    }

    /// Returns the path and the text of each Rust file.
    pub(crate) fn rust_sources(&self) -> impl Iterator<Item = (&String, &String)> + Clone {
        self.sources
            .iter()
            .filter(|(file, _)| file.ends_with(".rs"))
    }
}

fn is_source(file: &str) -> bool {
    matches!(file.rsplit_once('.'), Some((_, "rs" | "lua" | "sql")))
}

/// Reads a text file. The error names the file.
pub(crate) fn read(root: &Path, file: &str) -> Result<String, String> {
    fs::read_to_string(root.join(file)).map_err(|error| format!("{file}: {error}"))
}

fn setting(root: &Path, file: &str, [table, key]: [&str; 2]) -> Result<Value, String> {
    let manifest: Table =
        toml::from_str(&read(root, file)?).map_err(|error| format!("{file}: {error}"))?;
    let value = manifest
        .get(table)
        .and_then(|table| table.get(key).cloned());
    value.ok_or_else(|| format!("{file} has no {table}.{key}"))
}

fn git(root: &Path, arguments: &str) -> Result<String, String> {
    let output = Command::new("git")
        .args(arguments.split(' '))
        .current_dir(root)
        .output()
        .map_err(|error| format!("git: {error}"))?;
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    match output.status.success() {
        true => Ok(text(&output.stdout)),
        false => Err(format!("git {arguments}: {}", text(&output.stderr).trim())),
    }
}
