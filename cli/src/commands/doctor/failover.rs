//! Checks what happens to locks when a primary fails, in a cluster or behind sentinels.

use std::time::Duration;

use tenure::StoreInfo;

use super::Check;
use super::facts::{number, with_prefix};

/// The lease of a lock, unless the user sets another.
const DEFAULT_LEASE: Duration = Duration::from_secs(30);
/// A lock survives this part of its lease without its server.
const SURVIVED_PART: u32 = 3;
/// The recommended timeout of the servers, in milliseconds.
const GOOD_TIMEOUT_MS: u64 = 5_000;
/// With fewer sentinels, the loss of one prevents a failover.
const MIN_SENTINELS: usize = 3;

/// Compares the time that a cluster needs for a failover with the default lease.
pub(super) fn check_cluster_timeout(info: &StoreInfo) -> Check {
    match number(info, "cluster_node_timeout_ms") {
        // A node pings another after half the timeout. The election follows within about a second.
        Some(ms) => check_time("cluster-node-timeout", ms, (ms / 2).saturating_add(1_000)),
        None if info.fact("may_read_config").is_none() => Check::warn(
            "failover",
            "the server does not tell its settings with CONFIG GET, as is usual for a managed \
             service",
            format!(
                "check in the settings of the service that cluster-node-timeout is at most \
                 {GOOD_TIMEOUT_MS}, and cluster-require-full-coverage is no"
            ),
        ),
        None => Check::warn(
            "failover",
            "this user may not read cluster-node-timeout, and may lack +asking, which is needed \
             while a slot moves",
            format!(
                "allow +asking for this user, and check yourself that the timeout is at most \
                 {GOOD_TIMEOUT_MS}"
            ),
        ),
    }
}

/// Checks that a node keeps working while the slots of another node have no primary.
pub(super) fn check_coverage(info: &StoreInfo) -> Option<Check> {
    Some(match info.fact("cluster_require_full_coverage")? {
        "no" => Check::ok("coverage", "a failed primary affects only its own locks"),
        _ => Check::warn(
            "coverage",
            "if one primary fails and no replica takes over, the locks on all primaries are lost",
            "set cluster-require-full-coverage to no on all nodes",
        ),
    })
}

/// `further_ms` is how much longer than the timeout a failover takes.
fn check_time(setting: &str, timeout_ms: u64, further_ms: u64) -> Check {
    let needed = timeout_ms.saturating_add(further_ms).div_ceil(1_000);
    let survived = (DEFAULT_LEASE / SURVIVED_PART).as_secs();
    let text = format!(
        "takes about {needed} s ({setting} {timeout_ms}); a lock with the default lease survives \
         {survived} s"
    );
    if needed <= survived {
        return Check::ok("failover", text);
    }
    let lease = needed * u64::from(SURVIVED_PART);
    let fix = format!("set {setting} to {GOOD_TIMEOUT_MS}, or use leases of at least {lease} s");
    Check::warn("failover", text, fix)
}

/// Checks that a primary has a replica, and stops granting locks when it is cut off. The URL asks
/// for the confirmation of `confirming` replicas, or leaves that to the default rule.
pub(super) fn check_primary(info: &StoreInfo, confirming: Option<u64>) -> Vec<Check> {
    let Some(replicas) = number(info, "connected_slaves") else {
        return Vec::new();
    };
    let replication = match replicas {
        0 => Check::warn(
            "replication",
            "a primary has no replica, so nothing can take over its locks",
            "add a replica",
        ),
        _ => Check::ok("replication", "a replica can take over the locks"),
    };

    // The server reports this number only if `min-replicas-to-write` is set.
    let good = number(info, "min_slaves_good_slaves");
    let of_server = good.map_or(0, |_| number(info, "min_replicas_to_write").unwrap_or(1));
    // Both the server and the URL can demand replicas. The higher number counts.
    let (needed, setting) =
        (of_server, "min-replicas-to-write").max((confirming.unwrap_or(0), "the URL asks for"));

    // A failover turns one replica into the primary. So there must be one more than `needed`.
    let old_primary = match good.unwrap_or(replicas) {
        0 if needed == 0 => return vec![replication],
        good if good < needed => Check::fail(
            "old-primary",
            format!("a primary grants no locks, because it has fewer replicas than {setting}"),
            "start its replicas",
        ),
        good if good == needed => Check::warn(
            "old-primary",
            format!(
                "after a failover, the new primary has fewer replicas than {setting}, so it grants \
                 and renews no locks"
            ),
            format!(
                "give each primary at least {} replicas",
                needed.saturating_add(1)
            ),
        ),
        _ if confirming == Some(0) => Check::warn(
            "old-primary",
            "with replicas=0, a primary that is cut off grants locks, so a lock can have two holders",
            "remove replicas=0 from the URL, unless the locks must not wait for a replica",
        ),
        _ if info.fact("may_wait") == Some("no") => Check::warn(
            "old-primary",
            "this user may not send WAIT, so a primary that is cut off grants locks, and a lock can \
             have two holders",
            "allow +wait for this user",
        ),
        _ => Check::ok("old-primary", "stops granting locks when it is cut off"),
    };
    vec![replication, old_primary]
}

/// Returns whether each sentinel has named a primary.
pub(super) fn have_all_sentinels_answered(info: &StoreInfo) -> bool {
    let mut all = with_prefix(info, "sentinel ").chain(with_prefix(info, "found sentinel "));
    all.all(|(_, answer)| answer != NO_ANSWER)
}

const NO_ANSWER: &str = "no answer";
const MISSES_PROMOTION: &str = "a planned failover can lose locks";

/// Checks that the sentinels answer, agree, are enough, and act in time.
pub(super) fn check_sentinels(info: &StoreInfo) -> Vec<Check> {
    let primary = info.fact("primary").unwrap_or_default();
    let sentinels = Vec::from_iter(with_prefix(info, "sentinel "));
    let problems = sentinels.iter().filter(|(_, answer)| *answer != primary);
    let mut checks = Vec::from_iter(problems.map(|&(address, answer)| match answer {
        NO_ANSWER => Check::warn(
            "sentinels",
            format!("{address} does not answer, or does not know the primary"),
            "start it, and check its password and the name that it monitors",
        ),
        _ => Check::warn(
            "sentinels",
            format!("{address} names the primary {answer}, but the client uses {primary}"),
            "unless a failover is under way, check that the sentinels reach each other: clients of \
             two primaries take different locks",
        ),
    }));

    // The URL should name all sentinels, and there must be enough of them.
    let count = sentinels.len();
    let known = number(info, "other_sentinels").map_or(0, |others| others.saturating_add(1));
    if (count as u64) < known {
        checks.push(Check::warn(
            "sentinels",
            format!(
                "the URL names {count} of {known}, so a client may not notice that most are cut off"
            ),
            "name them all in the URL, if each has an address that stays",
        ));
        checks.extend(check_found_sentinels(info));
    } else if count < MIN_SENTINELS {
        checks.push(Check::warn(
            "sentinels",
            format!("the URL names only {count}; a client that reaches none misses a failover"),
            format!(
                "run at least {MIN_SENTINELS} sentinels on different machines, and name them all \
                 in the URL"
            ),
        ));
    }
    checks.extend(with_prefix(info, "not subscribed to ").map(|(address, _)| {
        Check::warn(
            "sentinels",
            format!("the client has no subscription at {address}, so {MISSES_PROMOTION}"),
            "allow +subscribe &+switch-master &+elected-leader for the user on the sentinels, and \
             do not set protocol=2",
        )
    }));

    if checks.is_empty() {
        checks.push(Check::ok(
            "sentinels",
            format!("all {count} name the primary {primary}"),
        ));
    }

    let timeout_ms = number(info, "down_after_ms");
    checks.extend(timeout_ms.map(|ms| check_time("down-after-milliseconds", ms, 2_000)));
    checks
}

/// Checks that the client hears the sentinels that the URL does not name.
fn check_found_sentinels(info: &StoreInfo) -> Vec<Check> {
    let unlisted = with_prefix(info, "no list from ").map(|(address, _)| {
        Check::warn(
            "sentinels",
            format!("{address} does not list the other sentinels, so {MISSES_PROMOTION}"),
            "allow +sentinel|sentinels for the user on the sentinels",
        )
    });
    let silent = with_prefix(info, "found sentinel ").filter(|(_, answer)| *answer == NO_ANSWER);
    let silent = silent.map(|(address, _)| {
        Check::warn(
            "sentinels",
            format!("the announced sentinel {address} does not answer or refuses the login, so {MISSES_PROMOTION}"),
            "give all sentinels the same login, and send SENTINEL FAILOVER only to one that all clients reach",
        )
    });
    unlisted.chain(silent).collect()
}

#[cfg(test)]
mod tests {
    use super::super::CheckStatus::{Fail, Ok, Warn};
    use super::super::facts::tests::info;
    use super::*;

    #[test]
    fn default_timeouts_of_the_servers_are_too_long_for_the_default_lease() {
        let cluster = |ms| check_cluster_timeout(&info(&[("cluster_node_timeout_ms", ms)]));
        let sentinels = |ms| {
            check_sentinels(&info(&[("down_after_ms", ms)]))
                .pop()
                .unwrap()
        };
        assert_eq!((cluster("5000").status, sentinels("5000").status), (Ok, Ok));
        assert_eq!(
            cluster("15000").fix.unwrap(),
            "set cluster-node-timeout to 5000, or use leases of at least 72 s"
        );
        assert_eq!(
            sentinels("30000").fix.unwrap(),
            "set down-after-milliseconds to 5000, or use leases of at least 96 s"
        );
    }

    #[test]
    fn sentinels_must_agree_and_be_three() {
        let facts = [
            ("primary", "p:1"),
            ("sentinel a:1", "p:1"),
            ("sentinel b:1", "q:1"),
        ];
        let checks = check_sentinels(&info(&facts));
        assert_eq!(checks.len(), 2);
        assert!(checks[0].detail.starts_with("b:1 names the primary q:1"));
        assert!(checks[1].detail.starts_with("the URL names only 2"));
    }

    #[test]
    fn client_must_hear_each_sentinel_that_can_promote() {
        let details = |more: &[_]| {
            let facts = [
                ("primary", "p:1"),
                ("other_sentinels", "2"),
                ("sentinel a:1", "p:1"),
            ];
            let checks = check_sentinels(&info(&[&facts, more].concat()));
            assert!(checks[0].detail.starts_with("the URL names 1 of 3"));
            Vec::from_iter(checks.into_iter().skip(1).map(|it| it.detail))
        };
        assert!(details(&[("found sentinel b:1", "p:1")]).is_empty());
        for (fact, start) in [
            (
                ("found sentinel b:1", NO_ANSWER),
                "the announced sentinel b:1",
            ),
            (("no list from a:1", "yes"), "a:1 does not list"),
            (
                ("not subscribed to a:1", "yes"),
                "the client has no subscription",
            ),
        ] {
            assert!(details(&[fact])[0].starts_with(start));
        }
    }

    #[test]
    fn default_rule_stops_an_old_primary_and_needs_no_spare_replica() {
        let status =
            |facts: &[_], confirming: Option<_>| check_primary(&info(facts), confirming)[1].status;
        let (replicas, good) = (("connected_slaves", "2"), "min_slaves_good_slaves");
        assert_eq!(status(&[("connected_slaves", "1")], None), Ok);
        assert_eq!(status(&[replicas, ("may_wait", "no")], None), Warn);
        let status = |facts: &[_], confirming| status(facts, Some(confirming));
        assert_eq!(
            [0, 1, 2, 3].map(|it| status(&[replicas], it)),
            [Warn, Ok, Warn, Fail]
        );
        assert_eq!(status(&[replicas, (good, "2")], 1), Ok);
        assert_eq!(status(&[replicas, (good, "0")], 0), Fail);
        assert_eq!(status(&[replicas, (good, "1")], 1), Warn);
        let needs_two = ("min_replicas_to_write", "2");
        assert_eq!(status(&[replicas, needs_two, (good, "2")], 1), Warn);
        assert_eq!(status(&[replicas, needs_two, (good, "1")], 1), Fail);
    }
}
