//! [`DatabaseUrl`], and what the URLs of all databases have in common.

use std::fmt;

use super::pairs::{self, Pair};
use super::parameters::{self, Meaning, Table};
use super::settings::{Settings, Strictness, meaning_of};
use super::text::{decode_leniently, encode, parse_port, refuse_invisible, split_port};
use super::{StoreLocation, Url, kinds};

/// The URL of a database. `Display` and `Debug` omit the user, the password and the parameters.
#[derive(Clone, PartialEq, Eq)]
pub struct DatabaseUrl {
    kind: &'static str,
    url: String,
    /// The scheme, the hosts and the database.
    shown: String,
    pub(crate) settings: Settings,
}

impl DatabaseUrl {
    /// Returns the whole URL without Tenure's own parameters. It may contain a password.
    pub fn as_str(&self) -> &str {
        &self.url
    }

    /// Returns whether the URL contains `mode=session`. If so, the locks belong to a database
    /// session. If not, the locks are leases in a table.
    pub fn has_session_locks(&self) -> bool {
        self.settings.get("mode") == Some("session")
    }

    /// Returns the kind of database: `postgres`, `mysql`, `sqlserver`, `oracle`, `etcd` or
    /// `kubernetes`, or the name that was given to [`Config::for_store`](crate::Config::for_store).
    /// MariaDB counts as `mysql`, because it uses the same protocol.
    pub fn kind(&self) -> &'static str {
        self.kind
    }

    /// Describes the server, the database and the schema.
    pub(crate) fn describe(&self) -> String {
        let mut text = self.shown.clone();
        if let Some(addresses) = self.setting("hostaddr") {
            text += &format!(" at {}", addresses.escape_debug());
        }
        let options = self
            .setting("options")
            .filter(|options| options.contains("search_path"));
        if self.kind == kinds::POSTGRES && self.setting("database").is_none() {
            text += ", the database with the name of the user";
        }
        if self.kind == kinds::SQLSERVER && self.setting("database").is_none() {
            text += ", the user's default database";
        }
        if self.kind == kinds::KUBERNETES && self.setting("namespace").is_none() {
            text += ", the namespace of the pod or of the context";
        }
        for name in ["kubeconfig", "context"] {
            text.extend(self.setting(name).map(|it| format!(", {name} {it:?}")));
        }
        match (self.setting("search_path"), options) {
            _ if self.setting("numeric_ids").is_some() => text + ", numeric ids",
            _ if self.kind != kinds::POSTGRES || self.has_session_locks() => text,
            (Some(path), _) => format!("{text}, schema {}", path.replace(char::is_control, "?")),
            (None, Some(options)) => format!("{text}, schema from {options:?}"),
            (None, None) => text + ", the user's default schema",
        }
    }

    /// Returns a setting, such as `host`, `user` or `database`, whatever the URL calls it.
    pub fn setting(&self, name: &str) -> Option<&str> {
        self.settings.get(name)
    }

    /// Returns the password.
    pub fn password(&self) -> Option<&[u8]> {
        self.settings.bytes("password")
    }

    /// Returns the parameters that only the driver reads, as the query of a URL.
    pub fn driver_parameters(&self) -> &str {
        self.settings.for_driver.trim_end_matches('&')
    }
}

impl fmt::Display for DatabaseUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.shown)
    }
}

impl fmt::Debug for DatabaseUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The parts of a connection string for a database.
pub(super) struct Parts<'a> {
    scheme: &'a str,
    /// The user, the password, the hosts and the database, as they follow the `//` of a URL. Empty
    /// for a list of pairs.
    pub(super) address: &'a str,
    pub(super) pairs: Vec<Pair>,
}

impl<'a> Parts<'a> {
    /// Splits what follows the scheme: the rest of a URL, or a list of pairs.
    pub(super) fn split(scheme: &'a str, rest: &'a str) -> Result<Parts<'a>, String> {
        let (address, pairs) = match rest.strip_prefix("//") {
            Some(rest) => {
                let (address, query) = rest.split_once('?').unwrap_or((rest, ""));
                (address, pairs::of_query(query)?)
            }
            None if pairs::is_libpq(rest) => ("", pairs::of_libpq(rest)?),
            None => ("", pairs::of_dotnet(rest)?),
        };
        Ok(Parts::new(scheme, address, pairs))
    }

    pub(super) fn new(scheme: &'a str, address: &'a str, pairs: Vec<Pair>) -> Parts<'a> {
        Parts {
            scheme,
            address,
            pairs,
        }
    }

    /// Reads the parameters.
    pub(super) fn settings(&self, tables: &[Table]) -> Result<Settings, String> {
        let settings = Settings::read(&self.pairs, tables, Strictness::Lenient).map_err(|error| {
            // In `postgres://user:abc?def@host`, the `?` is probably a part of the password.
            if !self.address.contains('@') && self.pairs.iter().any(Pair::has_at_sign) {
                "the URL has an `@` after a `?`; write %3F for a `?` in the password, and %40 for \
                 an `@` in a parameter".into()
            } else {
                error
            }
        })?;
        match settings.get("mode") {
            None | Some("lease" | "session") => Ok(settings),
            Some(_) => Err(
                "the `mode` of the URL is not known; use mode=lease (the default) for leases in a \
                 table, or mode=session for the locks of a database session"
                    .into(),
            ),
        }
    }

    /// Returns the result. `place` has the hosts and the database, for display.
    pub(super) fn finish(
        &self,
        kind: &'static str,
        tables: &[Table],
        settings: Settings,
        place: &str,
    ) -> Result<Url, String> {
        settings.check_text()?;
        let is_own = |pair: &&Pair| matches!(meaning_of(pair, tables), Some((_, Meaning::Own)));
        let write = |pair: &Pair| match &pair.value {
            Some(value) => format!("{}={value}", encode(pair.name.as_bytes())),
            None => encode(pair.name.as_bytes()),
        };
        let others: Vec<String> = self
            .pairs
            .iter()
            .filter(|pair| !is_own(pair))
            .map(write)
            .collect();
        let scheme = self.scheme;
        let address = self.address;
        let url = DatabaseUrl {
            kind,
            url: if others.is_empty() {
                format!("{scheme}://{address}")
            } else {
                format!("{scheme}://{address}?{}", others.join("&"))
            },
            shown: format!("{scheme}://{}", place.replace(char::is_control, "?")),
            settings: settings.clone(),
        };
        let location = StoreLocation::Database(url);
        Ok(Url { location, settings })
    }
}

/// Parses the URL of a store that another crate provides. Only Tenure's own parameters are read.
pub(super) fn parse_other(kind: &'static str, text: &str) -> Result<Url, String> {
    let (scheme, rest) = text.split_once("://").unwrap_or((kind, text));
    let rest = format!("//{rest}");
    let parts = Parts::split(scheme, &rest)?;
    let tables = parameters::OTHER_STORES;
    let own = parts
        .pairs
        .iter()
        .filter(|pair| meaning_of(pair, tables).is_some());
    let settings = Settings::read(
        &own.cloned().collect::<Vec<_>>(),
        tables,
        Strictness::Strict,
    )?;
    // Only the address of a URL is safe to show. With an `@` after the `?`, even that may be the
    // start of a password.
    let place = parts.address.rsplit('@').next().unwrap_or_default();
    let is_ambiguous = !text.contains("://")
        || place.contains('=')
        || !parts.address.contains('@') && rest.contains('@');
    parts.finish(
        kind,
        tables,
        settings,
        if is_ambiguous { "" } else { place },
    )
}

/// Splits `login@hosts/database`, in which a password must not contain `/` or `#`.
pub(super) fn split_address(address: &str) -> Result<(&str, &str, &str), String> {
    let (authority, path) = address.split_once('/').unwrap_or((address, ""));
    let (login, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
    let database = path.trim_end_matches('/');
    if address.contains('#') {
        return Err(
            "the URL contains `#`; remove a comment, or write `#` in a user or password as %23"
                .into(),
        );
    }
    if path.contains('@') {
        return Err(
            "the URL has a `/` before its `@`; write `/` in a user or password as %2F, and `@` as \
             %40"
            .into(),
        );
    }
    if database.contains('/') {
        return Err(
            "the URL has text after its database; write a `?` before the parameters".into(),
        );
    }
    Ok((login, hosts, database))
}

/// Takes the user, the password and the database from the address of a URL, unless parameters have
/// set them.
pub(super) fn fill_login_and_database(
    settings: &mut Settings,
    login: &str,
    database: &str,
) -> Result<(), String> {
    refuse_invisible(database)?;
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    for (name, value) in [
        ("user", user),
        ("password", password),
        ("database", database),
    ] {
        if !value.is_empty() {
            settings.fill(name, decode_leniently(value));
        }
    }
    Ok(())
}

/// A host name, an address or the path of a socket, and a port.
pub(super) type Host = (String, Option<u16>);

/// Returns the hosts. As in libpq, the parameters `host` and `port` replace those in the address of
/// the URL.
pub(super) fn hosts(in_address: &str, settings: &Settings) -> Result<Vec<Host>, String> {
    refuse_invisible(in_address)?;
    let mut hosts = Vec::new();
    for host in in_address.split(',') {
        let (name, port) = split_port(host)?;
        let name = String::from_utf8(decode_leniently(name))
            .map_err(|_| "the host of the URL is not UTF-8")?;
        hosts.push((name, port));
    }

    let ports: Vec<Option<u16>> = match settings.get("port") {
        Some(ports) => {
            let port = |text: &str| (!text.is_empty()).then(|| parse_port(text)).transpose();
            ports.split(',').map(port).collect::<Result<_, _>>()?
        }
        None => hosts.iter().map(|(_, port)| *port).collect(),
    };
    let names = match settings.get("host") {
        Some(names) => names
            .split(',')
            .map(str::trim)
            .map(host_of_parameter)
            .collect::<Result<_, _>>()?,
        None => Vec::from_iter(hosts.into_iter().map(|(name, _)| (name, None))),
    };

    // Without names, `hostaddr` says how many hosts there are.
    let count = settings
        .get("hostaddr")
        .map_or(0, |list| list.split(',').count());
    let names = match &names[..] {
        [(name, _)] if name.is_empty() && count > 1 => vec![(String::new(), None); count],
        _ => names,
    };

    if names.iter().any(|(name, _)| name.contains(['=', ';'])) {
        return Err(
            "the host contains other settings; a URL separates them with `?` and `&`. A string of \
             .NET separates them with `;`, and has no `//` after the scheme"
                .into(),
        );
    }
    if ports.len() != names.len() && ports.iter().any(|port| *port != ports[0]) {
        return Err(
            "the URL has different numbers of hosts and ports; write one port for all hosts, or \
             one for each"
                .into(),
        );
    }

    // A single port applies to all hosts. A port in the parameter `host` wins over it.
    let with_port = |((name, own_port), port): (Host, &Option<u16>)| (name, own_port.or(*port));
    Ok(names
        .into_iter()
        .zip(ports.iter().cycle())
        .map(with_port)
        .collect())
}

/// Parses a host in a parameter. A path and an IPv6 address can contain colons.
fn host_of_parameter(host: &str) -> Result<Host, String> {
    let has_port =
        host.starts_with('[') || host.matches(':').count() == 1 && !host.starts_with('/');
    let (name, port) = if has_port {
        split_port(host)?
    } else {
        (host, None)
    };
    Ok((name.to_owned(), port))
}

/// Stores the hosts and their ports as two lists of the same length. Returns the hosts and the
/// database, for display.
pub(super) fn store_hosts(settings: &mut Settings, hosts: &[Host], default_port: u16) -> String {
    let list =
        |item: &dyn Fn(&Host) -> String| hosts.iter().map(item).collect::<Vec<_>>().join(",");
    settings.set("host", list(&|(name, _)| name.clone()));
    settings.set(
        "port",
        list(&|(_, port)| port.unwrap_or(default_port).to_string()),
    );
    let shown = list(&|(name, port)| {
        let port = port.map_or_default(|port| format!(":{port}"));
        if name.contains([':', '/']) {
            format!("[{name}]{port}")
        } else {
            format!("{name}{port}")
        }
    });
    let database = settings.get("database").map(|name| format!("/{name}"));
    shown + &database.unwrap_or_default()
}
