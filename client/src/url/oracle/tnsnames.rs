//! Looks up an alias in `tnsnames.ora`. The driver could do that, but it would ignore the keys that
//! it does not know.

use std::path::{Path, PathBuf};

use super::descriptor;
use crate::url::Environment;

/// How deeply files can include each other with `IFILE`.
const MAX_DEPTH: usize = 4;

/// Returns what an alias stands for. The errors do not show the alias, which could be the end of a
/// password.
pub(super) fn find(
    alias: &str,
    folder: Option<&str>,
    environment: Environment<'_>,
) -> Result<String, String> {
    const ADVICE: &str = "the URL names no service; write HOST/SERVICE";
    let variable = |name| environment(name).filter(|value| !value.is_empty());
    let folder = folder.map(str::to_owned).or_else(|| variable("TNS_ADMIN"));
    let folder = folder.map(PathBuf::from);
    let folder =
        folder.or_else(|| Some(Path::new(&variable("ORACLE_HOME")?).join("network/admin")));
    let folder = folder.ok_or_else(|| {
        format!("{ADVICE}, or for an alias set TNS_ADMIN to the folder of tnsnames.ora")
    })?;
    let file = folder.join("tnsnames.ora");
    find_in(&file, alias, 0)?.ok_or_else(|| format!("{ADVICE}, or an alias that {file:?} defines"))
}

#[cfg(feature = "_text")]
fn read(file: &Path) -> Result<String, String> {
    use crate::os::input::{InputLimits, decode_text};

    let bytes = InputLimits::FILE.read_file(file);
    Ok(decode_text(&bytes.map_err(|error| {
        format!("{file:?} cannot be read: {error}")
    })?))
}

#[cfg(not(feature = "_text"))]
fn read(_: &Path) -> Result<String, String> {
    Err("an alias needs the feature `oracle`".into())
}

/// Returns the last definition of an alias in a file and in those that it includes.
fn find_in(file: &Path, alias: &str, depth: usize) -> Result<Option<String>, String> {
    if depth > MAX_DEPTH {
        return Err(format!(
            "{file:?} is included too deeply; check the uses of IFILE"
        ));
    }
    let text = read(file)?;
    let lines = text.lines();
    let code = lines.flat_map(|line| [line.split('#').next().unwrap_or_default(), "\n"]);
    let text: String = code.collect();
    let mut rest = &*text;
    let mut found = None;
    while let Some((names, after)) = rest.split_once('=') {
        let after = after.trim_start();
        let value;
        (value, rest) = if after.starts_with('(') {
            descriptor::split(after).ok_or_else(|| format!("{file:?} lacks a `)`"))?
        } else {
            after.split_once('\n').unwrap_or((after, ""))
        };
        let has_name = |name| {
            names
                .split(',')
                .any(|it| it.trim().eq_ignore_ascii_case(name))
        };
        if has_name("ifile") {
            let included = file.with_file_name("").join(value.trim().trim_matches('"'));
            found = find_in(&included, alias, depth + 1)?.or(found);
        } else if has_name(alias) {
            found = Some(value.to_owned());
        }
    }
    Ok(found)
}
