//! Explains a text that has no known scheme. The messages quote as little as possible, because `scheme:path` could be `user:password`.

use super::text::{is_short_plain_word, refuse_invisible};
use super::{pairs, schemes};

/// Returns the error message for a text without a known scheme.
pub(super) fn explain(text: &str) -> String {
    let allowed = schemes::allowed();
    if let Some(hint) = missing_scheme(text) {
        return format!("this connection string has no scheme; write {hint} in front of it");
    }
    let Some((before, _)) = text.split_once("://") else {
        return match text.split_once(':') {
            Some((scheme, _)) if is_like_sqlite(scheme) => {
                format!("the scheme `{scheme}` is not known; {allowed}")
            }
            None if looks_like_a_path(text) => {
                format!("the URL has no scheme; did you mean sqlite:{text}? {allowed}")
            }
            _ => format!("the URL has no scheme; {allowed}"),
        };
    };
    let is_in_scheme = |c: char| c.is_ascii_alphanumeric() || "+-.".contains(c);
    let last_word = before
        .rsplit(|c| !is_in_scheme(c))
        .next()
        .unwrap_or_default();
    let advice = match &*last_word.to_ascii_lowercase() {
        _ if last_word.len() < before.len() => {
            return match schemes::find(&last_word.to_ascii_lowercase()) {
                Some(_) => refuse_invisible(before).err().unwrap_or_else(|| {
                    format!("there is text before `{last_word}://`, such as a quote, a command or the name of a variable; keep only the URL")
                }),
                None => format!("the URL has no valid scheme; {allowed}"),
            };
        }
        "ecto" => "write postgres:// or mysql:// instead",
        "tls" => "for Redis over TLS, write rediss:// instead",
        "unix" => "for the socket of a Redis server, write redis+unix:///PATH instead",
        scheme if scheme.contains("sentinel") || scheme.contains("cluster") => {
            "Redis Sentinel and Redis Cluster are not supported, so name one server with redis://"
        }
        scheme if scheme.len() > 32 => return format!("the URL has no valid scheme; {allowed}"),
        _ => &allowed,
    };
    format!("the scheme `{last_word}` is not known; {advice}")
}

/// Recognizes the strings of .NET and Go, and returns the scheme that they need.
fn missing_scheme(text: &str) -> Option<&'static str> {
    if text.contains("://") {
        return None;
    }
    if text.contains("@tcp(") {
        return Some("`mysql://`");
    }
    let has_key = |pairs: &[pairs::Pair], keys: &[&str]| {
        let is_key = |name: &str| keys.iter().any(|key| key.eq_ignore_ascii_case(name));
        pairs.iter().any(|pair| is_key(&pair.name))
    };
    let pairs = pairs::of_dotnet(text).unwrap_or_default();
    if has_key(&pairs, &["host"]) && !has_key(&pairs, &["user id", "uid"])
        || has_key(&pairs, &["username"])
    {
        return Some("`postgres:` (or `mysql:` for MySQL)");
    }
    if has_key(&pairs, &["host", "server", "data source"]) {
        return Some("`mysql:` (or `postgres:` for PostgreSQL)");
    }
    let (address, options) = text.split_once(',')?;
    (!address.contains('=') && options.contains('=')).then_some("`redis:`")
}

fn is_like_sqlite(scheme: &str) -> bool {
    scheme.to_ascii_lowercase().starts_with("sql") && is_short_plain_word(scheme)
}

/// Returns whether the text is probably a path and not a password. The text must be short and contain only letters, digits and `/._-`. It
/// must also start like a path (such as `./`) or have a database extension (such as `.db`).
fn looks_like_a_path(text: &str) -> bool {
    let is_plain = |b: u8| b.is_ascii_alphanumeric() || b"/._-".contains(&b);
    let lower = text.to_ascii_lowercase();
    let has_path_start = ["/", "./", "../"].map(|start| text.starts_with(start));
    let has_database_suffix = [".db", ".sqlite", ".sqlite3"].map(|end| lower.ends_with(end));
    let is_path = has_path_start.contains(&true) || has_database_suffix.contains(&true);
    is_path && text.len() <= 256 && text.bytes().all(is_plain)
}
