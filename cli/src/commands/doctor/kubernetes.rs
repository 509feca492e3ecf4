//! Checks what the API server of Kubernetes reports about itself and about the account.

use std::time::Duration;

use tenure::{Config, StoreInfo};

use super::Check;
use super::facts::number;
use crate::output::format_duration;

/// Below this allowance, a small error of one API server's clock can end a lease early.
const MIN_ALLOWANCE: Duration = Duration::from_secs(5);

pub(super) fn check(config: &Config, info: &StoreInfo) -> Vec<Check> {
    let fact = |name| info.fact(name).unwrap_or("unknown");
    let tls = match (fact("is_certificate_checked"), fact("is_local")) {
        ("true", _) => Check::ok("tls", "the certificate is trusted"),
        (_, "true") => Check::ok("tls", "not needed on this machine"),
        _ => Check::warn(
            "tls",
            "no certificate is checked: another server could pose as this one",
            "give the cluster an https address and a certificate-authority in the kubeconfig",
        ),
    };
    let allowance = config
        .database()
        .and_then(|url| url.setting("max_clock_difference"));
    let allowance = allowance.and_then(|ms| ms.parse().ok());
    let difference = number(info, "clock_difference_ms").unwrap_or(0);
    vec![
        tls,
        Check::ok("version", format!("Kubernetes {}", fact("server_version"))),
        Check::ok("cluster", place(info)),
        check_rights(info.fact("missing_rights")),
        check_clock(
            allowance.map(Duration::from_millis),
            Duration::from_millis(difference),
        ),
    ]
}

pub(super) fn place(info: &StoreInfo) -> String {
    let fact = |name| info.fact(name).unwrap_or("unknown");
    format!("namespace {} at {}", fact("namespace"), fact("server"))
}

/// Returns what to report in place of the test locks, if the account could not use them.
pub(super) fn check_names(info: &StoreInfo) -> Option<Check> {
    let names = match info.fact("only_names") {
        Some(names) => format!("these Leases: {names}"),
        None if info.fact("missing_rights")?.contains("create") => "Leases that exist".into(),
        None => return None,
    };
    let text = format!("not tried; the account may use only {names}");
    Some(Check::ok("acquire", text))
}

fn check_rights(missing: Option<&str>) -> Check {
    let fix = "add these verbs to the account's Role";
    match missing {
        None => Check::ok("rights", "not checked; the server does not tell them"),
        Some("") => Check::ok("rights", "the account has all that it needs"),
        Some(verbs) if verbs.contains("update") => {
            Check::fail("rights", format!("the account may not {verbs} leases"), fix)
        }
        Some(verbs) if verbs.contains("create") => {
            let text = format!("the account may not {verbs} leases; create each Lease yourself");
            Check::warn("rights", text, fix)
        }
        Some(verbs) => {
            let effect = "waiters need list and watch to be woken, and old Leases stay without \
                list and delete";
            Check::warn(
                "rights",
                format!("the account may not {verbs} leases; {effect}"),
                fix,
            )
        }
    }
}

/// `difference` is that between this machine and the API server.
fn check_clock(allowance: Option<Duration>, difference: Duration) -> Check {
    let Some(allowance) = allowance else {
        let text = "no clock is trusted, so after a crash only a request that waits for a whole \
            lease gets the lock";
        let fix = "use --wait-overdue, or a --wait that is longer than the lease";
        return Check::warn("clock", text, fix);
    };
    let text = format!(
        "the clocks of the API servers must agree within {}",
        format_duration(allowance)
    );
    if allowance < MIN_ALLOWANCE {
        Check::warn(
            "clock",
            text,
            "remove max_clock_difference from the URL, unless there is only one API server",
        )
    } else if difference > allowance / 2 {
        let text = format!(
            "{text}, and this one differs from this machine by {}",
            format_duration(difference)
        );
        Check::warn(
            "clock",
            text,
            "find out which clock is wrong, and synchronize it",
        )
    } else {
        Check::ok("clock", text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::doctor::CheckStatus;

    #[test]
    fn clock_check_warns_of_no_allowance_a_small_one_and_a_wrong_clock() {
        let status = |allowance: Option<u64>, difference| {
            check_clock(
                allowance.map(Duration::from_secs),
                Duration::from_secs(difference),
            )
            .status
        };
        assert!(status(Some(60), 2) == CheckStatus::Ok);
        for (allowance, difference) in [(None, 0), (Some(1), 0), (Some(60), 40)] {
            assert!(status(allowance, difference) == CheckStatus::Warn);
        }
    }
}
