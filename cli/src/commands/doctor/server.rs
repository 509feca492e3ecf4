//! Runs all checks in order.

use std::thread;
use std::time::{Duration, Instant};

use tenure::{Error, ServerError, StoreInfo};
use tenure_client::internal::{describe_servers, replicas_of_url};

use super::advice::NEUTRAL_ADVICE;
use super::checked_store::{CheckedStore, Examination};
use super::probes::Probe;
use super::report::Report;
use super::{
    Check, CheckStatus, cluster, connection, database, etcd, failover, kubernetes, redis, sqlite,
    standby,
};
use crate::store::SelectedStore;
use crate::text::shown_path;

/// For how long a cluster or sentinels are asked again, if a part of them has not answered.
const PATIENCE: Duration = Duration::from_secs(2);
const PAUSE_BETWEEN_ATTEMPTS: Duration = Duration::from_millis(250);

/// Connects to the store, and runs all checks. Creates no tables that PostgreSQL would publish,
/// because that can stop its subscribers.
pub(super) fn check(store: &SelectedStore, report: &Report) -> Result<(), Error> {
    let config = store.config().clone();
    let has_tables = config
        .database()
        .is_some_and(|url| !url.has_session_locks());
    if config.store_kind() == "postgres" && has_tables {
        let store = CheckedStore::connect(config.clone().no_table_creation())?;
        let info = store.locks.store_info().ok();
        let publication = info.as_ref().and_then(database::check_publication);
        if let Some(check) = publication {
            match check.status {
                CheckStatus::Fail => {
                    report.extend([store.check_connection(), store.check_locks(), check])
                }
                // The table for results may still be missing.
                _ => store.run_checks(report),
            }
            return Ok(());
        }
    }
    CheckedStore::connect(config)?.run_checks(report);
    Ok(())
}

fn lacks_password(info: &StoreInfo) -> bool {
    let mut errors = info.refused.iter();
    errors.any(|(_, text)| ServerError::of(text.as_bytes()) == ServerError::NoAuth)
}

impl CheckedStore {
    /// Asks again if that can help: a cluster then uses another node, and a slow sentinel has had
    /// time to answer.
    fn examine_patiently(&self) -> Result<Examination, Error> {
        let started_at = Instant::now();
        loop {
            match self.examine() {
                result if started_at.elapsed() > PATIENCE => return result,
                Ok(found) if !failover::have_all_sentinels_answered(&found.info) => {}
                Err(error) if error.is_retryable() && self.config.endpoint().is_some() => {}
                result => return result,
            }
            thread::sleep(PAUSE_BETWEEN_ATTEMPTS);
        }
    }

    /// Runs all checks.
    fn run_checks(&self, checks: &Report) {
        checks.extend([self.check_connection(), self.check_locks()]);
        let probe = Probe::new(&self.locks, self.server(), &self.config);
        let mut found = self.examine_patiently();
        // A silent standby is still listed. The store learns of it from a commit that it misses.
        if found
            .as_ref()
            .is_ok_and(|it| standby::is_synchronous(&it.info))
            && !probe.can_commit()
        {
            found = self.examine_patiently();
        }

        // Ruvio answers the handshake without a login, and then refuses every command.
        if found.as_ref().is_ok_and(|it| lacks_password(&it.info)) {
            let fix = "add the password to the URL";
            return checks.push(Check::fail("server", "the server requires a password", fix));
        }

        let info = found.as_ref().ok().map(|found| &found.info);
        checks.extend(connection::check_encryption(&self.config, info));
        checks.extend(info.into_iter().flat_map(connection::check_hosts));
        match &found {
            Err(error) => {
                let check = Check::fail("server", error.to_string(), NEUTRAL_ADVICE);
                checks.push(check.caused_by(error));
                return cluster::explain_failure(&self.config, checks);
            }
            Ok(found) => checks.extend(self.check_facts(found)),
        }
        // The test locks could be in the part of a cluster that does not work, and each would wait
        // for its timeout.
        if checks.has_failed(&["seeds", "nodes", "slots"]) {
            return;
        }
        if matches!(self.config.store_kind(), "sqlserver" | "oracle") {
            let text = "a frozen process keeps its locks until it continues, or until its session \
                is killed";
            checks.push(Check::ok("freezes", text));
        }
        if let Some(check) = info.and_then(kubernetes::check_names) {
            return checks.push(check);
        }
        checks.extend(probe.measure_round_trips());
        probe.check_operations(&self.config, checks);
    }

    fn check_facts(
        &self,
        Examination {
            info,
            server,
            times,
        }: &Examination,
    ) -> Vec<Check> {
        let confirming = replicas_of_url(&self.config).map(u64::from);
        match (self.config.store_kind(), info.fact("topology")) {
            ("sqlite", _) => sqlite::check_sqlite_file(info, cfg!(target_os = "linux")),
            ("redis", Some("cluster")) => cluster::check(&self.config, info),
            ("redis", Some("sentinel")) => {
                let mut checks = redis::check_server(info, server, *times, confirming);
                checks.retain(|check| {
                    check.name != "replication" || check.status == CheckStatus::Fail
                });
                if info.fact("role") == Some("master") {
                    checks.extend(failover::check_primary(info, confirming));
                }
                checks.extend(failover::check_sentinels(info));
                checks
            }
            ("redis", _) => redis::check_server(info, server, *times, confirming),
            ("etcd", _) => etcd::check(info),
            ("kubernetes", _) => kubernetes::check(&self.config, info),
            _ => database::check_database(info),
        }
    }

    fn check_locks(&self) -> Check {
        let mut text = self.config.describe();
        // The URL of Kubernetes need not say where the locks are.
        if self.config.store_kind() == "kubernetes"
            && let Ok(info) = self.locks.store_info()
        {
            text = format!("{}: {text}", kubernetes::place(&info));
        }
        Check::ok("locks", text)
    }

    /// Describes the connection. This check always succeeds, because the process is already
    /// connected.
    fn check_connection(&self) -> Check {
        let ms = self.connect_time.as_millis();
        if let Some(path) = self.config.file() {
            return Check::ok("reach", format!("{} in {ms} ms", shown_path(path)));
        }
        if let Some(url) = self.config.database() {
            return Check::ok("reach", format!("{url} in {ms} ms"));
        }
        let endpoint = describe_servers(&self.config).unwrap_or_default();
        let protocol = self.reports.server().protocol;
        Check::ok("reach", format!("{endpoint} in {ms} ms, RESP{protocol}"))
    }
}
