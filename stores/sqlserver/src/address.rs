//! Finds the server and logs in.

use std::net::SocketAddr;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tenure_client::engine::StoreError;
use tenure_client::internal::{
    LoginAttempt, LoginGate, TlsMode, dial, install_tls_provider, session_timing, tls_config,
    tls_mode,
};
use tenure_client::{Config, DatabaseUrl, Error, Reason, StoreFault};
use tiberius::error::Error as DriverError;
use tiberius::{AuthMethod, EncryptionLevel, SqlBrowser as _};
use tokio::net::TcpStream;
use tokio_util::compat::{Compat, TokioAsyncWriteCompatExt as _};

use crate::error;

pub(crate) type Client = tiberius::Client<Compat<TcpStream>>;

/// Azure redirects once. The limit ends a loop.
const MAX_REDIRECTS: usize = 5;
/// How many probes Linux sends before it gives up an idle connection.
const KEEPALIVE_PROBES: u32 = 9;

/// A database, and how to log in there.
#[derive(Clone)]
pub(crate) struct Address {
    url: DatabaseUrl,
    pub(crate) logins: LoginGate,
    pub(crate) max_silence: Duration,
}

/// The server of one attempt to log in.
struct Target {
    /// After a redirect, this can be `host\instance`.
    server: String,
    /// `None` if the service SQL Server Browser knows the port.
    port: Option<u16>,
    is_encrypted: bool,
}

impl Address {
    /// Returns the database that the settings name.
    pub(crate) fn of(config: &Config) -> Result<Address, Error> {
        let invalid = |text: &str| Error::Misconfigured(Reason::Input(text.into()));
        let url = config.database().filter(|url| url.kind() == "sqlserver");
        let url = url.ok_or_else(|| {
            invalid(
                "these settings name no SQL Server: use a URL such as \
                 sqlserver://user:password@host/database",
            )
        })?;
        let logins = LoginGate::new(config, url);
        if url.setting("user").is_none_or(str::is_empty) && !logins.has_provider() {
            return Err(invalid(
                "the URL names no user; add the user and the password of a SQL Server login",
            ));
        }
        install_tls_provider();
        if tls_mode(url).uses_tls() {
            // The driver reads the files for each connection. Report a wrong one at once.
            tls_config(url).map_err(|text| invalid(&text))?;
        }
        Ok(Address {
            url: url.clone(),
            logins,
            max_silence: session_timing(config).max_silence,
        })
    }

    /// Connects and logs in. Also returns whether the connection is encrypted.
    pub(crate) async fn log_in(
        &self,
        attempt: &LoginAttempt,
        has_logged_in: bool,
    ) -> Result<(Client, bool), StoreError> {
        let setting = |name| self.url.setting(name).unwrap_or_default();
        let mode = tls_mode(&self.url);
        let mut target = Target {
            server: setting("host").to_owned(),
            port: setting("port").parse().ok(),
            is_encrypted: mode.uses_tls(),
        };
        for _ in 0..=MAX_REDIRECTS {
            let mut settings = self.settings(&target)?;
            settings.authentication(authentication(attempt, &target)?);
            let stream = self.connect(&target).await?;
            match Client::connect(settings, stream.compat_write()).await {
                Ok(client) => return Ok((client, target.is_encrypted)),
                Err(DriverError::Routing { host, port }) => {
                    target.server = host;
                    target.port = Some(port);
                }
                Err(error) if error::lacks_tls(&error) && mode == TlsMode::Prefer => {
                    target.is_encrypted = false;
                }
                Err(error) => {
                    if matches!(&error, DriverError::Server(it) if it.code() == error::WRONG_PASSWORD)
                    {
                        attempt.note_risk_of_lockout();
                    }
                    return Err(error::of_login(&error, has_logged_in));
                }
            }
        }
        let advice = "connect to the primary itself";
        let text = format!("the server has redirected the client more than {MAX_REDIRECTS} times");
        Err(StoreError::advised(StoreFault::Io, advice, text))
    }

    /// Returns why an attempt to connect has timed out, if the cause is not the server.
    pub(crate) fn explain_timeout(&self) -> Option<StoreError> {
        dial::explain_timeout(self.url.setting("host")?)
    }

    /// Otherwise they are tried in turn, and a silent one uses up the connect timeout.
    fn tries_all_addresses_at_once(&self) -> bool {
        self.url.setting("multi_subnet_failover") == Some("true")
            || self.url.setting("ip_resolution") != Some("false")
    }

    async fn connect(&self, target: &Target) -> Result<TcpStream, StoreError> {
        let place = |host: &str| {
            let mut place = tiberius::Config::new();
            if host.contains(':') {
                place.host(format!("[{host}]"));
            } else {
                place.host(host);
            }
            match target.port {
                Some(port) => place.port(port),
                None => place.instance_name(self.url.setting("instance").unwrap_or_default()),
            }
            place
        };
        let failed = |error| error::of_connect(&error, &place(target.host()).get_addr());
        let addresses = dial::look_up(target.host(), 0).await;
        let mut addresses = addresses
            .map_err(|error| dial::explain_error(&error).unwrap_or_else(|| failed(error.into())))?;
        let connect = |address: SocketAddr| {
            let place = place(&address.ip().to_string());
            async move { TcpStream::connect_named(&place).await }
        };
        let head_start = if self.tries_all_addresses_at_once() {
            Duration::ZERO
        } else {
            Duration::MAX
        };
        let winner = dial::race(&mut addresses, connect, |_| tokio::time::sleep(head_start));
        let (stream, _) = winner.await.map_err(failed)?;
        // The probes must not end the session before `max_silence` does.
        let interval = (self.max_silence / KEEPALIVE_PROBES).max(Duration::from_secs(1));
        let keepalive = TcpKeepalive::new()
            .with_time(dial::KEEPALIVE_OF_SESSIONS)
            .with_interval(interval);
        let probes = SockRef::from(&stream).set_tcp_keepalive(&keepalive);
        probes.map_err(|error| error::of(&error.into()))?;
        Ok(stream)
    }

    fn settings(&self, target: &Target) -> Result<tiberius::Config, StoreError> {
        let setting = |name| self.url.setting(name);
        let mut settings = tiberius::Config::new();
        settings.host(&target.server);
        if let Some(database) = setting("database") {
            settings.database(database);
        }
        settings.application_name(setting("application_name").unwrap_or("tenure"));
        if let Some(name) = setting("workstation") {
            settings.client_name(name);
        }
        // The connection has its own deadlines, and a wait for a lock can take hours.
        settings.handshake_timeout(None);
        settings.command_timeout(None);
        settings.encryption(match setting("encrypt") {
            _ if !target.is_encrypted => EncryptionLevel::NotSupported,
            Some("strict") => EncryptionLevel::Strict,
            _ => EncryptionLevel::Required,
        });
        settings.hostname_in_certificate(setting("server_name").unwrap_or(target.host()));
        match (tls_mode(&self.url), setting("ca")) {
            (TlsMode::Off | TlsMode::Prefer | TlsMode::EncryptOnly, _) => settings.trust_cert(),
            (TlsMode::VerifyChain | TlsMode::VerifyFull, Some(file)) => settings
                .trust_cert_ca_bundle(
                    tenure_client::internal::read_tls_file(file.as_ref()).map_err(|error| {
                        let text = format!("restore the file in ca: {error}");
                        StoreError::new(StoreFault::Io, text)
                    })?,
                ),
            (TlsMode::VerifyChain | TlsMode::VerifyFull, None) => {}
        }
        if let Some((chain, key)) = setting("cert").zip(setting("key")) {
            settings.client_certificate(chain, key);
        }
        Ok(settings)
    }
}

fn authentication(attempt: &LoginAttempt, target: &Target) -> Result<AuthMethod, StoreError> {
    let secret = String::from_utf8_lossy(attempt.secret().unwrap_or_default()).into_owned();
    if !attempt.is_token() {
        return Ok(AuthMethod::sql_server(attempt.required_user()?, secret));
    }
    if !target.is_encrypted {
        return Err(StoreError::new(
            StoreFault::WrongSettings,
            "enable TLS on the server, and write tls=verify-full: an access token needs encryption",
        ));
    }
    Ok(AuthMethod::aad_token(secret))
}

impl Target {
    fn host(&self) -> &str {
        self.server.split('\\').next().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_addresses_are_tried_at_once_unless_the_settings_forbid_it() {
        for (settings, expected) in [
            ("", true),
            ("MultiSubnetFailover=False", true),
            ("TransparentNetworkIPResolution=False", false),
            ("TransparentNetworkIPResolution=Disabled", false),
            (
                "TransparentNetworkIPResolution=no;MultiSubnetFailover=yes",
                true,
            ),
        ] {
            let url = format!("sqlserver:Server=db;User ID=app;tls=off;{settings}");
            let address = Address::of(&Config::from_url(&url).unwrap()).unwrap();
            assert_eq!(address.tries_all_addresses_at_once(), expected, "{url}");
        }
    }
}
