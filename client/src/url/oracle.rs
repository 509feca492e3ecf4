//! The connection strings of Oracle: URLs, Easy Connect, connect descriptors, aliases, and the
//! strings of JDBC and ADO.NET.
//!
//! Each form is translated to a list of parameters. The driver never sees the user's text, because
//! it ignores what it does not know, and quotes passwords in its errors.

mod descriptor;
#[cfg(test)]
mod tests;
mod tnsnames;

use std::slice;

use super::database::{self, Host, Parts};
use super::pairs::{self, Pair};
use super::parameters::Meaning::{Allows, Choice, Ignored, Own, Refused, Sets, Timeout};
use super::parameters::{COMMON, FALSE, LOGINS, POOLS, TIMEOUTS, TRUE, Table};
use super::settings::{Settings, Strictness, meaning_of};
use super::text::{decode_leniently, encode, parse_port, refuse_invisible, split_port};
use super::tls_mode::TlsMode;
use super::{Environment, Input, Url, kinds};

const DEFAULT_PORT: u16 = 1521;
const NO_POOLED_SERVER: &str = "use a dedicated server: a session of a pooled server (DRCP) can \
    keep its locks after its client has gone";

const TABLES: &[Table] = &[COMMON, TIMEOUTS, ORACLE_ONLY, LOGINS, POOLS];

/// The keys of URLs, Easy Connect, descriptors and ADO.NET.
const ORACLE_ONLY: Table = &[
    ("mode keep_place_for check_every max_silence", Own),
    ("user username user_id uid", Sets("user")),
    ("password pwd", Sets("password")),
    ("data_source dsn", Sets("data_source")),
    ("host", Sets("host")),
    ("port", Sets("port")),
    ("service_name service database dbname", Sets("database")),
    ("sid", Sets("sid")),
    ("instance_name", Sets("instance")),
    ("tns_admin config_dir", Sets("tns_admin")),
    ("connection_timeout", Timeout(1_000)),
    (
        "server server_type",
        Choice(
            "server",
            &[
                ("dedicated", "dedicated"),
                ("shared", "shared"),
                ("pooled", "pooled"),
            ],
        ),
    ),
    (
        "pool_connection_class pool_purity pool_boundary pool_name cclass purity",
        Refused(NO_POOLED_SERVER),
    ),
    (
        "protocol",
        Choice("protocol", &[("tcp", "tcp"), ("tcps", "tcps")]),
    ),
    // The driver always checks the whole certificate.
    (
        "tls ssl",
        Choice(
            "protocol",
            &[("verify-full true", "tcps"), ("off false", "tcp")],
        ),
    ),
    ("wallet_location my_wallet_directory", Sets("wallet")),
    ("wallet_password", Sets("wallet_password")),
    // Many published descriptors turn this off. The driver checks the name anyway.
    ("ssl_server_dn_match", Ignored),
    (
        "ssl_server_cert_dn server_name",
        Refused("remove it, and connect to the host name in the server's certificate"),
    ),
    (
        "ca cert key",
        Refused(
            "the driver for Oracle reads certificates only from a file ewallet.pem, so set \
             wallet_location to its folder",
        ),
    ),
    (
        "https_proxy https_proxy_port",
        Refused("the driver for Oracle cannot use a proxy, so connect to the server itself"),
    ),
    (
        "dba_privilege proxy_user_id proxy_password token_auth token_location \
         authentication_service externalauth",
        Refused("log in with the name and the password of an ordinary user"),
    ),
    ("failover", Allows(TRUE)),
    ("source_route use_sni", Allows(FALSE)),
    (
        "load_balance load_balancing retry_count retry_delay transport_connect_timeout \
         tcp_connect_timeout expire_time enable sdu send_buf_size recv_buf_size use_tcp_fast_open \
         connection_id_prefix incr_pool_size decr_pool_size validate_connection ha_events \
         self_tuning statement_cache_purge metadata_pooling promotable_transaction nencoding \
         events",
        Ignored,
    ),
];

pub(super) fn parse(input: &Input<'_>) -> Result<Url, String> {
    let pairs = translate(input.rest, input.environment)?;
    refuse_contradictions(&pairs)?;
    let write = |pair: &Pair| {
        let value = pair.value.as_deref().unwrap_or_default();
        format!("{}={value}&", encode(pair.name.as_bytes()))
    };
    let query = format!("//?{}", String::from_iter(pairs.iter().map(write)));
    let parts = Parts::split(input.scheme, &query)?;
    let mut settings = read(&pairs)?;
    if settings.get("mode").is_some_and(|mode| mode != "session") {
        return Err(
            "Oracle has only session locks, and no leases in a table; remove `mode` from the URL"
                .into(),
        );
    }
    if settings.get("server") == Some("pooled") {
        return Err(NO_POOLED_SERVER.into());
    }
    settings.set("mode", "session");
    resolve_tls(&mut settings)?;
    let place = store_server(&mut settings)?;
    parts.finish(kinds::ORACLE, TABLES, settings, &place)
}

/// Translates what follows the scheme.
fn translate(text: &str, environment: Environment<'_>) -> Result<Vec<Pair>, String> {
    let mut pairs = Vec::new();
    let mut drivers = ["thin:", "oci:"].into_iter();
    let text = drivers
        .find_map(|name| text.strip_prefix(name))
        .unwrap_or(text);
    if let Some(url) = text.strip_prefix("//") {
        add_url(&mut pairs, url, environment)?;
    } else if text.matches(['=', '@', '/', '(', '?']).next() == Some("=") {
        pairs = pairs::of_dotnet(text)?;
    } else if text.contains('@') {
        add_login_and_server(&mut pairs, text, environment)?;
    } else {
        // `user/password` would look like `host/service`.
        return Err(
            "the URL has no `@`; write oracle://USER:PASSWORD@HOST/SERVICE, or \
             oracle:USER/PASSWORD@ before another form of address"
                .into(),
        );
    }
    if let Some(source) = read(&pairs)?.get("data_source") {
        let is_source =
            |pair: &Pair| matches!(meaning_of(pair, TABLES), Some((_, Sets("data_source"))));
        refuse_contradictions(&pairs)?;
        pairs.retain(|pair| !is_source(pair));
        add_login_and_server(&mut pairs, source, environment)?;
    }
    Ok(pairs)
}

/// Adds `user:password@server?parameters`, whose parts are percent-encoded.
fn add_url(pairs: &mut Vec<Pair>, url: &str, environment: Environment<'_>) -> Result<(), String> {
    let (address, query) = url.split_once('?').unwrap_or((url, ""));
    let (login, server) = address.rsplit_once('@').unwrap_or(("", address));
    if login.contains('/') {
        return Err(
            "the URL has a `/` before its `@`; write `:` between the user and the password, and \
             `/` in them as %2F"
                .into(),
        );
    }
    pairs.extend(pairs::of_query(query)?);
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    add(pairs, "password", decode_leniently(password));
    add(pairs, "user", decode_leniently(user));
    let server = String::from_utf8(decode_leniently(server));
    let server = server.map_err(|_| "the host of the URL is not UTF-8")?;
    add_server(pairs, &server, Some(environment))
}

/// Adds `user/password@server`, as SQL*Plus and JDBC write it. The password can be in double
/// quotes.
fn add_login_and_server(
    pairs: &mut Vec<Pair>,
    text: &str,
    environment: Environment<'_>,
) -> Result<(), String> {
    let quoted = text
        .split_once("/\"")
        .filter(|(user, _)| !user.contains('@'));
    let (user, password, server) = match quoted {
        Some((user, rest)) => {
            let parts = rest.split_once("\"@");
            let (password, server) =
                parts.ok_or("the password has no closing quote before the `@`")?;
            (user, password, server)
        }
        None => {
            let (login, server) = text.rsplit_once('@').unwrap_or(("", text));
            if login
                .split_once('?')
                .is_some_and(|(_, rest)| rest.contains('='))
            {
                return Err(
                    "the URL has an `@` after a `?`; put the password in double quotes, or write \
                     `@` in a parameter as %40"
                        .into(),
                );
            }
            let (user, password) = login.split_once('/').unwrap_or((login, ""));
            (user, password, server)
        }
    };
    if user.contains(':') {
        return Err(
            "the user contains `:`; write USER/PASSWORD@, or `//` after the scheme of a URL".into(),
        );
    }
    // An error does not name the parameter that follows a password.
    add(pairs, "password", password);
    add(pairs, "user", user);
    add_server(pairs, server, Some(environment))
}

/// Adds a descriptor, an Easy Connect string or an alias, and the parameters after it. Without an
/// environment, there are no aliases.
fn add_server(
    pairs: &mut Vec<Pair>,
    text: &str,
    environment: Option<Environment<'_>>,
) -> Result<(), String> {
    let text = text.trim();
    let (server, query) = if text.starts_with('(') {
        descriptor::split(text).ok_or(descriptor::SYNTAX)?
    } else {
        text.split_at(text.find('?').unwrap_or(text.len()))
    };
    match query.trim_start().strip_prefix('?') {
        Some(query) => pairs.extend(pairs::of_query(query)?),
        None if query.is_empty() => {}
        None => return Err(descriptor::SYNTAX.into()),
    }
    let settings = read(pairs)?;
    let has_service = settings.get("database").or(settings.get("sid")).is_some();
    let is_alias = !server.is_empty() && !server.contains([':', '/', ',']) && !has_service;
    match environment {
        _ if server.starts_with('(') => descriptor::translate(pairs, server),
        Some(environment) if is_alias => {
            let entry = tnsnames::find(server, settings.get("tns_admin"), environment)?;
            add_server(pairs, &entry, None)
        }
        _ => add_easy_connect(pairs, server),
    }
}

/// Adds `[protocol://]hosts[/service[:server][/instance]]` or `host:port:SID`.
fn add_easy_connect(pairs: &mut Vec<Pair>, text: &str) -> Result<(), String> {
    refuse_invisible(text)?;
    let (protocol, text) = text.split_once("//").unwrap_or(("", text));
    add(pairs, "protocol", protocol.trim_end_matches(':'));
    let (mut addresses, path) = text.split_once('/').unwrap_or((text, ""));
    let (service, instance) = path.split_once('/').unwrap_or((path, ""));
    let (service, server) = service.split_once(':').unwrap_or((service, ""));
    add(pairs, "service_name", service);
    add(pairs, "server", server);
    add(pairs, "instance_name", instance);
    let ends_with_port = |text: &str| {
        text.rsplit_once(':')
            .is_some_and(|(_, port)| parse_port(port).is_ok())
    };
    let with_sid = addresses.rsplit_once(':');
    if let Some((before, sid)) =
        with_sid.filter(|(before, sid)| ends_with_port(before) && !sid.contains(']'))
    {
        add(pairs, "sid", sid);
        addresses = before;
    }
    let mut hosts = Vec::new();
    for list in addresses.split(';') {
        // A port also applies to the hosts before it that have none.
        let mut without_port = hosts.len();
        for address in list.split(',') {
            let (name, port) = split_port(address.trim())?;
            hosts.push((name.to_owned(), None));
            if port.is_some() {
                hosts[without_port..]
                    .iter_mut()
                    .for_each(|host| host.1 = port);
                without_port = hosts.len();
            }
        }
    }
    add_hosts(pairs, &hosts);
    Ok(())
}

fn add_hosts(pairs: &mut Vec<Pair>, hosts: &[Host]) {
    let names = Vec::from_iter(hosts.iter().map(|(name, _)| name.as_str()));
    add(pairs, "host", names.join(","));
    if hosts.iter().any(|(_, port)| port.is_some()) {
        let port = |(_, port): &Host| port.unwrap_or(DEFAULT_PORT).to_string();
        add(
            pairs,
            "port",
            Vec::from_iter(hosts.iter().map(port)).join(","),
        );
    }
}

/// Adds a parameter, unless its value is empty.
fn add(pairs: &mut Vec<Pair>, name: &str, value: impl AsRef<[u8]>) {
    let name = name.to_owned();
    let value = Some(encode(value.as_ref()));
    if value.as_deref() != Some("") {
        pairs.push(Pair {
            name,
            value,
            bare_value: String::new(),
        });
    }
}

fn read(pairs: &[Pair]) -> Result<Settings, String> {
    Settings::read(pairs, TABLES, Strictness::Lenient)
}

/// Fails if a setting has two values. One of them would be ignored.
fn refuse_contradictions(pairs: &[Pair]) -> Result<(), String> {
    let each = pairs.iter().flat_map(|pair| read(slice::from_ref(pair)));
    let each: Vec<Settings> = each.collect();
    let names = "user password data_source host port database sid instance server protocol wallet";
    for name in names.split(' ') {
        let mut values = each.iter().filter_map(|settings| settings.bytes(name));
        if values
            .next()
            .is_some_and(|first| values.any(|value| value != first))
        {
            return Err(format!(
                "the URL gives two different values for the {name}; remove one"
            ));
        }
    }
    Ok(())
}

/// Stores the mode in the setting `tls`. A server has separate ports with and without TLS, so there
/// is no `prefer`.
fn resolve_tls(settings: &mut Settings) -> Result<(), String> {
    let mode = match (settings.get("protocol"), settings.get("wallet")) {
        (Some("tcp"), Some(_)) => {
            return Err(
                "the URL names a wallet, but turns TLS off; use the protocol tcps, or remove the \
                 wallet"
                    .into(),
            );
        }
        (Some("tcp") | None, None) => TlsMode::Off,
        _ => TlsMode::VerifyFull,
    };
    settings.set("tls", mode.name());
    Ok(())
}

/// Checks and stores the hosts and the service. Returns them for display.
fn store_server(settings: &mut Settings) -> Result<String, String> {
    let hosts = database::hosts("", settings)?;
    let is_plain = |text: &str, others: &str| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || others.contains(c);
        !text.is_empty() && text.chars().all(is_allowed)
    };
    if !hosts.iter().all(|(name, _)| is_plain(name, "-_.:")) {
        return Err("the host of the URL is missing or not valid; write \
            oracle://USER:PASSWORD@HOST/SERVICE"
            .into());
    }
    let names = ["database", "instance", "sid"].map(|name| settings.get(name));
    if !names.iter().flatten().all(|name| is_plain(name, "-_.$")) {
        return Err(
            "the service, SID or instance of the URL is not valid; it can have letters, digits and \
             -_.$"
                .into(),
        );
    }
    let suffix = match names {
        [Some(_), None, None] => String::new(),
        [Some(_), Some(instance), None] => format!("/{instance}"),
        [None, None, Some(sid)] => format!("?sid={sid}"),
        [None, _, None] => {
            return Err(
                "the URL names no service; write oracle://USER:PASSWORD@HOST/SERVICE".into(),
            );
        }
        [_, _, Some(_)] => {
            return Err("the URL has a SID, and also a service or an instance; remove one".into());
        }
    };
    Ok(database::store_hosts(settings, &hosts, DEFAULT_PORT) + &suffix)
}
