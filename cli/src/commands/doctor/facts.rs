//! Checks what a store reports about its own settings and state.

use std::time::{Duration, SystemTime};

use tenure::{ServerInfo, ServerKind, StoreInfo};

use super::Check;
use crate::output::format_duration;

/// The clock check warns if the server's clock and the local clock differ by more than this limit.
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_secs(1);
/// `tenure doctor` warns if the free disk space is below this limit. The SQLite file is small, but its journal can temporarily grow.
const MIN_FREE_BYTES: u64 = 16 << 20;
/// `tenure doctor` warns if a database accepts fewer new connections than this, or less than a tenth of its limit.
const MIN_FREE_CONNECTIONS: u64 = 10;
const MIN_REDIS_VERSION: (u16, u16) = (6, 2);
/// Before this patch of 6.2, scripts ignore `min-replicas-to-write`.
const MIN_REDIS_PATCH: u16 = 7;

/// Checks what a Redis or Valkey server reports about itself. `request_and_reply_times` says when `info` was requested and when it arrived.
/// The URL asks for the confirmation of `confirming` replicas.
pub(super) fn check_server(
    info: &StoreInfo,
    server: &ServerInfo,
    request_and_reply_times: (SystemTime, SystemTime),
    confirming: u64,
) -> Vec<Check> {
    let mut checks = vec![
        check_version(info, server),
        check_lock_commands(server),
        check_clock(info, request_and_reply_times),
    ];
    if info.refused.iter().any(|(fact, _)| &**fact != "TIME") {
        checks.push(Check::warn(
            "server",
            format!("this user has no permission to read the settings: {}", first_error_message(info)),
            "allow +info for this user, or check replication, maxmemory-policy and appendonly yourself",
        ));
    }
    checks.extend(check_replication(info, confirming));
    checks.extend(check_eviction(info));
    checks.extend(check_memory_for_results(info));
    checks.extend(check_persistence(info));
    checks
}

/// Checks what a database reports about itself.
pub(super) fn check_database(info: &StoreInfo) -> Vec<Check> {
    let version = info.fact("server_version").or(info.fact("version"));
    let mut checks = vec![Check::ok("version", version.unwrap_or_default())];
    checks.extend(check_connections(info));
    checks.extend(super::writers::check(info));
    checks.extend(super::standby::check(info));
    if info.fact("locks") == Some("session") {
        checks.extend(info.fact("database").map(|name| {
            Check::ok(
                "database",
                format!("{name}; clients of other databases take other locks"),
            )
        }));
        let text = "a lock is released when the connection of its holder ends, also if the server restarts";
        checks.push(Check::ok("persistence", text));
        return checks;
    }
    checks.push(check_durability(info));
    if info.fact("may_delete") == Some("no") {
        checks.push(Check::warn(
            "clean-up",
            "this user may not delete old rows, so the tables keep growing",
            "grant this user delete on tenure_locks, tenure_holders and tenure_queue",
        ));
    }
    checks.extend(info.fact("schema").map(|schema| match info.fact("other_schemas") {
        Some(others) => Check::warn(
            "schema",
            format!("{schema}; clients that use the tables in another schema do not see these locks: {others}"),
            "give all clients that share locks the same schema=NAME",
        ),
        None => Check::ok("schema", schema),
    }));
    checks.extend(check_publication(info));
    if number(info, "other_tables").is_some_and(|count| count > 0) {
        checks.push(Check::warn(
            "backups",
            "this database has other tables; by default, mariadb-dump and mysqldump lock all its tables, and every holder loses its lock",
            "dump with --single-transaction, or give the locks a database of their own",
        ));
    }
    if info.fact("notifications") == Some("no") {
        checks.push(Check::warn(
            "notifications",
            "a pooler drops notifications, so waiting clients poll",
            "connect directly to the database",
        ));
        checks.push(Check::warn(
            "pooler",
            "after a restart of the server, PgBouncer may wait 15 s before it connects again, and holders can lose their locks",
            "make sure that pgbouncer.ini has server_login_retry = 1",
        ));
    }
    checks
}

struct DurabilitySetting {
    name: &'static str,
    safe_value: &'static str,
    unsafe_values: &'static [&'static str],
}

const DURABILITY_SETTINGS: [DurabilitySetting; 3] = [
    DurabilitySetting {
        name: "fsync",
        safe_value: "on",
        unsafe_values: &["off"],
    },
    DurabilitySetting {
        name: "synchronous_commit",
        safe_value: "on",
        unsafe_values: &["off"],
    },
    DurabilitySetting {
        name: "innodb_flush_log_at_trx_commit",
        safe_value: "1",
        unsafe_values: &["0", "2"],
    },
];

fn check_durability(info: &StoreInfo) -> Check {
    let unsafe_setting = DURABILITY_SETTINGS.iter().find(|setting| {
        info.fact(setting.name)
            .is_some_and(|value| setting.unsafe_values.contains(&value))
    });
    match unsafe_setting {
        Some(setting) => Check::warn(
            "persistence",
            "after a crash, the server may have forgotten the latest locks",
            format!("set {} to {}", setting.name, setting.safe_value),
        ),
        None => Check::ok("persistence", "locks survive a crash of the server"),
    }
}

/// Warns if the server accepts only a few more connections.
fn check_connections(info: &StoreInfo) -> Option<Check> {
    let most = number(info, "max_connections")?;
    let reserved = number(info, "superuser_reserved_connections").unwrap_or(0);
    let free = most.saturating_sub(reserved + number(info, "used_connections")?);
    let text = format!("{free} of {most} are free");
    if free < MIN_FREE_CONNECTIONS.max(most / 10) {
        return Some(Check::warn(
            "connections",
            format!("only {text}; each process that holds or waits for a lock needs one"),
            "raise max_connections, use a pooler, or let fewer processes wait: see docs/recipes.md",
        ));
    }
    Some(Check::ok("connections", text))
}

/// Checks whether PostgreSQL publishes the tables for logical replication. Fails if it would publish tables that do not exist yet.
pub(super) fn check_publication(info: &StoreInfo) -> Option<Check> {
    let names = info.fact("publications")?;
    let cause = "a subscriber that lacks them stops at the first lock";
    let fix = "give the locks a database of their own, or run the SQL from `tenure schema` on each subscriber";
    Some(match info.fact("has_tables") {
        Some("no") => Check::fail(
            "publication",
            format!("{names} would publish the tables, so they were not created: {cause}"),
            format!("{fix} and then here"),
        ),
        _ => Check::warn(
            "publication",
            format!("{names} publishes the tables: {cause}"),
            fix,
        ),
    })
}

/// Checks that a failover keeps the locks of a primary with replicas. The text begins with `subject`.
pub(super) fn check_confirmations(subject: &str, replicas: u64, confirming: u64) -> Check {
    let enough = enough_confirmations(replicas);
    if confirming >= enough {
        return Check::ok(
            "replication",
            format!("{subject}each lock is confirmed by {confirming} of the replicas"),
        );
    }
    Check::warn(
        "replication",
        format!("{subject}a failover can lose locks"),
        format!(
            "if two jobs at once would do harm, add replicas={enough} to the URL; fences alone are not enough: see docs/failures.md"
        ),
    )
}

/// With so many replicas, a primary has a majority of the servers.
pub(super) fn enough_confirmations(replicas: u64) -> u64 {
    replicas.div_ceil(2)
}

pub(super) fn number(info: &StoreInfo, name: &str) -> Option<u64> {
    info.fact(name)?.parse().ok()
}

/// Returns the facts whose names begin with `prefix`, each with the rest of its name.
pub(super) fn with_prefix<'a>(
    info: &'a StoreInfo,
    prefix: &'a str,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    let facts = info.facts.iter();
    facts.filter_map(move |(name, value)| Some((name.strip_prefix(prefix)?, &**value)))
}

/// Splits an address in a fact into its host and its port.
pub(super) fn split_address(address: &str) -> (&str, u16) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    (host.trim_matches(['[', ']']), port.parse().unwrap_or(0))
}

/// Checks the SQLite file that contains the locks. The file is always on a local disk, because Tenure refuses to open a file on a network
/// file system.
pub(super) fn check_sqlite_file(info: &StoreInfo) -> Vec<Check> {
    let version = info.fact("sqlite_version").unwrap_or_default();
    let mode = info.fact("file_mode").unwrap_or_default();
    let mut checks = vec![Check::ok("version", format!("SQLite {version}"))];
    // The last digit of the mode contains the permissions of other users.
    checks.push(match mode.chars().last() {
        Some('2' | '3' | '6' | '7') => Check::warn(
            "file",
            format!("every user of this machine can write to it (mode {mode})"),
            "run chmod o-w: a user who can write to the file can release any lock",
        ),
        _ => Check::ok("file", format!("on a local disk, mode {mode}")),
    });
    if info.fact("mounted_alone") == Some("yes") {
        checks.push(Check::warn(
            "mount",
            "the file is mounted without its folder: the host and other containers can get the same locks, and damage it",
            "mount the folder that contains the file",
        ));
    }
    checks.push(match info.fact("journal_mode") {
        Some("wal") => Check::ok("journal", "write-ahead log"),
        other => Check::warn(
            "journal",
            format!(
                "mode {}: readers wait for writers",
                other.unwrap_or("unknown")
            ),
            "set journal_mode to wal while no process uses the file",
        ),
    });
    let free_bytes = info
        .fact("free_bytes")
        .and_then(|bytes| bytes.parse::<u64>().ok());
    checks.extend(free_bytes.map(|bytes| {
        let text = format!("{} MB are free", bytes >> 20);
        if bytes < MIN_FREE_BYTES {
            return Check::warn(
                "space",
                text,
                "free some disk space: on a full disk, new locks may be refused",
            );
        }
        Check::ok("space", text)
    }));
    let clock_step_us = info
        .fact("clock_step_us")
        .and_then(|us| us.parse::<i64>().ok());
    checks.push(match clock_step_us {
        Some(us) => {
            let amount = format_duration(Duration::from_micros(us.unsigned_abs()));
            let direction = if us < 0 { "back" } else { "forwards" };
            Check::warn(
                "clock",
                format!("this machine's clock was set {direction} by {amount} while locks were held"),
                "let chrony or ntpd adjust the clock gradually, or set it while no locks are held: it decides when leases expire",
            )
        }
        None => Check::ok("clock", "no jumps while locks were held"),
    });
    checks.push(Check::ok("persistence", "locks survive a restart"));
    checks
}

fn check_version(info: &StoreInfo, server: &ServerInfo) -> Check {
    let exact_version = info.fact("valkey_version").or(info.fact("redis_version"));
    let short_version = server
        .version
        .map(|(major, minor)| format!("{major}.{minor}"));
    let version = exact_version
        .map(str::to_owned)
        .or(short_version)
        .unwrap_or_default();
    let patch = version
        .split('.')
        .nth(2)
        .and_then(|patch| patch.parse::<u16>().ok());
    let text = format!("{} {version}", software_name(server.server_kind));
    match (server.server_kind, server.version) {
        (ServerKind::Redis, Some(version)) if version < MIN_REDIS_VERSION => {
            Check::fail("version", text, "use Redis 6.2.7 or newer, or Valkey")
        }
        (ServerKind::Redis, Some(MIN_REDIS_VERSION))
            if patch.is_some_and(|patch| patch < MIN_REDIS_PATCH) =>
        {
            let fix =
                "use Redis 6.2.7 or newer: in this version, scripts ignore min-replicas-to-write";
            Check::warn("version", text, fix)
        }
        _ => Check::ok("version", text.trim_end().to_owned()),
    }
}

/// Reports which commands the client uses to renew and release locks on this server. `docs/wire.md` lists the same commands.
fn check_lock_commands(server: &ServerInfo) -> Check {
    let has_version = |minimum| server.version.is_some_and(|version| version >= minimum);
    let (renewal, release) = match server.server_kind {
        ServerKind::Redis if has_version((8, 4)) => ("a script", "DELEX"),
        ServerKind::Valkey if has_version((9, 0)) => ("SET IFEQ", "DELIFEQ"),
        ServerKind::Valkey if has_version((8, 1)) => ("SET IFEQ", "a script"),
        _ => ("a script", "a script"),
    };
    let text = format!("renews with {renewal}, releases with {release}");
    Check::ok("dialect", text)
}

fn check_clock(info: &StoreInfo, (query_start, query_end): (SystemTime, SystemTime)) -> Check {
    let Some(clock) = info.clock else {
        let text = "this user has no permission to read the server's clock";
        return Check::warn(
            "clock",
            text,
            "allow +time for this user; fencing tokens need it",
        );
    };
    // The server read its clock at an unknown moment between `query_start` and `query_end`. Only a time outside that range shows that the
    // clocks differ.
    let behind = query_start.duration_since(clock).unwrap_or_default();
    let ahead = clock.duration_since(query_end).unwrap_or_default();
    let (difference, relation) = if behind > ahead {
        (behind, "behind")
    } else {
        (ahead, "ahead of")
    };
    if difference > MAX_CLOCK_DIFFERENCE {
        let text = format!(
            "the server's clock is {} {relation} this host's",
            format_duration(difference)
        );
        let fix = "run NTP on both hosts; only fencing tokens depend on the server's clock";
        return Check::warn("clock", text, fix);
    }
    Check::ok("clock", "differs by less than 1 s from this host's clock")
}

fn check_replication(info: &StoreInfo, confirming: u64) -> Option<Check> {
    let role = info.fact("role")?;
    if role != "master" {
        let text = "this is a replica, which cannot grant locks";
        let fix = "connect to the primary";
        return Some(Check::fail("replication", text, fix));
    }
    let replicas = number(info, "connected_slaves").unwrap_or(0);
    if replicas == 0 {
        return Some(Check::ok("replication", "a primary without replicas"));
    }
    let replica_facts = info.facts.iter().filter(|(name, _)| {
        let digits = name.strip_prefix("slave");
        digits.is_some_and(|digits| digits.parse::<u16>().is_ok())
    });
    let lags =
        replica_facts.filter_map(|(_, text)| text.rsplit_once("lag=")?.1.parse::<u64>().ok());
    let lag = lags.max().unwrap_or_default();
    let subject = format!("a primary (replicas: {replicas}, the slowest {lag} s behind): ");
    Some(check_confirmations(&subject, replicas, confirming))
}

fn check_eviction(info: &StoreInfo) -> Option<Check> {
    let policy = info.fact("maxmemory_policy")?;
    let memory_limit = info.fact("maxmemory").unwrap_or("0");
    if policy == "noeviction" {
        return Some(Check::ok("eviction", "none (maxmemory-policy noeviction)"));
    }
    let fix = "set maxmemory-policy to noeviction, or use a separate server for locks";
    Some(match memory_limit {
        "0" => Check::ok(
            "eviction",
            format!(
                "none, because maxmemory is 0; with a limit, maxmemory-policy {policy} would delete locks"
            ),
        ),
        _ => Check::warn(
            "eviction",
            format!("the server deletes locks when its memory is full: maxmemory-policy {policy}"),
            fix,
        ),
    })
}

/// Locks are few and short-lived, but the results of `once` can fill any limit.
fn check_memory_for_results(info: &StoreInfo) -> Option<Check> {
    info.fact("maxmemory").filter(|limit| *limit != "0")?;
    let effect = match info.fact("maxmemory_policy")? {
        "noeviction" => "refuses new locks",
        _ => "deletes locks and results",
    };
    Some(Check::warn(
        "once-memory",
        format!("if the results of `once` fill maxmemory, the server {effect}"),
        "if you store many results, leave room for them, or use a separate server: see docs/redis.md",
    ))
}

fn check_persistence(info: &StoreInfo) -> Option<Check> {
    let has_append_only_file = info.fact("aof_enabled")? == "1";
    let can_write_file = info
        .fact("aof_last_write_status")
        .is_none_or(|status| status == "ok");
    Some(match (has_append_only_file, can_write_file) {
        (true, true) => Check::ok("persistence", "append-only file"),
        (true, false) => Check::fail(
            "persistence",
            "the server cannot write its append-only file, and refuses all writes",
            "free disk space on the server, and check its log",
        ),
        (false, _) => Check::warn(
            "persistence",
            "the server forgets locks when it restarts",
            "set appendonly to yes; to keep every lock, also set appendfsync to always",
        ),
    })
}

/// Returns the error message for the first query that the server refused. Skips `TIME`, which [`check_clock`] reports separately.
fn first_error_message(info: &StoreInfo) -> String {
    let refused = info.refused.iter();
    let refused = refused.filter(|(fact, _)| &**fact != "TIME");
    let first_message = refused.map(|(_, message)| &**message).next();
    first_message.unwrap_or_default().to_owned()
}

/// Returns the name of the server software, for messages.
fn software_name(server_kind: ServerKind) -> &'static str {
    match server_kind {
        ServerKind::Redis => "Redis",
        ServerKind::Valkey => "Valkey",
        _ => "unknown server",
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::CheckStatus;
    use super::*;
    use std::time::UNIX_EPOCH;

    pub(in crate::commands::doctor) fn info(facts: &[(&str, &str)]) -> StoreInfo {
        let mut info = StoreInfo::default();
        let facts = facts
            .iter()
            .map(|(name, value)| ((*name).into(), (*value).into()));
        info.facts = facts.collect();
        info
    }

    #[test]
    fn clock_check_tolerates_a_slow_reply() {
        let at = |ms| UNIX_EPOCH + Duration::from_millis(ms);
        let status = |server, request_and_reply_times| {
            let mut info = info(&[]);
            info.clock = Some(at(server));
            check_clock(&info, request_and_reply_times).status
        };
        assert_eq!(status(5_000, (at(4_000), at(6_000))), CheckStatus::Ok);
        // By the local clock, this query starts at 4 s and ends at 60 s. The server's time (5 s) is in that range, so the check passes.
        assert_eq!(status(5_000, (at(4_000), at(60_000))), CheckStatus::Ok);
        assert_eq!(status(7_100, (at(4_000), at(6_000))), CheckStatus::Warn);
        assert_eq!(status(2_900, (at(4_000), at(6_000))), CheckStatus::Warn);
        assert_eq!(
            check_clock(&info(&[]), (at(0), at(0))).status,
            CheckStatus::Warn
        );
    }

    #[test]
    fn doctor_skips_checks_for_which_the_server_reports_no_data() {
        let no_facts = info(&[]);
        assert!(check_replication(&no_facts, 0).is_none() && check_eviction(&no_facts).is_none());
        assert!(check_persistence(&no_facts).is_none());
    }

    #[test]
    fn doctor_reports_the_slowest_replica() {
        let info = info(&[
            ("role", "master"),
            ("connected_slaves", "2"),
            ("slave0", "ip=::1,port=1,state=online,offset=1,lag=3"),
            ("slave1", "ip=::1,port=2,state=online,offset=1,lag=1"),
            ("slave_read_only", "1"),
        ]);
        let check = check_replication(&info, 0).unwrap();
        assert_eq!(check.status, CheckStatus::Warn);
        assert!(
            check.detail.contains("replicas: 2, the slowest 3 s behind"),
            "{}",
            check.detail
        );
    }

    #[test]
    fn doctor_warns_about_low_disk_space_and_loose_file_permissions() {
        let problems = |facts: &[(&str, &str)]| {
            let checks = check_sqlite_file(&info(facts));
            let problems = checks
                .iter()
                .filter(|check| check.status != CheckStatus::Ok);
            problems.map(|check| check.name).collect::<Vec<_>>()
        };
        let healthy = [
            ("journal_mode", "wal"),
            ("file_mode", "600"),
            ("free_bytes", "99999999"),
        ];
        assert_eq!(problems(&healthy), Vec::<&str>::new());
        let with_clock_step = [&healthy[..], &[("clock_step_us", "-3600000000")]].concat();
        assert_eq!(problems(&with_clock_step), ["clock"]);
        let unhealthy = [
            ("journal_mode", "delete"),
            ("file_mode", "666"),
            ("free_bytes", "9"),
        ];
        assert_eq!(problems(&unhealthy), ["file", "journal", "space"]);
    }

    #[test]
    fn doctor_warns_about_a_database_that_may_lose_locks() {
        let problems = |facts: &[(&str, &str)]| {
            let checks = check_database(&info(facts));
            let problems = checks
                .iter()
                .filter(|check| check.status != CheckStatus::Ok);
            problems.map(|check| check.name).collect::<Vec<_>>()
        };
        let healthy = [
            ("fsync", "on"),
            ("synchronous_commit", "on"),
            ("notifications", "yes"),
        ];
        assert_eq!(problems(&healthy), Vec::<&str>::new());
        assert_eq!(problems(&[("synchronous_commit", "off")]), ["persistence"]);
        assert_eq!(
            problems(&[("notifications", "no")]),
            ["notifications", "pooler"]
        );
        assert_eq!(problems(&[("synchronous_standby", "missing")]), ["standby"]);
        assert_eq!(problems(&[("other_tables", "0")]), Vec::<&str>::new());
        assert_eq!(problems(&[("other_tables", "3")]), ["backups"]);
        let with_used = |used| problems(&[("max_connections", "20"), ("used_connections", used)]);
        assert_eq!(with_used("10"), Vec::<&str>::new());
        assert_eq!(with_used("11"), ["connections"]);
        let setting = "innodb_flush_log_at_trx_commit";
        assert_eq!(problems(&[(setting, "1")]), Vec::<&str>::new());
        assert_eq!(problems(&[(setting, "2")]), ["persistence"]);
    }

    #[test]
    fn persistence_check_fails_if_redis_cannot_write_its_append_only_file() {
        let info = info(&[("aof_enabled", "1"), ("aof_last_write_status", "err")]);
        assert_eq!(check_persistence(&info).unwrap().status, CheckStatus::Fail);
    }
}
