//! Turns an error into the problem and the fix that `tenure doctor` shows.

use tenure::{
    Config, ConnectionFault, Error, ErrorText, Failure, Reason, ServerError, UnsuitableServer,
};
use tenure_client::internal::has_sentinels;

use super::{Check, connection};
use crate::exit;

pub(super) const NEUTRAL_ADVICE: &str = "fix this problem, and run tenure doctor again";
const SOCKET_ADVICE: &str =
    "check that the server is running, and check the path and the permissions of its socket";

/// Converts a connection error into a failed check. The output shows this check as `reach`.
pub(super) fn check_of_failed_connection(config: &Config, error: &Error) -> Check {
    let socket = connection::socket_path(config);
    let is_missing = socket.as_ref().is_some_and(|path| !path.exists());

    // If the login comes from a file or a command, the advice names that source. With sentinels,
    // a refusal can also be due to their own password.
    let concerns_login = match error {
        Error::Denied(_) => !has_sentinels(config),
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

    let advice = advice_on_topology(error).unwrap_or(match error {
        Error::Denied(_) if has_sentinels(config) => {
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
    });
    Check::fail("reach", error.to_string(), advice)
}

/// Returns the fix for an error of a cluster or of sentinels.
fn advice_on_topology(error: &Error) -> Option<&'static str> {
    use ConnectionFault::Handshake;
    use Failure::{Connection, Server};

    match failure_of(error)? {
        (Server(ServerError::ClusterDown) | Connection(Handshake(ServerError::ClusterDown)), _) => {
            Some("check the cluster with redis-cli --cluster check; each slot needs a primary")
        }
        (Connection(ConnectionFault::UnsuitableServer(UnsuitableServer::NoCluster)), _) => Some(
            "this is no cluster; write redis:// with one host, or redis+sentinel:// with the \
             sentinels",
        ),
        (Connection(Handshake(ServerError::UnknownPrimary)), _) => {
            Some("correct the name of the primary in the URL; SENTINEL MASTERS lists the names")
        }
        (Connection(Handshake(ServerError::NoSentinel)), _) => {
            Some("name the sentinels in the URL, not the servers; their default port is 26379")
        }
        (Server(_) | Connection(Handshake(_)), Some(reply))
            if reply.contains("run the 'cluster") =>
        {
            Some("allow +cluster|slots +asking for this user, or on Ruvio +cluster")
        }
        _ => None,
    }
}

/// Returns the failure behind an error, and the text of the server, the store or the system.
fn failure_of(error: &Error) -> Option<(Failure, Option<&ErrorText>)> {
    match error {
        Error::Unavailable(Reason::Failure { failure, text })
        | Error::Denied(Reason::Failure { failure, text })
        | Error::Misconfigured(Reason::Failure { failure, text })
        | Error::OutcomeUnknown(Reason::Failure { failure, text }) => {
            Some((*failure, text.as_ref()))
        }
        _ => None,
    }
}

/// Returns the problem and the advice on how to fix it, if the error comes from a file store or a
/// database.
pub(super) fn message_and_advice(error: &Error) -> Option<(&str, &str)> {
    let (Failure::Connection(ConnectionFault::Store(_)), Some(text)) = failure_of(error)? else {
        return None;
    };
    Some((text.problem(), text.advice().unwrap_or(NEUTRAL_ADVICE)))
}

/// Returns the message of an error. If the server has denied access, the result is `refused: `
/// followed by the server's own text.
pub(super) fn message(error: &Error) -> String {
    let of_store = message_and_advice(error).map(|(message, _)| message);
    match (error, of_store.or(reply_in(error))) {
        (Error::Denied(_), Some(message)) => format!("refused: {message}"),
        _ => of_store.map_or_else(|| error.to_string(), str::to_owned),
    }
}

/// Returns advice for an error. If the server has denied access, the advice says which commands or
/// keys to allow for this user.
pub(super) fn advice_for(error: &Error, permissions: &str) -> String {
    if let Some((_, advice)) = message_and_advice(error) {
        return advice.to_owned();
    }
    if !matches!(error, Error::Denied(_)) {
        return NEUTRAL_ADVICE.to_owned();
    }
    let reply = reply_in(error).unwrap_or_default();
    let command = reply
        .split_once("run the '")
        .and_then(|(_, rest)| rest.split_once('\''));
    match command {
        Some((command, _)) => {
            format!("allow +{command} for this user; it needs {permissions}")
        }
        None if reply.contains("key") => {
            format!(
                "allow the keys, such as ~lock:* for the prefix `lock:`, and the commands \
                 {permissions}"
            )
        }
        None => permission_advice(permissions),
    }
}

fn reply_in(error: &Error) -> Option<&str> {
    Some(failure_of(error)?.1?)
}

pub(super) fn permission_advice(permissions: &str) -> String {
    format!("allow {permissions} for this user: see docs/permissions.md")
}
