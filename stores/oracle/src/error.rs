//! The errors of the store.
//!
//! An error of a call with the fault [`Io`] ends the session.

use oracledb::{Error, ErrorKind};
use tenure_client::StoreFault::{self, Busy, Denied, Full, Io, Unknown, Unusable, WrongSettings};
use tenure_client::engine::StoreError;

const UNREACHABLE: &str = "check that the server is running and can be reached";
const NOT_PRIMARY: &str = "connect to the primary database";

/// Converts an error of the driver.
pub(crate) fn of(error: Error) -> StoreError {
    let text = error.to_string();
    let (fault, advice) = match error.kind() {
        ErrorKind::DbError(error) => of_server(error.code(), &text),
        // A listener also says this while its database starts.
        ErrorKind::InvalidServiceName(..) | ErrorKind::InvalidSid(..) => (
            Io,
            "check the service name or SID in the URL, and that the database is open",
        ),
        ErrorKind::ServerVersionNotSupported => (Unusable, "use Oracle 12.1 or newer"),
        ErrorKind::WalletUnreadable(_)
        | ErrorKind::WalletPrivateKeyInvalid(_)
        | ErrorKind::WalletPasswordMissingOrInvalid(..)
        | ErrorKind::PemFileOperation
        | ErrorKind::TlsOperation => (
            WrongSettings,
            "check wallet_password, and the file ewallet.pem in the folder wallet_location",
        ),
        // The driver has only the text of an error in the TLS handshake.
        ErrorKind::StreamOperation if text.contains("invalid peer certificate") => (
            WrongSettings,
            "use the host name in the server's certificate, and set wallet_location to a folder \
             whose ewallet.pem has its authority and no key",
        ),
        ErrorKind::StreamOperation if text.contains("received corrupt message") => {
            (WrongSettings, "use the port on which the server speaks TLS")
        }
        _ => (Io, UNREACHABLE),
    };
    let text = text.trim_end().replace('\n', " ");
    StoreError::advised(fault, advice, text)
}

pub(crate) fn is_wrong_password(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::DbError(error) if matches!(error.code(), 1005 | 1017))
}

fn of_server(code: usize, text: &str) -> (StoreFault, &'static str) {
    match code {
        // Without the privilege, the package looks undeclared.
        6550 if text.contains("PLS-00201") || text.contains("PLS-00904") => (
            Denied,
            "ask an administrator to run: grant execute on sys.dbms_lock to USER",
        ),
        1005 | 1017 => (Denied, "check the user and the password"),
        1045 => (Denied, "grant this user create session"),
        28000 => (Denied, "unlock the account of this user"),
        28001 => (Denied, "set a new password: the old one has expired"),
        28009 => (Denied, "log in as another user than SYS"),
        28040 | 28041 => (
            Denied,
            "set the password again, so that it gets a verifier of version 12C",
        ),
        12899 => (
            Unusable,
            "use a name of at most 128 bytes in the character set of the database",
        ),
        60 | 4021 | 4061 | 4065 | 4068 => (Busy, "try again"),
        1653 | 1654 | 30036 => (Full, "make room in the tablespace that the server names"),
        18 | 20 | 2391 => (Io, "raise the limit on sessions or processes"),
        16000 => (Io, NOT_PRIMARY),
        // The session was killed or interrupted, has reached a limit, or the server starts or
        // stops.
        22
        | 28
        | 31
        | 45
        | 257
        | 600
        | 603
        | 1012
        | 1013
        | 1033..=1035
        | 1089..=1092
        | 1109
        | 2392..=2399
        | 3113
        | 3114
        | 3135
        | 12500..=12699 => (Io, UNREACHABLE),
        _ => (Unknown, "remove the cause that the server names"),
    }
}

/// Converts a status of `DBMS_LOCK` that is neither a grant nor a refusal.
pub(crate) fn of_status(status: i32) -> StoreError {
    let (fault, text) = match status {
        2 => (Busy, "try again: the server has found a deadlock"),
        3 => (Unusable, "report this error: a parameter was refused"),
        5 => (Io, "try again: the handle of a lock was refused"),
        _ => (Unusable, "report this error: the status is not known"),
    };
    StoreError::new(fault, format!("{text} (DBMS_LOCK returned {status})"))
}

pub(crate) fn lost_lock() -> StoreError {
    let text = "do not delete rows of DBMS_LOCK_ALLOCATED: the session no longer holds the \
        lock of one of its names";
    StoreError::new(Io, text)
}

/// A standby has locks of its own. It can become the primary, so the error is temporary.
pub(crate) fn standby(role: &str) -> StoreError {
    StoreError::advised(Io, NOT_PRIMARY, format!("the role of this one is {role}"))
}

pub(crate) fn no_reply() -> StoreError {
    StoreError::advised(Io, UNREACHABLE, "it has not replied in time")
}

pub(crate) fn too_many_threads(count: usize) -> StoreError {
    let text = format!("{count} earlier connections still wait for its reply");
    StoreError::advised(Io, UNREACHABLE, text)
}

/// The driver panics if a server asks for something that it lacks.
pub(crate) fn driver_panicked() -> StoreError {
    let advice = "check that this is an Oracle listener that does not require Native \
        Network Encryption, and that the password has a verifier of version 12C";
    let text = "the driver has panicked";
    StoreError::advised(Unusable, advice, text)
}

pub(crate) fn closed() -> StoreError {
    StoreError::new(Io, "connect again: the connection to the server is closed")
}
