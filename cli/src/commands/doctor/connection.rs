//! Checks how the connection is protected, and the other hosts of the URL.

use std::net::IpAddr;
use std::path::PathBuf;

use tenure::runtime::Endpoint;
use tenure::{Config, StoreInfo};
use tenure_client::internal::TlsMode;

use super::Check;
use super::facts::{split_address, with_prefix};

/// Checks that the connection is encrypted, and the server's certificate checked, if the server is
/// on another machine. Returns `None` for a file, and for a database that has not answered.
pub(super) fn check_encryption(config: &Config, info: Option<&StoreInfo>) -> Option<Check> {
    let mode = TlsMode::named(config.tls_mode())?;
    let Transport {
        encryption,
        is_local,
        fix,
    } = find_transport(config, info, mode)?;

    Some(match (encryption, mode) {
        ("socket", _) => Check::ok("tls", "not needed for a Unix socket"),
        ("none", _) if is_local => Check::ok("tls", "not needed on this machine"),
        ("none", _) => Check::warn(
            "tls",
            "passwords and owner tokens are sent unencrypted",
            fix,
        ),
        (_, TlsMode::VerifyFull) => Check::ok("tls", "the certificate is trusted"),
        (_, TlsMode::VerifyChain) => Check::ok(
            "tls",
            "the certificate's authority is trusted; its name is not checked",
        ),
        _ if is_local => Check::ok("tls", "encrypted; the certificate is not checked"),
        _ => Check::warn(
            "tls",
            "encrypted, but the certificate is not checked: another server could pose as this one",
            "add tls=verify-full to the URL, and ca=FILE if the server has a private authority",
        ),
    })
}

/// How the client reaches the server.
struct Transport<'a> {
    /// `none` or `socket`. Any other value means that the connection is encrypted.
    encryption: &'a str,
    /// Whether all known servers are on this machine.
    is_local: bool,
    /// How to enable TLS for this kind of store.
    fix: &'static str,
}

fn find_transport<'a>(
    config: &Config,
    info: Option<&'a StoreInfo>,
    mode: TlsMode,
) -> Option<Transport<'a>> {
    Some(match config.endpoint() {
        Some(Endpoint::Tcp { host, .. }) => {
            // The client also connects to servers that the URL does not name.
            let facts = |prefix| {
                info.into_iter()
                    .flat_map(move |info| with_prefix(info, prefix))
            };
            let others = facts("node ")
                .chain(facts("sentinel "))
                .map(|(address, _)| address);
            let mut others = others.chain(info.and_then(|info| info.fact("primary")));
            Transport {
                encryption: if mode.uses_tls() { "tls" } else { "none" },
                is_local: is_loopback(host)
                    && others.all(|address| is_loopback(split_address(address).0)),
                fix: "enable TLS on the server, and use a rediss:// URL",
            }
        }
        Some(_) => Transport {
            encryption: "socket",
            is_local: true,
            fix: "",
        },
        None => {
            let url = config.database()?;
            let hosts = url.setting("hostaddr").or(url.setting("host"))?;
            Transport {
                encryption: info?.fact("encryption")?,
                is_local: hosts.split(',').all(is_loopback),
                fix: "enable TLS on the server, and add tls=verify-full to the URL",
            }
        }
    })
}

/// Checks each host of a URL that has several.
pub(super) fn check_hosts(info: &StoreInfo) -> impl Iterator<Item = Check> {
    with_prefix(info, "host ").map(|(host, state)| {
        let text = format!("{host}: {state}");
        match info.fact(&format!("role {host}")) {
            Some("second_primary") => Check::fail(
                "host",
                text,
                "stop the old primary, and keep its data: clients that reach only this host take \
                 other locks",
            ),
            Some("unreachable") => Check::warn(
                "host",
                text,
                "find out why before you start it: if it is the newest primary, this client takes \
                 other locks",
            ),
            _ => Check::ok("host", text),
        }
    })
}

/// Returns the path of the Unix socket, if that is the only address of the store.
pub(super) fn socket_path(config: &Config) -> Option<PathBuf> {
    if let Some(Endpoint::Unix { path }) = config.endpoint() {
        return Some(path.clone());
    }
    let url = config.database()?;
    let host = url
        .setting("host")
        .filter(|host| host.starts_with('/') && !host.contains(','))?;
    let port = url.setting("port").filter(|port| !port.is_empty());
    Some(match config.store_kind() {
        "postgres" => format!("{host}/.s.PGSQL.{}", port.unwrap_or("5432")).into(),
        _ => host.into(),
    })
}

fn is_loopback(host: &str) -> bool {
    host == "localhost"
        || host
            .parse::<IpAddr>()
            .is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::super::CheckStatus::{Ok, Warn};
    use super::*;

    #[test]
    fn remote_server_needs_encryption_and_a_checked_certificate() {
        for (url, encryption, status) in [
            ("redis://db", "", Warn),
            ("redis://[::1]", "", Ok),
            ("REDISS://db", "", Ok),
            ("rediss://db?tls=encrypt-only", "", Warn),
            ("postgres://db/shop", "none", Warn),
            ("postgres://localhost,db/shop", "tls", Warn),
            ("postgres://localhost/shop", "none", Ok),
            ("postgres://db/shop?host=/run", "socket", Ok),
            ("mysql://db/shop?require_ssl=true", "tls", Ok),
        ] {
            let mut info = StoreInfo::default();
            info.facts = vec![("encryption".into(), encryption.into())];
            let check = check_encryption(&Config::from_url(url).unwrap(), Some(&info));
            assert_eq!(check.unwrap().status, status, "{url}");
        }
    }
}
