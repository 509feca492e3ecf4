//! The URLs of SQLite files.

use super::settings::Settings;
use super::text::{decode, refuse_invisible};
use super::{Input, StoreLocation, Url, pairs, parameters};

const SYNTAX: &str =
    "allowed are sqlite:path, sqlite:/path and sqlite:///path, with parameters after a `?`";

pub(super) fn parse(input: &Input<'_>) -> Result<Url, String> {
    let (path, query) = input.rest.split_once('?').unwrap_or((input.rest, ""));
    // Names of files can contain unusual spaces, but a copied path does not end with one on purpose.
    refuse_invisible(&String::from_iter(path.chars().next_back()))?;
    if path.contains('#') {
        return Err("the URL contains `#`; write `#` in a path as %23".into());
    }
    if path.to_ascii_lowercase().starts_with("data source=") {
        return Err(format!(
            "write only the path of the file, without `Data Source=`; {SYNTAX}"
        ));
    }
    let path = match path.strip_prefix("//") {
        Some(local) if local.starts_with('/') => local,
        Some(_) => {
            return Err(format!(
                "the URL of a file has no host; write sqlite:path, or three slashes before an absolute path; {SYNTAX}"
            ));
        }
        None => path,
    };
    let path = decode(path, "path")?;
    if path.is_empty() || path.ends_with('/') {
        return Err(format!("the URL names no file; {SYNTAX}"));
    }
    if path == "~" || path.starts_with("~/") {
        return Err("`~` is not expanded here; write the path of the home directory".into());
    }
    if path.starts_with(':') {
        return Err("other processes cannot see an SQLite database in memory; for locks within this process, use `memory:`".into());
    }
    let (path, table) = (path.into(), None);
    Ok(Url {
        location: StoreLocation::File { path, table },
        settings: Settings::read(&pairs::of_query(query)?, parameters::SQLITE, true)?,
    })
}
