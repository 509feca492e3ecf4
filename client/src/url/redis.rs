//! The URLs of Redis and Valkey, and the strings of StackExchange.Redis.

use super::settings::Settings;
use super::text::{decode, parse_number, refuse_invisible, split_port};
use super::tls_mode::{self, TlsMode};
use super::{Input, StoreLocation, Url, pairs, parameters};
use crate::runtime::Endpoint;

const DEFAULT_PORT: u16 = 6379;
/// The default of StackExchange.Redis with TLS.
const DOTNET_TLS_PORT: u16 = 6380;
const SYNTAX: &str = "write redis://[[user]:password@]host[:port][/database]";
const ONE_HOST: &str =
    "only one host is allowed, because Redis Cluster and Redis Sentinel are not supported";

pub(super) fn parse(input: &Input<'_>) -> Result<Url, String> {
    let (endpoint, mut settings) = match input.rest.strip_prefix("//") {
        Some(rest) => parse_url(input.scheme, rest)?,
        None => parse_options(input.scheme, input.rest)?,
    };
    database(settings.get("db"))?;
    settings.check_text()?;
    // The server takes any password from a user who needs none.
    if settings.get("user").is_some() {
        settings.fill("password", "");
    }
    Ok(Url {
        location: StoreLocation::Server(endpoint),
        settings,
    })
}

/// Parses the number of a database.
fn database(text: Option<&str>) -> Result<Option<u32>, &'static str> {
    let number = |text| parse_number(text).filter(|database| *database <= 999_999_999);
    let database = text.map(|text| {
        number(text).ok_or("the database of the URL must be a number from 0 to 999999999")
    });
    database.transpose()
}

fn parse_url(scheme: &str, rest: &str) -> Result<(Endpoint, Settings), String> {
    let is_socket = scheme.ends_with("+unix");
    if rest.ends_with("#insecure") {
        return Err("the URL ends with `#insecure`; to encrypt without checking the certificate, write the parameter tls=encrypt-only".into());
    }
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    if rest.contains('#') {
        return Err(
            "the URL contains `#`; remove a comment, or write `#` in a user or password as %23"
                .into(),
        );
    }
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    if !is_socket && path.contains('@') {
        return Err("the URL has a `/` before its `@`; write `/` in a user or password as %2F, and `@` as %40".into());
    }
    if query.contains('@') && !rest.contains('@') {
        return Err("the URL has a `?` before its `@`; write `?` in a user or password as %3F, and `@` in a parameter as %40".into());
    }
    // Split at the last `@`, because users often forget to escape an `@` in a password.
    let (login, address) = authority.rsplit_once('@').unwrap_or(("", authority));
    let Some((user, password)) = login
        .split_once(':')
        .or(login.is_empty().then_some(("", "")))
    else {
        return Err("the URL names a user without a password; write user:password@, or :password@ for the default user".into());
    };
    refuse_invisible(&[address, path].concat())?;
    let (endpoint, database_in_path) = match is_socket {
        true => (socket(address, path)?, None),
        false => (
            host(address, DEFAULT_PORT)?,
            path.get(1..).filter(|path| !path.is_empty()),
        ),
    };
    let database_in_path = database(database_in_path)?;
    // Parse the query only after the host has been validated. In `redis://:abc?def@host`, the text after the `?` is part of the
    // password, so an error about the query could reveal it.
    let mut settings = read(scheme, &pairs::of_query(query)?)?;
    if let Some(in_path) = database_in_path {
        if database(settings.get("db"))?.is_some_and(|in_query| in_query != in_path) {
            return Err("the URL names two databases, one in the path and another in `db`; remove one of them".into());
        }
        settings.set("db", in_path.to_string());
    }
    if !user.is_empty() {
        settings.fill("user", decode(user, "user")?);
    }
    if !password.is_empty() {
        settings.fill("password", decode(password, "password")?);
    }
    Ok((endpoint, settings))
}

/// Parses a string of StackExchange.Redis.
fn parse_options(scheme: &str, rest: &str) -> Result<(Endpoint, Settings), String> {
    let (addresses, pairs) = pairs::of_stack_exchange(rest)?;
    let settings = read(scheme, &pairs)?;
    let port = match TlsMode::of(&settings) {
        TlsMode::Off => DEFAULT_PORT,
        _ => DOTNET_TLS_PORT,
    };
    match addresses[..] {
        [port] if parse_number::<u64>(port).is_some() => Err(format!(
            "the URL names no host; for a host with the name {scheme}, write {scheme}://{scheme}:PORT or {scheme}:{scheme}:PORT"
        )),
        [address] if !address.contains(['/', '@', '?', '#', ' ']) && !scheme.ends_with("+unix") => {
            refuse_invisible(address)?;
            Ok((host(address, port)?, settings))
        }
        [_, _, ..] => Err(format!(
            "{ONE_HOST}. A password with a comma needs the form of a URL"
        )),
        _ => Err(format!("the URL has no `//` after its scheme; {SYNTAX}")),
    }
}

/// Reads the parameters, and decides about TLS.
fn read(scheme: &str, pairs: &[pairs::Pair]) -> Result<Settings, String> {
    let mut settings = Settings::read(pairs, parameters::REDIS, true)?;
    let is_tls_scheme = matches!(scheme, "rediss" | "valkeys");
    let default = if is_tls_scheme {
        TlsMode::VerifyFull
    } else {
        TlsMode::Off
    };
    Err(match tls_mode::resolve(&mut settings, default)? {
        TlsMode::Off if is_tls_scheme => format!("`{scheme}://` means TLS, but a parameter turns it off; remove one of them"),
        TlsMode::Off if tls_mode::has_details(&settings) => "ca, cert, key, server_name and checks of the certificate need TLS; write rediss:// or valkeys://".into(),
        TlsMode::Off => return Ok(settings),
        TlsMode::Prefer => "a port of Redis has TLS or not, so TLS cannot be preferred; write rediss:// or redis://".into(),
        _ if cfg!(feature = "tls") => return Ok(settings),
        _ => "this URL needs TLS, which is not compiled in; enable the feature `tls` of tenure, or of the crate for the \
              runtime, such as tenure-tokio".into(),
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

fn host(address: &str, default_port: u16) -> Result<Endpoint, String> {
    match (address.contains(','), address.contains('=')) {
        (true, true) => return Err(
            "this is a string of StackExchange.Redis; write `redis:` in front of it, without `//`"
                .into(),
        ),
        (true, false) => return Err(ONE_HOST.into()),
        _ => {}
    }
    let (host, port) = split_port(address)?;
    if host.is_empty() {
        return Err(format!("the URL names no host; {SYNTAX}"));
    }
    let (host, port) = (decode(host, "host")?, port.unwrap_or(default_port));
    Ok(Endpoint::Tcp { host, port })
}
