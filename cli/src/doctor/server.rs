//! Connects to the store and runs all checks in order.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use tenure::blocking::{BlockingLocks, connect_config};
use tenure::runtime::Endpoint;
use tenure::{Config, Error, Event, Observer, ServerInfo, ServerKind};

use super::probes::Probe;
use super::{Check, facts};
use crate::store::SelectedStore;

/// A store that `tenure doctor` checks, and the connection to the store.
pub(super) struct CheckedStore {
    config: Config,
    locks: BlockingLocks,
    reports: Arc<ConnectionObserver>,
    connect_time: Duration,
    is_tls: bool,
}

/// Collects the client's connection events. They are delivered asynchronously, so an event can arrive shortly after `connect` has returned.
#[derive(Default)]
pub(super) struct ConnectionObserver {
    reported: Mutex<ConnectionDetails>,
    changed: Condvar,
}

#[derive(Default)]
struct ConnectionDetails {
    server: Option<ServerInfo>,
    notification_problem: Option<String>,
}

/// How long to wait for a connection event from the client.
const CONNECTION_EVENT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for the reply to a request.
const DEFAULT_REPLY_TIMEOUT: Duration = Duration::from_secs(2);

impl CheckedStore {
    pub(super) fn connect(store: &SelectedStore) -> Result<CheckedStore, Error> {
        let config = store.config().clone().label("tenure-doctor");
        let config = config.reply_timeout(DEFAULT_REPLY_TIMEOUT);
        let reports = Arc::<ConnectionObserver>::default();
        let started_at = Instant::now();
        let locks = connect_config(&config.clone().observe(reports.clone()))?;
        Ok(CheckedStore {
            config,
            locks,
            reports,
            connect_time: started_at.elapsed(),
            is_tls: store.is_tls(),
        })
    }

    /// Runs all checks.
    pub(super) fn run_checks(&self) -> Vec<Check> {
        // Only a connection to Redis or Valkey reports a server version, so do not wait for the version of other stores.
        let server = match self.config.endpoint() {
            Some(_) => self.reports.server(),
            None => ServerInfo::default(),
        };
        let mut checks = vec![self.check_connection()];
        checks.extend(self.check_encryption());
        let query_start = SystemTime::now();
        match self.locks.store_info() {
            Err(error) => checks.push(Check::fail(
                "server",
                error.to_string(),
                "run tenure doctor again",
            )),
            Ok(store_info) if self.config.file().is_some() => {
                checks.extend(facts::check_sqlite_file(&store_info));
            }
            Ok(store_info) if self.config.database().is_some() => {
                checks.extend(facts::check_database(&store_info));
            }
            Ok(store_info) => {
                let request_and_reply_times = (query_start, SystemTime::now());
                checks.extend(facts::check_server(
                    &store_info,
                    &server,
                    request_and_reply_times,
                ));
            }
        }
        let probe = Probe::new(&self.locks, server);
        checks.extend(probe.measure_round_trips());
        checks.extend(probe.check_operations(&self.config));
        checks
    }

    /// Describes the connection. This check always succeeds, because the process is already connected.
    fn check_connection(&self) -> Check {
        let ms = self.connect_time.as_millis();
        if let Some(path) = self.config.file() {
            return Check::ok("reach", format!("{} in {ms} ms", path.display()));
        }
        if let Some(url) = self.config.database() {
            return Check::ok("reach", format!("{url} in {ms} ms"));
        }
        let endpoint = self.config.endpoint();
        let endpoint = endpoint.map(ToString::to_string).unwrap_or_default();
        let protocol = self.reports.server().protocol;
        Check::ok("reach", format!("{endpoint} in {ms} ms, RESP{protocol}"))
    }

    /// Checks that the connection is encrypted if the server is on another machine. Returns `None` for files and databases.
    fn check_encryption(&self) -> Option<Check> {
        Some(match self.config.endpoint()? {
            _ if self.is_tls => Check::ok("tls", "the certificate is trusted"),
            Endpoint::Tcp { host, .. } if is_loopback(host) => {
                Check::ok("tls", "not needed on this machine")
            }
            Endpoint::Tcp { .. } => Check::warn(
                "tls",
                "passwords and owner tokens are sent unencrypted",
                "enable TLS on the server, and use a rediss:// URL",
            ),
            _ => Check::ok("tls", "not needed for a Unix socket"),
        })
    }
}

fn is_loopback(host: &str) -> bool {
    let address = host.parse::<std::net::IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

impl ConnectionObserver {
    pub(super) fn server(&self) -> ServerInfo {
        self.wait(|reported| reported.server).unwrap_or_default()
    }

    /// Returns why notifications do not work, or `None` if the client has reported no problem so far.
    pub(super) fn notification_problem(&self) -> Option<String> {
        let reported = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        reported.notification_problem.clone()
    }

    /// Waits until the client reports why notifications do not work. Returns `None` if no report arrives in time.
    pub(super) fn wait_for_notification_problem(&self) -> Option<String> {
        self.wait(|reported| reported.notification_problem.clone())
    }

    /// Waits up to [`CONNECTION_EVENT_TIMEOUT`] until `select` returns `Some`.
    fn wait<T>(&self, select: impl Fn(&ConnectionDetails) -> Option<T>) -> Option<T> {
        let reported = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        let result =
            self.changed
                .wait_timeout_while(reported, CONNECTION_EVENT_TIMEOUT, |reported| {
                    select(reported).is_none()
                });
        let (reported, _) = result.unwrap_or_else(PoisonError::into_inner);
        select(&reported)
    }
}

impl Observer for ConnectionObserver {
    fn event(&self, event: &Event<'_>) {
        let mut reported = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        match event {
            Event::Connected(info) => reported.server = Some(**info),
            Event::NoNotifications(why) => reported.notification_problem = Some(why.to_string()),
            _ => {}
        }
        self.changed.notify_all();
    }
}

/// Returns the name of the server software, for messages.
pub(super) fn software_name(server_kind: ServerKind) -> &'static str {
    match server_kind {
        ServerKind::Redis => "Redis",
        ServerKind::Valkey => "Valkey",
        _ => "unknown server",
    }
}
