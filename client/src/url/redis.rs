//! The URLs of Redis and Valkey, and the strings of StackExchange.Redis.

use tenure_core::redis::NodeAddress;

use super::settings::{Settings, Strictness};
use super::text::{decode, parse_number, refuse_invisible, split_port};
use super::tls_mode::{self, TlsMode};
use super::topology::{self, SENTINEL_SYNTAX, Topology};
use super::{Input, StoreLocation, Url, pairs, parameters};
use crate::os::runtime::Endpoint;

const DEFAULT_PORT: u16 = 6379;
/// The default of StackExchange.Redis with TLS.
const DOTNET_TLS_PORT: u16 = 6380;
const SENTINEL_PORT: u16 = 26379;
const SYNTAX: &str = "write redis://[[user]:password@]host[:port][/database]";

/// A host, and its port if the URL has one.
type Host = (String, Option<u16>);

/// Where a connection string points, apart from its parameters.
enum Address {
    Socket(Endpoint),
    Hosts { hosts: Vec<Host>, default_port: u16 },
}

pub(super) fn parse(input: &Input<'_>) -> Result<Url, String> {
    let (address, mut settings) = match input.rest.strip_prefix("//") {
        Some(rest) => parse_url(input.scheme, rest)?,
        None => parse_options(input.scheme, input.rest)?,
    };
    database(settings.get("db"))?;
    for name in ["database", "dbindex", "virtual_host"] {
        let number = database(settings.get(name))?;
        select_database(&mut settings, number)?;
    }
    settings.check_text()?;
    // The server takes any password from a user who needs none.
    for (user, password) in [
        ("user", "password"),
        ("sentinel_username", "sentinel_password"),
    ] {
        if settings.get(user).is_some() {
            settings.fill(password, "");
        }
    }
    let location = location(input.scheme, address, &settings)?;
    Ok(Url { location, settings })
}

/// Combines the address with the hosts in the parameters.
fn location(scheme: &str, address: Address, settings: &Settings) -> Result<StoreLocation, String> {
    let (socket, mut all, default_port) = match address {
        Address::Socket(socket) => (Some(socket), Vec::new(), DEFAULT_PORT),
        Address::Hosts {
            hosts,
            default_port,
        } => (None, hosts, default_port),
    };
    if let Some(further) = settings.get("hosts") {
        all.extend(hosts(further)?);
    }
    let default_port = settings
        .get("primary")
        .map_or(default_port, |_| SENTINEL_PORT);
    let mut addresses = Vec::new();
    for (host, port) in all {
        let address = NodeAddress::new(&host, port.unwrap_or(default_port));
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    let endpoint = socket.unwrap_or_else(|| Endpoint::Tcp {
        host: addresses[0].host.to_string(),
        port: addresses[0].port,
    });
    Ok(StoreLocation::Server(
        endpoint,
        Topology::of(scheme, addresses, settings)?,
    ))
}

pub(super) fn is_tls_scheme(scheme: &str) -> bool {
    scheme.starts_with("rediss") || scheme.starts_with("valkeys")
}

/// Parses the number of a database.
fn database(text: Option<&str>) -> Result<Option<u32>, &'static str> {
    let number = |text| parse_number(text).filter(|database| *database <= 999_999_999);
    let database = text.map(|text| {
        number(text).ok_or("the database of the URL must be a number from 0 to 999999999")
    });
    database.transpose()
}

/// Stores the number of the database, unless the URL has named another one.
fn select_database(settings: &mut Settings, number: Option<u32>) -> Result<(), String> {
    if let Some(number) = number {
        if database(settings.get("db"))?.is_some_and(|other| other != number) {
            return Err(
                "the URL names two databases; keep the one that the other clients use".into(),
            );
        }
        settings.set("db", number.to_string());
    }
    Ok(())
}

fn parse_url(scheme: &str, rest: &str) -> Result<(Address, Settings), String> {
    let is_socket = scheme.ends_with("+unix");
    let is_sentinel = scheme.ends_with("+sentinel");
    if rest.ends_with("#insecure") {
        return Err(
            "the URL ends with `#insecure`; to encrypt without checking the certificate, write the \
             parameter tls=encrypt-only"
                .into(),
        );
    }
    if is_sentinel && rest.contains(";sentinel://") {
        return Err(format!("this is a list of URLs; {SENTINEL_SYNTAX}"));
    }

    // Split the URL. An unescaped `#`, `/` or `?` in a password would split it in the wrong place.
    let (rest, name_in_fragment) = if is_sentinel {
        topology::split_fragment(rest)
    } else {
        (rest, None)
    };
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    if rest.contains('#') {
        return Err(
            "the URL contains `#`; remove a comment, or write `#` in a user or password as %23"
                .into(),
        );
    }
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    if !is_socket && path.contains('@') {
        return Err(
            "the URL has a `/` before its `@`; write `/` in a user or password as %2F, and `@` as \
             %40"
            .into(),
        );
    }
    if query.contains('@') && !rest.contains('@') {
        return Err(
            "the URL has a `?` before its `@`; write `?` in a user or password as %3F, and `@` in \
             a parameter as %40"
                .into(),
        );
    }

    // Split at the last `@`, because users often forget to escape an `@` in a password.
    let (login, address) = authority.rsplit_once('@').unwrap_or(("", authority));
    let Some((user, password)) = login
        .split_once(':')
        .or(login.is_empty().then_some(("", "")))
    else {
        return Err(
            "the URL names a user without a password; write user:password@, :password@ for the \
             default user, or user:@ with a password from elsewhere"
                .into(),
        );
    };

    // The path is that of a socket, or it names the database. With sentinels, it can also name
    // the primary.
    refuse_invisible(&[address, path].concat())?;
    let (address, path) = if is_socket {
        (Address::Socket(socket(address, path)?), "")
    } else {
        let address = Address::Hosts {
            hosts: hosts(address)?,
            default_port: DEFAULT_PORT,
        };
        (address, path.get(1..).unwrap_or_default())
    };
    let (name_in_path, path) = if is_sentinel {
        topology::split_path(path)?
    } else {
        (None, path)
    };
    let database_in_path = database(Some(path).filter(|path| !path.is_empty()))?;

    // Parse the query only after the host has been validated. In `redis://:abc?def@host`, the text
    // after the `?` is part of the password, so an error about the query could reveal it.
    let mut settings = read(scheme, &pairs::of_query(query)?)?;
    topology::store_name(&mut settings, [name_in_path, name_in_fragment])?;
    // go-redis gives this login to the sentinels, and other clients give it to the servers.
    if !is_sentinel && !login.is_empty() && settings.get("master_name").is_some() {
        return Err(format!(
            "with `master_name`, the password before the `@` could be that of the sentinels or of \
             the servers; {SENTINEL_SYNTAX}"
        ));
    }

    select_database(&mut settings, database_in_path)?;
    if !user.is_empty() {
        settings.fill("user", decode(user, "user")?);
    }
    if !password.is_empty() {
        settings.fill("password", decode(password, "password")?);
    }
    Ok((address, settings))
}

/// Parses a string of StackExchange.Redis.
fn parse_options(scheme: &str, rest: &str) -> Result<(Address, Settings), String> {
    let (addresses, pairs) = pairs::of_stack_exchange(rest)?;
    let mut settings = read(scheme, &pairs)?;
    topology::store_name(&mut settings, [None, None])?;
    let default_port = match TlsMode::of(&settings) {
        TlsMode::Off => DEFAULT_PORT,
        _ => DOTNET_TLS_PORT,
    };
    let has = |name| settings.get(name).is_some();
    let list = addresses.join(",");
    Err(match addresses[..] {
        [port, ..] if parse_number::<u64>(port).is_some() => format!(
            "the URL names no host; for a host with the name {scheme}, write \
             {scheme}://{scheme}:PORT or {scheme}:{scheme}:PORT"
        ),
        _ if list.is_empty()
            || list.contains(['/', '@', '?', '#', ' '])
            || scheme.ends_with("+unix") =>
        {
            format!("the URL has no `//` after its scheme; {SYNTAX}")
        }
        // StackExchange.Redis sends this password to both.
        _ if has("primary") && has("password") && !has("sentinel_password") => format!(
            "the password could be that of the servers alone, or of the sentinels too; add \
             sentinelPassword=, which may be empty, or {SENTINEL_SYNTAX}"
        ),
        _ => {
            let hosts = hosts(&list)?;
            return Ok((
                Address::Hosts {
                    hosts,
                    default_port,
                },
                settings,
            ));
        }
    })
}

/// Reads the parameters, and decides about TLS.
fn read(scheme: &str, pairs: &[pairs::Pair]) -> Result<Settings, String> {
    let mut settings = Settings::read(pairs, parameters::REDIS, Strictness::Strict)?;
    let is_tls_scheme = is_tls_scheme(scheme);
    let default = if is_tls_scheme {
        TlsMode::VerifyFull
    } else {
        TlsMode::Off
    };
    Err(match tls_mode::resolve(&mut settings, default)? {
        TlsMode::Off if is_tls_scheme => {
            format!("`{scheme}://` means TLS, but a parameter turns it off; remove one of them")
        }
        TlsMode::Off if tls_mode::has_details(&settings) => {
            "ca, cert, key, server_name and checks of the certificate need TLS; write rediss:// or \
             valkeys://"
                .into()
        }
        TlsMode::Off => return Ok(settings),
        TlsMode::Prefer => "a port of Redis has TLS or not, so TLS cannot be preferred; write \
            rediss:// or redis://"
            .into(),
        _ if cfg!(feature = "_tls") => return Ok(settings),
        _ => "this URL needs TLS, which is not compiled in; enable the feature `tls-aws-lc` or \
            `tls` of tenure or tenure-client"
            .into(),
    })
}

fn socket(host: &str, path: &str) -> Result<Endpoint, String> {
    const SYNTAX: &str = "write redis+unix://[[user]:password@]/path[?db=database]";
    if path.is_empty() {
        return Err(format!("the URL names no socket path; {SYNTAX}"));
    }
    if !host.is_empty() {
        return Err(format!(
            "the URL of a Unix socket has no host, so it needs three slashes; {SYNTAX}"
        ));
    }
    let path = decode(path, "path")?.into();
    Ok(Endpoint::Unix { path })
}

/// Parses a comma-separated list of hosts.
fn hosts(list: &str) -> Result<Vec<Host>, String> {
    refuse_invisible(list)?;
    if list.contains(',') && list.contains('=') {
        return Err(
            "this is a string of StackExchange.Redis; write `redis:` in front of it, without `//`"
                .into(),
        );
    }
    let host = |address: &str| match split_port(address)? {
        ("", _) => Err(format!("the URL names no host; {SYNTAX}")),
        (host, _) if host.contains([' ', ';', '/', '@']) => Err(
            "a host of the URL contains a space, `;`, `/` or `@`; write hosts as a:6379,b:6379"
                .into(),
        ),
        (host, port) => Ok((decode(host, "host")?, port)),
    };
    list.split(',').map(host).collect()
}
