//! Facts about the file, for operators.

use std::path::Path;

use tenure_client::engine::Bytes;

use crate::disk;
use crate::file::OpenFile;

/// Returns the facts with their names. Omits those that cannot be read.
pub(crate) fn facts(file: &OpenFile, path: &Path) -> Vec<(Bytes, Bytes)> {
    let conn = &file.conn;
    let mut facts: Vec<(&str, String)> = vec![("sqlite_version", rusqlite::version().to_owned())];
    let journal = conn.pragma_query_value(None, "journal_mode", |row| row.get::<_, String>(0));
    facts.extend(journal.ok().map(|mode| ("journal_mode", mode)));
    for name in ["synchronous", "page_size", "page_count"] {
        let value = conn.pragma_query_value(None, name, |row| row.get::<_, i64>(0));
        facts.extend(value.ok().map(|value| (name, value.to_string())));
    }
    facts.extend(mode(path).map(|mode| ("file_mode", mode)));
    facts.extend(disk::free(path).map(|bytes| ("free_bytes", bytes.to_string())));
    let bytes = |text: &str| Bytes::from(text.as_bytes());
    let facts = facts.iter();
    facts
        .map(|(name, value)| (bytes(name), bytes(value)))
        .collect()
}

/// Returns the permissions of the file, in octal.
#[cfg(unix)]
fn mode(path: &Path) -> Option<String> {
    use std::os::unix::fs::PermissionsExt as _;
    let mode = std::fs::metadata(path).ok()?.permissions().mode();
    Some(format!("{:o}", mode & 0o7777))
}

#[cfg(not(unix))]
fn mode(_: &Path) -> Option<String> {
    None
}
