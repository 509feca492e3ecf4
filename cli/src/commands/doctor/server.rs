//! Connects to the store and runs all checks in order.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use tenure::blocking::{BlockingLocks, connect_config};
use tenure::{Config, Error, Event, Observer, ServerInfo, ServerKind, StoreInfo};

use super::probes::Probe;
use super::{Check, CheckStatus, cluster, connection, etcd, facts, failover, kubernetes};
use crate::store::SelectedStore;

/// A store that `tenure doctor` checks, and the connection to the store.
pub(super) struct CheckedStore {
    config: Config,
    locks: BlockingLocks,
    reports: Arc<ConnectionObserver>,
    connect_time: Duration,
}

/// What a store says about itself.
pub(super) struct Examination {
    pub(super) info: StoreInfo,
    pub(super) server: ServerInfo,
    /// When the store was asked, and when it answered.
    pub(super) times: (SystemTime, SystemTime),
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

/// How often a cluster or sentinels are asked, if a part of them has not answered.
const ATTEMPTS: u32 = 4;
const PAUSE_BETWEEN_ATTEMPTS: Duration = Duration::from_millis(250);

/// Connects to the store, and runs all checks. Creates no tables that PostgreSQL would publish, because that can stop its subscribers.
pub(super) fn check(store: &SelectedStore) -> Result<Vec<Check>, Error> {
    let config = store.config().clone();
    let has_tables = config
        .database()
        .is_some_and(|url| !url.has_session_locks());
    if config.store_kind() == "postgres" && has_tables {
        let store = CheckedStore::connect(config.clone().no_table_creation())?;
        let info = store.locks.store_info().ok();
        let publication = info.as_ref().and_then(facts::check_publication);
        match publication {
            Some(check) if check.status == CheckStatus::Fail => {
                return Ok(vec![store.check_connection(), check]);
            }
            // The table for results may still be missing.
            Some(_) => return Ok(store.run_checks()),
            None => {}
        }
    }
    Ok(CheckedStore::connect(config)?.run_checks())
}

impl CheckedStore {
    pub(super) fn connect(config: Config) -> Result<CheckedStore, Error> {
        let config = config.label("tenure-doctor");
        let config = config.reply_timeout(DEFAULT_REPLY_TIMEOUT);
        let reports = Arc::<ConnectionObserver>::default();
        let started_at = Instant::now();
        let locks = connect_config(&config.clone().observe(reports.clone()))?;
        Ok(CheckedStore {
            config,
            locks,
            reports,
            connect_time: started_at.elapsed(),
        })
    }

    fn server(&self) -> ServerInfo {
        // Only a connection to Redis or Valkey reports a server version, so do not wait for the version of other stores.
        match self.config.endpoint() {
            Some(_) => self.reports.server(),
            None => ServerInfo::default(),
        }
    }

    /// Asks the store about itself.
    pub(super) fn examine(&self) -> Result<Examination, Error> {
        let asked_at = SystemTime::now();
        let info = self.locks.store_info()?;
        Ok(Examination {
            times: (asked_at, SystemTime::now()),
            info,
            server: self.server(),
        })
    }

    /// Asks again if that can help: a cluster then uses another node, and a slow sentinel has had time to answer.
    fn examine_patiently(&self) -> Result<Examination, Error> {
        for _ in 1..ATTEMPTS {
            match self.examine() {
                Ok(found) if !failover::have_all_sentinels_answered(&found.info) => {}
                Err(error) if error.is_retryable() && self.config.endpoint().is_some() => {}
                result => return result,
            }
            thread::sleep(PAUSE_BETWEEN_ATTEMPTS);
        }
        self.examine()
    }

    /// Runs all checks.
    fn run_checks(&self) -> Vec<Check> {
        let mut checks = vec![self.check_connection()];
        let found = self.examine_patiently();
        let info = found.as_ref().ok().map(|found| &found.info);
        checks.extend(connection::check_encryption(&self.config, info));
        checks.extend(info.into_iter().flat_map(connection::check_hosts));
        match &found {
            Err(error) => checks.push(Check::fail(
                "server",
                error.to_string(),
                "run tenure doctor again",
            )),
            Ok(found) => checks.extend(self.check_facts(found)),
        }
        // The test locks could be in the part of a cluster that does not work, and each would wait for its timeout.
        let is_broken = |check: &Check| {
            check.status == CheckStatus::Fail && matches!(check.name, "nodes" | "slots")
        };
        if checks.iter().any(is_broken) {
            return checks;
        }
        if matches!(self.config.store_kind(), "sqlserver" | "oracle") {
            let text = "a frozen process keeps its locks until it continues, or until its session is killed";
            checks.push(Check::ok("freezes", text));
        }
        let probe = Probe::new(&self.locks, self.server());
        checks.extend(probe.measure_round_trips());
        checks.extend(probe.check_operations(&self.config));
        checks
    }

    fn check_facts(
        &self,
        Examination {
            info,
            server,
            times,
        }: &Examination,
    ) -> Vec<Check> {
        match (self.config.store_kind(), info.fact("topology")) {
            ("sqlite", _) => facts::check_sqlite_file(info),
            ("redis", Some("cluster")) => cluster::check(&self.config, info),
            ("redis", Some("sentinel")) => {
                let mut checks = facts::check_server(info, server, *times);
                checks.retain(|check| {
                    check.name != "replication" || check.status == CheckStatus::Fail
                });
                if info.fact("role") == Some("master") {
                    checks.extend(failover::check_primary(info));
                }
                checks.extend(failover::check_sentinels(info));
                checks
            }
            ("redis", _) => facts::check_server(info, server, *times),
            ("etcd", _) => etcd::check(info),
            ("kubernetes", _) => kubernetes::check(&self.config, info),
            _ => facts::check_database(info),
        }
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
        let endpoint = self.config.describe_servers().unwrap_or_default();
        let protocol = self.reports.server().protocol;
        Check::ok("reach", format!("{endpoint} in {ms} ms, RESP{protocol}"))
    }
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
