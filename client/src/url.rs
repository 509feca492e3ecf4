//! The parser for the URLs of all stores. The error messages of this parser never contain a password.
//!
//! The functions of the parser return the error message as a `String`. [`Url::parse`] converts the message to an [`Error`].

pub(crate) mod query;

use std::fmt;
use std::path::PathBuf;

use tenure_core::connection::ConnectionConfig;

use crate::error::Error;
use crate::runtime::Endpoint;
use query::{FILE_URL_PARAMETERS, SERVER_PARAMETERS, TLS_PARAMETERS};
use query::{UrlQuery, decode, is_short_plain_word, parse_number};

const DATABASE_SCHEMES: [&str; 4] = ["postgres", "postgresql", "mysql", "mariadb"];
const DEFAULT_PORT: u16 = 6379;
const URL_SYNTAX_HINT: &str = "allowed are redis://[user[:password]@]host[:port][/database], the same with valkey://, with \
    rediss:// or valkeys:// for TLS, redis+unix://[user[:password]@]/path[?db=database], sqlite:PATH for a file, postgres://, mysql:// and mariadb:// for a database, and memory: for this process";

const FILE_URL_SYNTAX_HINT: &str =
    "allowed are sqlite:path, sqlite:/path and sqlite:///path, with parameters after a `?`";

/// The parts of a URL.
#[derive(Clone, Debug)]
pub(crate) struct Url<'a> {
    pub(crate) location: StoreLocation,
    /// The user, the password and the number of the database.
    pub(crate) connection_config: ConnectionConfig,
    /// Whether the scheme requires TLS.
    #[cfg_attr(not(feature = "tls"), expect(dead_code))]
    pub(crate) tls: bool,
    pub(crate) query: UrlQuery<'a>,
}

/// The place where the locks are stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StoreLocation {
    Memory,
    Server(Endpoint),
    File {
        path: PathBuf,
        /// The name of another lock library's table, if this client shares its locks with that library.
        table: Option<String>,
    },
    Database(DatabaseUrl),
}

/// The URL of a database, in the form that the database driver expects. `Display` and `Debug` omit the user, the password and the
/// parameters.
#[derive(Clone, PartialEq, Eq)]
pub struct DatabaseUrl {
    url: String,
    has_session_locks: bool,
}

impl DatabaseUrl {
    /// Returns the whole URL, which may contain a password.
    pub fn as_str(&self) -> &str {
        &self.url
    }

    /// Returns whether the URL contains `mode=session`. If so, the locks belong to a database session. If not, the locks are leases in a
    /// table.
    pub fn has_session_locks(&self) -> bool {
        self.has_session_locks
    }

    /// Returns the kind of database: `postgres` or `mysql`. MariaDB counts as `mysql`, because it uses the same protocol.
    pub fn kind(&self) -> &'static str {
        match self.url.starts_with("postgres") {
            true => "postgres",
            false => "mysql",
        }
    }
}

impl fmt::Display for DatabaseUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (scheme, rest) = self.url.split_once("://").unwrap_or_default();
        let address = rest.split('?').next().unwrap_or_default();
        let address = address.rsplit('@').next().unwrap_or_default();
        write!(f, "{scheme}://{address}")
    }
}

impl fmt::Debug for DatabaseUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl<'a> Url<'a> {
    pub(crate) fn parse(url: &'a str) -> Result<Url<'a>, Error> {
        let (scheme, rest) = url.split_once(':').unwrap_or_default();
        let scheme = scheme.to_ascii_lowercase();
        let is_database = DATABASE_SCHEMES.contains(&scheme.as_str()) && rest.starts_with("//");
        let file_url = |(path, query)| Url::new(StoreLocation::File { path, table: None }, query);
        let parsed = match url {
            "memory:" | "memory://" => Ok(Url::new(StoreLocation::Memory, UrlQuery::default())),
            _ if scheme == "sqlite" => parse_sqlite_url(rest).map(file_url),
            _ if is_database => parse_database_url(&scheme, rest),
            _ => Url::parse_redis_url(url),
        };
        parsed.map_err(Error::invalid_input)
    }

    /// Returns a URL without credentials and without TLS.
    fn new(location: StoreLocation, query: UrlQuery<'a>) -> Url<'a> {
        Url {
            location,
            connection_config: ConnectionConfig::default(),
            tls: false,
            query,
        }
    }

    fn parse_redis_url(url: &'a str) -> Result<Url<'a>, String> {
        let Some((scheme, rest)) = url.split_once("://") else {
            return Err(missing_scheme_error(url));
        };
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        if rest.contains('#') || query.contains('#') {
            return Err("the URL contains `#`; write `#` in a user or password as %23".into());
        }
        let (tls, is_unix_socket) = match scheme.to_ascii_lowercase().as_str() {
            "redis" | "valkey" => (false, false),
            "rediss" | "valkeys" => (true, false),
            "redis+unix" | "valkey+unix" => (false, true),
            _ => return Err(unknown_scheme_error(scheme)),
        };
        if tls && !cfg!(feature = "tls") {
            return Err(format!(
                "`{scheme}://` needs TLS, which is not compiled in; enable the feature `tls` of tenure, or of the crate for the \
                 runtime, such as tenure-tokio"
            ));
        }
        if query.contains('@') && !rest.contains('@') {
            return Err("the URL has a `?` before its `@`; write `?` in a user or password as %3F, and `@` in a parameter as %40".into());
        }
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        if !is_unix_socket && path.contains('@') {
            return Err("the URL has a `/` before its `@`; write `/` in a user or password as %2F, and `@` as %40".into());
        }
        let (mut connection_config, address) = parse_credentials(authority)?;
        let (endpoint, database_in_path) = match is_unix_socket {
            true => (parse_unix_endpoint(address, path)?, None),
            false => (parse_tcp_endpoint(address)?, path.get(1..)),
        };
        let database_in_path = database_in_path.filter(|path| !path.is_empty());
        let database_in_path = database_in_path.map(parse_database_number).transpose()?;
        // Parse the query only after the host has been validated. In `redis://:abc?def@host`, the text after the `?` is part of the
        // password, so an error about the query could reveal it.
        let query = UrlQuery::parse(query, &[SERVER_PARAMETERS, TLS_PARAMETERS])?;
        let is_set = |name| query.get(name).is_some();
        if !tls && TLS_PARAMETERS.split(", ").any(is_set) {
            return Err(
                "ca, cert, key and server_name need TLS; write rediss:// or valkeys://".into(),
            );
        }
        let database_in_query = query.get("db").map(parse_database_number).transpose()?;
        let database = database_in_path.or(database_in_query);
        if database_in_query.is_some() && database_in_query != database {
            return Err("the URL names two databases, one in the path and another in `db`; remove one of them".into());
        }
        connection_config.database = database.unwrap_or(0);
        Ok(Url {
            location: StoreLocation::Server(endpoint),
            connection_config,
            tls,
            query,
        })
    }
}

/// Parses the part of a `sqlite:` URL after the scheme: the path of the file, and the parameters.
fn parse_sqlite_url(rest: &str) -> Result<(PathBuf, UrlQuery<'_>), String> {
    let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
    if rest.contains('#') {
        return Err("the URL contains `#`; write `#` in a path as %23".into());
    }
    let path = match path.strip_prefix("//") {
        Some(local) if local.starts_with('/') => local,
        Some(_) => {
            return Err(format!(
                "the URL of a file has no host; write sqlite:path, or three slashes before an absolute path; {FILE_URL_SYNTAX_HINT}"
            ));
        }
        None => path,
    };
    let path = decode(path, "path")?;
    if path.is_empty() || path.ends_with('/') {
        return Err(format!("the URL names no file; {FILE_URL_SYNTAX_HINT}"));
    }
    if path == "~" || path.starts_with("~/") {
        return Err("`~` is not expanded here; write the path of the home directory".into());
    }
    if path.starts_with(':') {
        return Err("other processes cannot see an SQLite database in memory; for locks within this process, use `memory:`".into());
    }
    Ok((path.into(), UrlQuery::parse(query, &[FILE_URL_PARAMETERS])?))
}

/// Separates the parameters for Tenure from the parameters for the database driver. `rest` is the part of the URL after `scheme:`.
fn parse_database_url<'a>(scheme: &str, rest: &'a str) -> Result<Url<'a>, String> {
    let (address, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (query, driver_parameters) = UrlQuery::parse_for_database(query)?;
    if driver_parameters.contains('@') {
        // In `postgres://user:abc?def@host`, the user probably meant the `?` as part of the password. Refuse such a URL, because error
        // messages would otherwise show `user:abc` as the address.
        return Err("the URL has an `@` after a `?`; write %3F for a `?` in the password, and %40 for an `@` in a parameter".into());
    }
    let url = match driver_parameters.is_empty() {
        true => format!("{scheme}:{address}"),
        false => format!("{scheme}:{address}?{driver_parameters}"),
    };
    let has_session_locks = match query.get("mode") {
        None | Some("lease") => false,
        Some("session") => true,
        Some(_) => {
            return Err("the `mode` of the URL is not known; use mode=lease (the default) for leases in a table, or mode=session for \
                 the locks of a database session".into());
        }
    };
    let url = DatabaseUrl {
        url,
        has_session_locks,
    };
    Ok(Url::new(StoreLocation::Database(url), query))
}

fn unknown_scheme_error(scheme: &str) -> String {
    let is_plain = |b: u8| b.is_ascii_alphanumeric() || b"+-.".contains(&b);
    match scheme.len() <= 32 && scheme.bytes().all(is_plain) {
        true => format!("the scheme `{scheme}` is not known; {URL_SYNTAX_HINT}"),
        // This text is not a scheme. Do not show it, because it could be a password.
        false => format!("the URL has no valid scheme; {URL_SYNTAX_HINT}"),
    }
}

/// Returns the error for a URL that has no `://` and does not start with `sqlite:`. The message quotes as little of the URL as possible,
/// because text that looks like `scheme:path` could be `user:password`.
fn missing_scheme_error(url: &str) -> String {
    let is_like_sqlite = |scheme: &str| {
        scheme.to_ascii_lowercase().starts_with("sql") && is_short_plain_word(scheme)
    };
    match url.split_once(':') {
        Some((scheme, _)) if is_like_sqlite(scheme) => unknown_scheme_error(scheme),
        None if looks_like_a_path(url) => {
            format!("the URL has no scheme; did you mean sqlite:{url}? {URL_SYNTAX_HINT}")
        }
        _ => format!("the URL has no scheme; {URL_SYNTAX_HINT}"),
    }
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

fn parse_unix_endpoint(host: &str, path: &str) -> Result<Endpoint, String> {
    if path.is_empty() {
        return Err(format!("the URL names no socket path; {URL_SYNTAX_HINT}"));
    }
    if !host.is_empty() {
        return Err(format!(
            "the URL of a Unix socket has no host; write three slashes before the path; {URL_SYNTAX_HINT}"
        ));
    }
    let path = decode(path, "path")?.into();
    Ok(Endpoint::Unix { path })
}

/// Parses `user:password@address`. Only the address is required.
fn parse_credentials(authority: &str) -> Result<(ConnectionConfig, &str), String> {
    // Split at the last `@`, because users often forget to escape an `@` in a password.
    let (login, address) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    if !user.is_empty() && password.is_empty() {
        return Err("the URL names a user without a password; write user:password@, or :password@ for the default user".into());
    }
    let decode_part = |text: &str, what| (!text.is_empty()).then(|| decode(text, what)).transpose();
    let connection_config = ConnectionConfig {
        user: decode_part(user, "user")?.map(Into::into),
        password: decode_part(password, "password")?.map(Into::into),
        ..ConnectionConfig::default()
    };
    Ok((connection_config, address))
}

fn parse_tcp_endpoint(address: &str) -> Result<Endpoint, String> {
    let (host, port) = match address.strip_prefix('[') {
        Some(rest) => rest
            .split_once(']')
            .ok_or("the URL has an IPv6 address without its closing bracket")?,
        None => address.split_at(address.find(':').unwrap_or(address.len())),
    };
    if port.matches(':').count() > 1 {
        return Err("an IPv6 address in a URL must be in brackets, such as [::1]".into());
    }
    let port = match port {
        "" | ":" => Some(DEFAULT_PORT),
        _ => port.strip_prefix(':').and_then(parse_number),
    };
    let Some(port @ 1..) = port else {
        return Err("the port of the URL must be from 1 to 65535".into());
    };
    if host.is_empty() {
        return Err(format!("the URL names no host; {URL_SYNTAX_HINT}"));
    }
    let host = decode(host, "host")?;
    Ok(Endpoint::Tcp { host, port })
}

fn parse_database_number(text: &str) -> Result<u32, &'static str> {
    let database = parse_number(text).filter(|database| *database <= 999_999_999);
    database.ok_or("the database of the URL must be a number from 0 to 999999999")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tcp(host: &str, port: u16) -> StoreLocation {
        let host = host.to_owned();
        StoreLocation::Server(Endpoint::Tcp { host, port })
    }

    #[test]
    fn every_form_of_redis_url_is_parsed() {
        let Url {
            location,
            connection_config,
            ..
        } = Url::parse("redis://localhost").unwrap();
        assert_eq!(location, tcp("localhost", 6379));
        assert_eq!(
            (
                connection_config.user,
                connection_config.password,
                connection_config.database
            ),
            (None, None, 0)
        );
        let url = "valkey://us%3Aer:p%40s%2Fs%25@[::1]:6380/12";
        let Url {
            location,
            connection_config,
            ..
        } = Url::parse(url).unwrap();
        assert_eq!(location, tcp("::1", 6380));
        assert_eq!(connection_config.user.as_deref(), Some("us:er"));
        assert_eq!(connection_config.password.as_deref(), Some("p@s/s%"));
        assert_eq!(connection_config.database, 12);
        let connection_config = Url::parse("REDIS://:secret@db:7000/")
            .unwrap()
            .connection_config;
        assert_eq!(
            (
                connection_config.user,
                connection_config.password.as_deref()
            ),
            (None, Some("secret"))
        );
        let url = "redis+unix://u:p@/run/a%20b.sock?db=3";
        let Url {
            location,
            connection_config,
            ..
        } = Url::parse(url).unwrap();
        let path = "/run/a b.sock".into();
        assert_eq!(location, StoreLocation::Server(Endpoint::Unix { path }));
        assert_eq!(
            (
                connection_config.user.as_deref(),
                connection_config.database
            ),
            (Some("u"), 3)
        );
        for url in [
            "redis://h?db=4",
            "redis://h/4?db=4",
            "valkey+unix:///s?db=4",
        ] {
            assert_eq!(Url::parse(url).unwrap().connection_config.database, 4);
        }
    }

    #[test]
    fn sqlite_and_memory_urls_have_their_own_schemes() {
        let parse = |url| Url::parse(url).map(|url| url.location);
        let (path, table) = ("/var/lib/locks.db".into(), None);
        let file = StoreLocation::File { path, table };
        assert_eq!(parse("SQLite:/var/lib/locks.db").unwrap(), file);
        assert_eq!(parse("memory:").unwrap(), StoreLocation::Memory);
        for url in ["sqlit", "", "sqlites:x", "memory:x", "äääääää"] {
            assert!(parse(url).is_err(), "{url}");
        }
    }

    #[test]
    fn database_url_is_passed_to_its_driver_and_shown_without_secrets() {
        let url = "Postgres://me:s3cret@db:5433/app?prefix=a&sslmode=require&password=s3cret&reply_timeout=1s";
        let Url {
            location, query, ..
        } = Url::parse(url).unwrap();
        let StoreLocation::Database(url) = location else {
            panic!("not a database URL")
        };
        assert_eq!(
            url.as_str(),
            "postgres://me:s3cret@db:5433/app?sslmode=require&password=s3cret"
        );
        assert_eq!(
            format!("{url} {url:?}"),
            "postgres://db:5433/app postgres://db:5433/app"
        );
        assert_eq!((url.kind(), query.get("prefix")), ("postgres", Some("a")));
        let StoreLocation::Database(url) = Url::parse("mariadb://h/").unwrap().location else {
            panic!("not a database URL")
        };
        assert_eq!((url.as_str(), url.kind()), ("mariadb://h/", "mysql"));
    }

    #[test]
    fn rule_s10_database_password_with_a_question_mark_is_not_shown() {
        let error = Url::parse("postgres://me:s3cret?s3cret@db/app")
            .err()
            .unwrap()
            .to_string();
        assert!(
            error.contains("%3F") && !error.contains("s3cret"),
            "{error}"
        );
        assert!(Url::parse("postgres://me:s3cret@db/app?label=me@web-1").is_ok());
    }

    #[test]
    fn database_mode_is_either_lease_or_session() {
        let has_session_locks = |mode: &str| {
            let url = format!("postgres://h/db?mode={mode}");
            match Url::parse(&url).map(|url| url.location) {
                Ok(StoreLocation::Database(url)) => Ok(url.has_session_locks()),
                result => Err(format!("{result:?}")),
            }
        };
        assert_eq!(has_session_locks("session"), Ok(true));
        assert_eq!(has_session_locks("lease"), Ok(false));
        let error = has_session_locks("sesion").unwrap_err();
        assert!(error.contains("mode=lease") && error.contains("mode=session"));
    }

    #[cfg(feature = "tls")]
    #[test]
    fn url_schemes_rediss_and_valkeys_use_tls() {
        for (url, tls) in [
            ("redis://h", false),
            ("valkey://h", false),
            ("RedisS://h?ca=x", true),
            ("valkeys://u:p@h:1/2?server_name=x", true),
        ] {
            assert_eq!(Url::parse(url).unwrap().tls, tls);
        }
    }

    #[cfg(not(feature = "tls"))]
    #[test]
    fn error_for_a_tls_url_mentions_the_missing_feature() {
        for url in ["rediss://u:hunter2@h", "valkeys://u:hunter2@h?ca=x"] {
            let shown = Url::parse(url).unwrap_err().to_string();
            assert!(shown.contains("feature `tls`") && !shown.contains("hunter2"));
        }
    }

    #[test]
    fn url_errors_explain_the_problem_without_showing_the_password() {
        for (url, expected_text) in [
            ("hunter2", "has no scheme"),
            ("http://hunter2@h", "`http` is not known"),
            ("hunter2@h:1://x", "no valid scheme"),
            ("sqllite://x", "`sqllite` is not known; allowed are"),
            ("sqllite:hunter2", "`sqllite` is not known; allowed are"),
            ("http://h", "sqlite:PATH"),
            ("/tmp/x.db", "did you mean sqlite:/tmp/x.db?"),
            ("x.db", "did you mean sqlite:x.db?"),
            ("hunter2:x", "has no scheme"),
            ("user:hunter2/x.db", "has no scheme"),
            ("/hunter2@h/x.db", "has no scheme"),
            ("sqlhunter2:x", "has no scheme"),
            ("redis://", "names no host"),
            ("redis://u:hunter2@", "names no host"),
            ("redis://hunter2@h", "without a password"),
            ("redis://u:hunter2%2@h", "%25"),
            ("redis://u:hunter2@h:0", "from 1 to 65535"),
            ("redis://u:hunter2@h:65536", "from 1 to 65535"),
            ("redis://u:hunter2@h:+1", "from 1 to 65535"),
            ("redis://u:hunter2@::1", "in brackets"),
            ("redis://u:hunter2@[::1", "closing bracket"),
            ("redis://u:hunter2@h/x", "must be a number"),
            ("redis://u:hun/hunter2@h", "%2F"),
            ("redis://u:hunter2@h/1?db=2", "two databases"),
            ("redis://u:hunter2@h/1?hunter2=2", "query parameter 1 of"),
            ("redis://u:p@?hunter=2@h", "names no host"),
            ("redis://u:hunt?hunter=2", "from 1 to 65535"),
            ("redis://u:p@h?hunter=2@h", "query parameter 1 of"),
            ("redis://h?tabel=2", "query parameter `tabel` of"),
            ("redis://u:hunt?er2hunter2@h", "%3F"),
            ("redis://u:hunter2@h?ca=/x", "write rediss://"),
            ("redis+unix://u:hunter2@/x?server_name=x", "write rediss://"),
            ("redis://u:hunter2#@h", "%23"),
            ("redis+unix://u:hunter2@run/x", "no host"),
            ("redis+unix://u:hunter2@", "no socket path"),
        ] {
            let error = Url::parse(url).unwrap_err();
            let (shown, debug) = (error.to_string(), format!("{error:?}"));
            assert!(shown.contains(expected_text), "{url}: {shown}");
            assert!(
                !shown.contains("hunter") && !debug.contains("hunter"),
                "{url}: {shown}"
            );
            assert!(!error.is_retryable());
        }
    }

    #[test]
    fn debug_hides_the_password() {
        let url = Url::parse("redis://u:hunter2@h").unwrap();
        assert!(!format!("{url:?}").contains("hunter2"));
    }

    #[test]
    fn every_form_of_file_url_is_parsed() {
        for (rest, path) in [
            ("locks.db", "locks.db"),
            ("a/b%20c.db?prefix=x", "a/b c.db"),
            ("/var/lib/locks.db", "/var/lib/locks.db"),
            ("///var/lib/locks.db?table=t", "/var/lib/locks.db"),
            ("50%25%3F.db", "50%?.db"),
        ] {
            let (file, _) = parse_sqlite_url(rest).unwrap();
            assert_eq!(file, PathBuf::from(path), "{rest}");
        }
        let (file, query) = parse_sqlite_url("a?table=t&label=me").unwrap();
        assert_eq!(file, PathBuf::from("a"));
        assert_eq!(
            (query.get("table"), query.get("label")),
            (Some("t"), Some("me"))
        );
    }

    #[test]
    fn file_url_errors_explain_the_problem() {
        for (rest, expected_text) in [
            ("", "names no file"),
            ("a/", "names no file"),
            ("//host/a", "three slashes"),
            ("//a.db", "three slashes"),
            (":memory:", "`memory:`"),
            ("~/x", "write the path of the home directory"),
            ("a#b", "%23"),
            ("%zz", "%25"),
            ("a?db=1", "allowed are prefix, label, reply_timeout, table"),
        ] {
            let error = parse_sqlite_url(rest).unwrap_err();
            assert!(error.to_string().contains(expected_text), "{rest}: {error}");
        }
    }
}
