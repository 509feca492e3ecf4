//! Runs all checks in order.

use std::thread;
use std::time::Duration;

use tenure::Error;

use super::checked_store::{CheckedStore, Examination};
use super::probes::Probe;
use super::{Check, CheckStatus, cluster, connection, etcd, facts, failover, kubernetes};
use crate::store::SelectedStore;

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
            Err(error) => checks.push(
                Check::fail("server", error.to_string(), "run tenure doctor again")
                    .caused_by(error),
            ),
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
