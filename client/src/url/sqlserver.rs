//! The connection strings of SQL Server: URLs, and the strings of JDBC, ADO.NET and ODBC.

#[cfg(test)]
mod tests;

use std::net::Ipv6Addr;

use super::database::{self, Parts};
use super::parameters::Meaning::{Allows, Choice, Ignored, Own, Refused, Sets, Timeout};
use super::parameters::{BOOLEAN, COMMON, FALSE, LOGINS, POOLS, TIMEOUTS, TLS, TRUE, Table};
use super::settings::{Settings, meaning_of};
use super::text::{decode_leniently, parse_port, refuse_invisible, split_port};
use super::tls_mode::{self, TlsMode};
use super::{Input, Url, kinds, pairs};

const DEFAULT_PORT: u16 = 1433;

const TABLES: &[Table] = &[COMMON, TIMEOUTS, SQLSERVER_ONLY, LOGINS, TLS, POOLS];

const SQLSERVER_ONLY: Table = &[
    ("mode keep_place_for check_every max_silence", Own),
    ("user username user_id uid", Sets("user")),
    ("password pwd", Sets("password")),
    ("database database_name initial_catalog", Sets("database")),
    // JDBC's `serverName` is the host. Tenure's `server_name` is the name in the certificate.
    (
        "host server serverName data_source address addr network_address",
        Sets("host"),
    ),
    ("port port_number", Sets("port")),
    ("instance instance_name", Sets("instance")),
    (
        "multi_subnet_failover",
        Choice("multi_subnet_failover", BOOLEAN),
    ),
    (
        "transparent_network_ip_resolution",
        Choice(
            "ip_resolution",
            &[
                (TRUE, "true"),
                (FALSE, "false"),
                ("enabled", "true"),
                ("disabled", "false"),
            ],
        ),
    ),
    ("application_name app app_name", Sets("application_name")),
    ("workstation_id wsid", Sets("workstation")),
    (
        "connectTimeout connection_timeout login_timeout timeout dial_timeout",
        Timeout(1_000),
    ),
    (
        "encrypt",
        Choice(
            "encrypt",
            &[
                (TRUE, "true"),
                (FALSE, "false"),
                ("strict", "strict"),
                ("mandatory", "true"),
                ("optional", "false"),
                ("disable danger_plaintext", "disable"),
            ],
        ),
    ),
    ("host_name_in_certificate", Sets("server_name")),
    ("trust_server_certificate_ca certificate", Sets("ca")),
    (
        "server_certificate trust_store trust_store_password trust_store_type",
        Refused("set ca to a PEM file with the certificate of the server or of its authority"),
    ),
    (
        "integrated_security trusted_connection",
        Choice(
            "windows_login",
            &[(FALSE, "false"), (TRUE, "true"), ("sspi", "true")],
        ),
    ),
    ("authentication", Allows("SqlPassword NotSpecified")),
    ("authentication_scheme", Allows("nativeAuthentication")),
    (
        "access_token fedauth domain server_spn",
        Refused("log in with the user and the password of a SQL Server login"),
    ),
    (
        "application_intent",
        Choice("intent", &[("ReadWrite", "write"), ("ReadOnly", "read")]),
    ),
    (
        "failover_partner failover_partner_spn failover_port",
        Refused("name only the primary, or the listener of an availability group"),
    ),
    (
        "attach_db_filename extended_properties initial_file_name",
        Refused("attach the file on the server, and name its database"),
    ),
    ("user_instance context_connection", Allows(FALSE)),
    (
        "network_library network net protocol",
        Allows("tcp dbmssocn"),
    ),
    ("driver", Sets("driver")),
    // `schema` does not select application locks. Tenure stores no data, so it has no columns to
    // encrypt.
    (
        "schema multiple_active_result_sets mars_connection connect_retry_count \
         connect_retry_interval packet_size load_balance_timeout pool_blocking_period \
         current_language language replication transaction_binding type_system_version \
         asynchronous_processing column_encryption_setting ip_address_preference \
         send_string_parameters_as_unicode send_time_as_datetime select_method response_buffering \
         query_timeout cancel_query_timeout lock_timeout last_update_count xopen_states \
         disable_statement_pooling statement_pooling_cache_size use_bulk_copy_for_batch_insert \
         isolation_level",
        Ignored,
    ),
];

/// How a connection string is written.
#[derive(Clone, Copy)]
enum Form {
    Url,
    /// The settings are a list with `;`, as in JDBC and ADO.NET.
    List,
}

pub(super) fn parse(input: &Input<'_>) -> Result<Url, String> {
    let (parts, form) = split(input)?;
    let mut settings = parts.settings(TABLES)?;
    let (login, server, path) = database::split_address(parts.address)?;
    // The driver for Go writes `host/instance?database=name`.
    if !path.is_empty() && settings.get("database").is_some() {
        return Err(
            "the URL has both a path and a database; remove one, or write instance=NAME if the \
             path is an instance"
                .into(),
        );
    }
    database::fill_login_and_database(&mut settings, login, path)?;
    if settings.get("password").is_none() && settings.bytes("password").is_some() {
        return Err("the password of the URL is not UTF-8; write `%` as %25".into());
    }
    refuse_unsupported(&settings)?;
    settings.set("mode", "session");
    let place = store_server(&mut settings, server)?;
    resolve_tls(&mut settings, form)?;
    parts.finish(kinds::SQLSERVER, TABLES, settings, &place)
}

fn split<'a>(input: &Input<'a>) -> Result<(Parts<'a>, Form), String> {
    let list = |address, pairs| Ok((Parts::new(input.scheme, address, pairs), Form::List));
    let Some(rest) = input.rest.strip_prefix("//") else {
        return list("", pairs::of_dotnet_or_odbc(input.rest)?);
    };
    // In `user:a;b@host`, the `;` is a part of the password. In `host;user=a@b`, the `@` is a part
    // of a setting.
    let is_list = |(address, list): &(&str, &str)| {
        !address.contains('?') && list.split('=').next().is_none_or(|key| !key.contains('@'))
    };
    let Some((address, text)) = rest.split_once(';').filter(is_list) else {
        return Ok((Parts::split(input.scheme, input.rest)?, Form::Url));
    };
    let pairs = pairs::of_jdbc(text)?;
    match pairs.first() {
        Some(first) if text.contains('@') && meaning_of(first, TABLES).is_none() => Err(
            "the first setting after the host is not known; write a `;` in the password of a URL \
             as %3B"
                .into(),
        ),
        _ => list(address, pairs),
    }
}

fn refuse_unsupported(settings: &Settings) -> Result<(), String> {
    let is = |name, value| settings.get(name) == Some(value);
    if is("mode", "lease") {
        return Err("SQL Server has only session locks; remove mode=lease".into());
    }
    if is("intent", "read") {
        return Err(
            "ApplicationIntent=ReadOnly leads to a secondary replica, which has locks of its own; \
             remove it"
                .into(),
        );
    }
    if is("windows_login", "true") {
        return Err(
            "Windows logins (Integrated Security, Trusted_Connection) are not supported; log in \
             with the user and the password of a SQL Server login"
                .into(),
        );
    }
    Ok(())
}

/// Stores `host`, and either `port` or `instance`. Returns them with the database, for display.
fn store_server(settings: &mut Settings, in_address: &str) -> Result<String, String> {
    let server = match settings.get("host") {
        Some(_) if !in_address.is_empty() => {
            return Err(
                "the URL names its server twice; for the name in the certificate, write \
                 server_name or HostNameInCertificate"
                    .into(),
            );
        }
        Some(server) => server.to_owned(),
        None => String::from_utf8(decode_leniently(in_address))
            .map_err(|_| "the host of the URL is not UTF-8")?,
    };
    let (host, instance, port) = split_server(&server)?;
    let port = agree(
        port,
        settings.get("port").map(parse_port).transpose()?,
        "ports",
    )?;
    let instance = agree(instance, settings.get("instance"), "instances")?;
    let instance = instance.unwrap_or_default().to_owned();
    let is_plain = |c: char| c.is_alphanumeric() || "-._:$#".contains(c);
    let host = match host {
        "" => return Err("the URL names no host".into()),
        "." => "localhost",
        host if host.eq_ignore_ascii_case("(local)") => "localhost",
        host if host.chars().chain(instance.chars()).all(is_plain) => host,
        _ => {
            return Err(
                "the host contains other settings; a URL separates them with `?` and `&`. A string \
                 of .NET separates them with `;`, and has no `//` after the scheme"
                    .into(),
            );
        }
    };
    let mut place = database::store_hosts(settings, &[(host.to_owned(), port)], DEFAULT_PORT);
    settings.remove("instance");
    // As in Microsoft's drivers, a port makes the name of the instance unnecessary.
    if port.is_none() && !instance.is_empty() {
        let host_end = place.find('/').unwrap_or(place.len());
        place.insert_str(host_end, &format!("\\{instance}"));
        settings.remove("port");
        settings.set("instance", instance);
    }
    Ok(place)
}

/// Splits `tcp:host\instance,port` or `host\instance:port`. Only the host is required.
fn split_server(server: &str) -> Result<(&str, Option<&str>, Option<u16>), String> {
    const ONLY_TCP: &str = "only TCP is supported: no named pipes, shared memory, LocalDB or admin \
        connection; write host,port";
    refuse_invisible(server)?;
    let lower = server.to_ascii_lowercase();
    // In `admin:1433`, the first word is a host.
    let protocol = lower
        .split_once(':')
        .filter(|(_, rest)| parse_port(rest).is_err());
    let server = match protocol {
        Some(("tcp", _)) => &server["tcp:".len()..],
        Some(("np" | "lpc" | "admin", _)) => return Err(ONLY_TCP.into()),
        _ if lower.starts_with("(localdb)") || lower.starts_with("\\\\") => {
            return Err(ONLY_TCP.into());
        }
        _ => server,
    };
    let (server, port) = match server.split_once(',') {
        Some((server, port)) => (server, Some(parse_port(port.trim())?)),
        None => (server, None),
    };
    let (host, instance) = server.split_once('\\').unwrap_or((server, ""));
    // ADO.NET and JDBC write an IPv6 address without brackets.
    let (host, host_port) = match host.trim() {
        host if host.parse::<Ipv6Addr>().is_ok() => (host, None),
        host => split_port(host)?,
    };
    let (instance, instance_port) = split_port(instance.trim())?;
    let port = agree(port, agree(host_port, instance_port, "ports")?, "ports")?;
    Ok((host, Some(instance).filter(|name| !name.is_empty()), port))
}

/// Returns a value that can be written in two places.
fn agree<T: PartialEq>(
    first: Option<T>,
    second: Option<T>,
    what: &str,
) -> Result<Option<T>, String> {
    match (first, second) {
        (Some(first), Some(second)) if first != second => Err(format!(
            "the URL names two {what}; keep the one that the other clients use"
        )),
        (first, second) => Ok(first.or(second)),
    }
}

/// Reads the number in `ODBC Driver 18 for SQL Server`, whatever stands for its spaces.
fn odbc_version(settings: &Settings) -> Option<u8> {
    let name = settings.get("driver")?.to_ascii_lowercase();
    let mut words = name.split(|c: char| !c.is_ascii_alphanumeric());
    words.find(|word| *word == "odbc")?;
    words.nth(1)?.parse().ok()
}

/// Without any setting, a list checks the certificate, as Microsoft's drivers do. So does a URL that
/// names such a driver. Any other has the default of the other stores.
fn resolve_tls(settings: &mut Settings, form: Form) -> Result<(), String> {
    let is_strict = settings.get("encrypt") == Some("strict");
    let (request, ignores_trust) = match settings.get("encrypt") {
        Some("true") => (Some("require"), false),
        // Microsoft's drivers then always check the certificate.
        Some("strict") => (Some("require"), settings.get("verify_ca") == Some("false")),
        // These drivers then encrypt at least the login, with any certificate.
        Some("false") => (Some("prefer"), true),
        Some(_) => (Some("off"), false),
        None => (None, false),
    };
    if let Some(request) = request {
        settings.set("encrypt_request", request);
    }
    if ignores_trust {
        settings.remove("verify_ca");
    }

    // Azure's strings name a wildcard, which is no valid name for TLS. Check a name that it covers.
    let name = settings.get("server_name").unwrap_or_default().to_owned();
    let covers_host = |domain: &str| {
        settings
            .get("host")
            .is_some_and(|host| host.ends_with(domain))
    };
    let is_host_checked = name.strip_prefix('*').is_some_and(covers_host);
    let default = match form {
        Form::List => TlsMode::VerifyFull,
        Form::Url if odbc_version(settings) >= Some(18) => TlsMode::VerifyFull,
        Form::Url => TlsMode::Prefer,
    };
    let mode = tls_mode::resolve(settings, default)?;
    match name.strip_prefix('*') {
        Some(_) if is_host_checked => settings.remove("server_name"),
        Some(domain) => settings.set("server_name", format!("any{domain}")),
        None => {}
    }

    match mode {
        TlsMode::VerifyChain => Err(
            "the driver for SQL Server cannot check a certificate without its name; write \
             tls=verify-full, and set server_name to a name in the certificate"
                .into(),
        ),
        TlsMode::Off | TlsMode::Prefer if is_strict => Err(
            "Encrypt=Strict needs TLS, but `tls` does not require it; remove one of them".into(),
        ),
        _ => Ok(()),
    }
}
