//! `tenure doctor`: checks whether a store is suitable for locks, and recommends fixes.

mod checked_store;
mod cluster;
mod connection;
mod database;
mod etcd;
mod facts;
mod failover;
mod kubernetes;
mod nodes;
mod probes;
mod redis;
mod report;
mod seeds;
mod server;
mod sqlite;
mod standby;
mod store_file;
mod writers;

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use tenure::{Config, ConnectionFault, Error, Failure, Reason};

use crate::duration::parse_duration;
use crate::exit::{self, ExitError};
use crate::output::format_duration;
use crate::print::{ColorArgs, Style, print, print_json};
use crate::store::{SelectedStore, StoreArgs};
use report::Report;

/// Check whether a store is fit for locks, and suggest fixes
#[derive(Debug, clap::Args)]
#[command(before_help = "Example: tenure doctor --store redis://db1/")]
#[command(max_term_width = 80)]
#[command(
    after_help = "Uses only locks whose names start with `tenure-doctor`. Exit status: 0 passed, \
        also with warnings; 1 a check failed, 69 store unavailable or time limit reached, \
        64 usage error."
)]
pub(crate) struct DoctorArgs {
    #[command(flatten)]
    store: StoreArgs,

    /// Stop after this time
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_duration)]
    time_limit: Duration,

    /// Print one JSON array
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    color: ColorArgs,
}

/// The result of one check.
struct Check {
    /// The name of the check. It stays the same in all versions, because it is part of the JSON
    /// output.
    name: &'static str,
    status: CheckStatus,
    detail: String,
    /// The recommended fix.
    fix: Option<String>,
    /// Whether the system has refused a thread or a socket that the check needs.
    is_refused_by_system: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CheckStatus {
    /// No problem was found.
    Ok,
    /// Locks work, but can fail in some situations.
    Warn,
    /// Locks do not work.
    Fail,
}

pub(crate) fn doctor(args: &DoctorArgs) -> Result<u8, ExitError> {
    let (checks, connection_status) = check_within_time_limit(args)?;
    // Without threads, the results say nothing about the store.
    if let Some(check) = checks.iter().find(|check| check.is_refused_by_system) {
        let advice = check
            .fix
            .as_ref()
            .filter(|fix| exit::is_advice_on_threads(fix));
        let text = advice.unwrap_or(&check.detail);
        return Err(ExitError::new(exit::OS_ERROR, "no-process", text));
    }
    if args.json {
        let checks_json: Vec<Value> = checks.iter().map(Check::json).collect();
        print_json(&checks_json.into())?;
    } else {
        let colored = args.color.is_enabled();
        let lines: String = checks.iter().map(|check| check.text(colored)).collect();
        print(&lines)?;
    }
    let has_failed = checks.iter().any(|check| check.status == CheckStatus::Fail);
    Ok(match connection_status {
        Some(exit::USAGE) => exit::USAGE,
        Some(_) => exit::UNAVAILABLE,
        None if has_failed => FAILED_CHECK_EXIT_STATUS,
        None => exit::SUCCESS,
    })
}

/// Runs the checks on another thread, so that nothing that hangs can keep this process from ending.
/// Also returns an exit status if the store could not be examined.
fn check_within_time_limit(args: &DoctorArgs) -> Result<(Vec<Check>, Option<u8>), ExitError> {
    let report = Report::default();
    let (sender, result) = channel();
    let shared = report.clone();
    let store = args.store.clone();
    thread::Builder::new()
        .name("tenure-doctor".to_owned())
        .spawn(move || drop(sender.send(check_store(&store, &shared))))
        .map_err(ExitError::no_thread)?;
    let result = result.recv_timeout(args.time_limit);
    let mut checks = report.take();
    let status = match result {
        Ok(status) => status?,
        Err(RecvTimeoutError::Disconnected) => {
            return Err(ExitError::new(exit::BUG, "bug", "a check has crashed"));
        }
        Err(RecvTimeoutError::Timeout) => {
            let step = checks
                .last()
                .map_or("while opening the store".to_owned(), |last| {
                    format!("in the check after `{}`", last.name)
                });
            let text = format!("stopped after {}, {step}", format_duration(args.time_limit));
            let fix = "find out why the store is slow or silent, or raise --time-limit";
            checks.push(Check::fail("time-limit", text, fix));
            Some(exit::UNAVAILABLE)
        }
    };
    Ok((checks, status))
}

/// Runs all checks. Returns an exit status if the client cannot connect.
fn check_store(args: &StoreArgs, report: &Report) -> Result<Option<u8>, ExitError> {
    let store = SelectedStore::find(args)?;
    let error = server::check(&store, report).err();
    if let Some(error) = &error {
        let check = check_from_connection_error(store.config(), error).caused_by(error);
        report.push(check);
        report.push(Check::ok("locks", store.config().describe()));
        cluster::explain_failure(store.config(), report);
    }
    report.extend(store_file::check(&store));
    Ok(error.map(|error| ExitError::from(error).status))
}

/// The exit status if a check fails.
const FAILED_CHECK_EXIT_STATUS: u8 = 1;

const SOCKET_ADVICE: &str =
    "check that the server is running, and check the path and the permissions of its socket";

/// Parts of the errors of clusters and sentinels, each with its fix.
const ADVICE_BY_TEXT: [(&str, &str); 5] = [
    (
        "run the 'cluster",
        "allow +cluster|slots +asking for this user, or on Ruvio +cluster",
    ),
    (
        "the cluster is down",
        "check the cluster with redis-cli --cluster check; each slot needs a primary",
    ),
    (
        "is no node of a cluster",
        "this is no cluster; write redis:// with one host, or redis+sentinel:// with the sentinels",
    ),
    (
        "No such master",
        "correct the name of the primary in the URL; SENTINEL MASTERS lists the names",
    ),
    (
        "unknown command 'SENTINEL'",
        "name the sentinels in the URL, not the servers; their default port is 26379",
    ),
];

/// Converts a connection error into a failed check. The output shows this check as `reach`.
fn check_from_connection_error(config: &Config, error: &Error) -> Check {
    let socket = connection::socket_path(config);
    let is_missing = socket.as_ref().is_some_and(|path| !path.exists());

    // If the login comes from a file or a command, the advice names that source. With sentinels,
    // a refusal can also be due to their own password.
    let concerns_login = match error {
        Error::Denied(_) => !config.has_sentinels(),
        Error::Unavailable(Reason::Failure { failure, .. }) => {
            *failure == Failure::Connection(ConnectionFault::NoCredentials)
        }
        _ => false,
    };
    if concerns_login && let Some(source) = exit::login_source() {
        return Check::fail(
            "reach",
            error.to_string(),
            format!("check the login from {source}"),
        );
    }

    // The errors of files and databases contain their own advice.
    if let Some((message, advice)) = message_and_advice(error) {
        let advice = match error {
            Error::Unavailable(_) if is_missing => SOCKET_ADVICE,
            _ => advice,
        };
        return Check::fail("reach", message, advice);
    }

    // Only the text identifies some errors of clusters and sentinels.
    let text = error.to_string();
    let known = ADVICE_BY_TEXT.iter().find(|(part, _)| text.contains(part));
    if let Some((_, advice)) = known {
        return Check::fail("reach", text, *advice);
    }

    let advice = match error {
        Error::Denied(_) if config.has_sentinels() => {
            "check the password of the servers before the @, and that of the sentinels in \
             sentinel_password; percent-encode them"
        }
        Error::Denied(_) => "check the user and the password in the URL, and percent-encode them",
        Error::Protocol(_) | Error::Unavailable(_) if socket.is_some() => SOCKET_ADVICE,
        Error::Protocol(_) => {
            "check the host and the port; if the server requires TLS, use rediss://"
        }
        Error::Misconfigured(_) => "change the URL or the settings of the server",
        _ => "check that the server is running, and check the host, the port and the firewall",
    };
    Check::fail("reach", text, advice)
}

/// Splits the text of an error into the problem and the advice on how to fix it. Returns `None`
/// unless the error comes from a file store or a database.
fn message_and_advice(error: &Error) -> Option<(&str, &str)> {
    let (Error::Unavailable(reason)
    | Error::Denied(reason)
    | Error::Misconfigured(reason)
    | Error::OutcomeUnknown(reason)) = error
    else {
        return None;
    };
    let Reason::Failure {
        failure: Failure::Connection(ConnectionFault::Store(_)),
        text: Some(text),
    } = reason
    else {
        return None;
    };

    // Before the server's own words, the advice can have several parts.
    if let Some((before, message)) = text.split_once(" says: ")
        && let Some((advice, _server)) = before.rsplit_once("; ")
    {
        return Some((message, advice));
    }
    let Some((advice, message)) = text.split_once("; ") else {
        return matches!(error, Error::Denied(_)).then_some(("a permission is missing", text));
    };
    Some((message, advice))
}

impl Check {
    fn ok(name: &'static str, detail: impl Into<String>) -> Check {
        Check {
            name,
            status: CheckStatus::Ok,
            detail: detail.into(),
            fix: None,
            is_refused_by_system: false,
        }
    }

    fn warn(name: &'static str, detail: impl Into<String>, fix: impl Into<String>) -> Check {
        Check {
            status: CheckStatus::Warn,
            fix: Some(fix.into()),
            ..Check::ok(name, detail)
        }
    }

    fn fail(name: &'static str, detail: impl Into<String>, fix: impl Into<String>) -> Check {
        Check {
            status: CheckStatus::Fail,
            ..Check::warn(name, detail, fix)
        }
    }

    /// Records the error because of which the check has not passed.
    fn caused_by(self, error: &Error) -> Check {
        Check {
            is_refused_by_system: exit::is_refusal_of_the_system(error),
            ..self
        }
    }

    fn json(&self) -> Value {
        json!({
            "check": self.name,
            "status": self.status.name(),
            "detail": self.detail,
            "fix": self.fix,
        })
    }

    fn text(&self, colored: bool) -> String {
        let style = match self.status {
            CheckStatus::Ok => Style::Good,
            CheckStatus::Warn => Style::Warning,
            CheckStatus::Fail => Style::Bad,
        };
        let painted_status = style.paint(&format!("{:<4}", self.status.name()), colored);
        let line = format!("{painted_status}  {:<13}  {}\n", self.name, self.detail);
        match &self.fix {
            Some(fix) => format!("{line}{:21}-> {fix}\n", ""),
            None => line,
        }
    }
}

impl CheckStatus {
    fn name(self) -> &'static str {
        match self {
            CheckStatus::Ok => "ok",
            CheckStatus::Warn => "warn",
            CheckStatus::Fail => "fail",
        }
    }
}
