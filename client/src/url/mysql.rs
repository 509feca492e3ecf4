//! The connection strings of MySQL and MariaDB.

use super::database::{self, Parts};
use super::tls_mode::{self, TlsMode};
use super::{Input, Url, kinds, parameters};

const DEFAULT_PORT: u16 = 3306;

pub(super) fn parse(input: &Input<'_>) -> Result<Url, String> {
    let parts = Parts::split(input.scheme, input.rest)?;
    let mut settings = parts.settings(parameters::MYSQL)?;
    let (login, address, name) = database::split_address(parts.address)?;
    database::fill_login_and_database(&mut settings, login, name)?;
    // The driver for Go writes `tcp(host:port)`.
    let of_go = address
        .strip_prefix("tcp(")
        .and_then(|address| address.strip_suffix(')'));
    let mut hosts = database::hosts(of_go.unwrap_or(address), &settings)?;
    match (&hosts[..], settings.get("socket")) {
        ([_], Some(socket)) => hosts = vec![(socket.to_owned(), None)],
        ([(path, _)], None) if path.starts_with('/') => settings.set("socket", path.clone()),
        ([_], None) => {}
        _ => return Err("only one host is allowed for MySQL and MariaDB; name the primary".into()),
    }
    tls_mode::resolve(&mut settings, TlsMode::Prefer)?;
    let place = database::store_hosts(&mut settings, &hosts, DEFAULT_PORT);
    parts.finish(kinds::MYSQL, parameters::MYSQL, settings, &place)
}
