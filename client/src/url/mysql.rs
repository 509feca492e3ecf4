//! The connection strings of MySQL and MariaDB.

use super::database::{self, Parts};
use super::text::encode;
use super::tls_mode::{self, TlsMode};
use super::{Input, Url, kinds, parameters};

const DEFAULT_PORT: u16 = 3306;

pub(super) fn parse(input: &Input<'_>) -> Result<Url, String> {
    // These words of JDBC say how to choose among hosts, and only one host is allowed.
    let rest = match input.rest.split_once(':') {
        Some(("sequential" | "failover" | "loadbalance" | "replication" | "aurora", rest)) => rest,
        _ => input.rest,
    };
    let parts = Parts::split(input.scheme, rest)?;
    let mut settings = parts.settings(parameters::MYSQL)?;
    let with_socket = encode_socket(parts.address);
    let (login, address, name) =
        database::split_address(with_socket.as_deref().unwrap_or(parts.address))?;
    database::fill_login_and_database(&mut settings, login, name)?;
    // The driver for Go writes `tcp(host:port)`.
    let of_go = address.strip_circumfix("tcp(", ')');
    let mut hosts = database::hosts(of_go.unwrap_or(address), &settings)?;
    match (&hosts[..], settings.get("socket")) {
        ([_], Some(socket)) => hosts = vec![(socket.to_owned(), None)],
        ([(path, _)], None) if path.starts_with('/') => settings.set("socket", path.clone()),
        ([_], None) => {}
        _ => return Err("only one host is allowed for MySQL and MariaDB; name the primary".into()),
    }
    let mode = tls_mode::resolve(&mut settings, TlsMode::Prefer)?;
    // Without TLS, the driver encrypts the password with any key that the server sends.
    if settings.get("retrieves_key") == Some("false") && settings.get("socket").is_none() {
        match mode {
            TlsMode::Off => {
                return Err(
                    "allowPublicKeyRetrieval=false needs TLS, because the driver cannot \
                    refuse the server's key; turn TLS on, or remove this parameter"
                        .into(),
                );
            }
            mode => settings.set("tls", mode.max(TlsMode::EncryptOnly).name()),
        }
    }
    let place = database::store_hosts(&mut settings, &hosts, DEFAULT_PORT);
    parts.finish(kinds::MYSQL, parameters::MYSQL, settings, &place)
}

/// Turns the `unix(/path)` of the driver for Go into the host of a URL.
fn encode_socket(address: &str) -> Option<String> {
    let (login, rest) = address.rsplit_once('@').unwrap_or(("", address));
    let (path, database) = rest.strip_prefix("unix(/")?.split_once(')')?;
    Some(format!("{login}@%2F{}{database}", encode(path.as_bytes())))
}
