//! Writes PostgreSQL's statements for the schema of a URL.
//!
//! They qualify each table. Setting `search_path` would also affect the rest of a migration.

use tenure::DatabaseUrl;
use tenure::postgres::CREATE_TABLES;
use tenure_client::internal::search_path;

const TABLES: [&str; 4] = [
    "tenure_locks",
    "tenure_holders",
    "tenure_queue",
    "tenure_results",
];

/// Returns the name of the schema, if the URL names exactly one.
///
/// Among several, a later one may have the tables already. New tables in the first would hide them.
pub(super) fn only_schema(url: &DatabaseUrl) -> Option<String> {
    let path = search_path(url)?.trim();
    let name = match path.strip_circumfix('"', '"') {
        Some(quoted) if !quoted.replace("\"\"", "").contains('"') => quoted.replace("\"\"", "\""),
        None if !path.contains([',', '"']) => path.to_ascii_lowercase(),
        _ => return None,
    };
    (!name.is_empty() && name != "$user").then_some(name)
}

pub(super) fn create_tables(schema: Option<&str>) -> String {
    let mut sql = CREATE_TABLES.to_owned();
    let Some(schema) = schema else {
        return sql;
    };
    let identifier = quote(schema, '"');
    for table in TABLES {
        let regclass = format!("\"{}\".{table}", schema.replace('"', "\"\""));
        sql = sql.replace(&format!("'{table}'"), &quote(&regclass, '\''));
        sql = sql.replace(&format!(" {table} "), &format!(" {identifier}.{table} "));
    }
    sql
}

/// Returns the lines of a comment.
pub(super) fn grants(schema: Option<&str>) -> String {
    let mut tables = TABLES.map(String::from);
    let mut usage = String::new();
    if let Some(schema) = schema {
        let schema = quote(schema, '"');
        tables = TABLES.map(|table| format!("{schema}.{table}"));
        usage = format!("\n--   grant usage on schema {schema} to app;");
    }
    let tables = tables.join(", ");
    format!("grant select, insert, update, delete on {tables} to app;{usage}")
}

/// Quotes an identifier or a string. With Unicode escapes, it cannot end a `$$` block or a comment.
fn quote(text: &str, mark: char) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        if character.is_alphanumeric() || "_-.\"".contains(character) && character != mark {
            escaped.push(character);
        } else {
            escaped += &format!("\\+{:06X}", u32::from(character));
        }
    }
    let prefix = if escaped == text { "" } else { "U&" };
    format!("{prefix}{mark}{escaped}{mark}")
}
