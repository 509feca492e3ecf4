//! Outcomes on a server that requires a password or restricts permissions.

use std::assert_matches;
use std::time::Duration;

use tenure_client::{
    Cause, ConnectionFault, Error, Failure as ClientFailure, Lock, Reason, ServerError, Wait,
};

use super::Test;
use tenure_support::servers::redis::tenure::{LONG, Observed, TestClient, key_of};
use tenure_support::wait::GROWING_WAITS;
use tenure_support::{Attempted, assert_in_time};
use tenure_support::{Failure, Proxy, Server, ServerVersion, Side, eventually};

pub(super) const ALL: &[(&str, Test)] = &[
    ("wrong-password", wrong_password),
    ("no-password", no_password),
    ("no-permission-on-the-key", on_the_key),
    ("no-permission-on-a-command", on_a_command),
    ("no-permission-to-read", to_read),
    ("hello-not-known", hello_not_known),
];

const NAME: &str = "orders";
const MINUTE: Duration = Duration::from_mins(1);
const PASSWORD: &str = "hunter2-hunter2";

/// Creates a user with these ACL rules. Returns a URL with its credentials.
fn create_user(server: &Server, rights: &[&str]) -> Result<String, Failure> {
    let password = format!(">{PASSWORD}");
    let mut words = vec!["ACL", "SETUSER", "app", "reset", "on", &password];
    words.extend(rights);
    server.client()?.ok(&words)?;
    Ok(format!("redis://app:{PASSWORD}@{}/", server.addr()))
}

/// Checks that `try_acquire` and an unlimited `acquire` both fail with `expected`. Returns the
/// error of `acquire`.
fn assert_denied(
    tenure: &TestClient,
    expected: ClientFailure,
    code: &str,
) -> Result<Error, Failure> {
    let tried = tenure.wait(tenure.locks().try_acquire(NAME))?.err();
    let waited = tenure.wait(tenure.locks().acquire(NAME))?;
    let waited = waited.err().ok_or("unexpectedly granted")?;
    for error in [tried.as_ref().ok_or("unexpectedly granted")?, &waited] {
        let Error::Denied(Reason::Failure { failure, text }) = error else {
            return Err(format!("unexpected error: {error:?}").into());
        };
        assert_eq!(*failure, expected);
        let text = text.as_deref().unwrap_or_default();
        assert_eq!(text.split(' ').next(), Some(code), "{error}");
        assert!(!error.is_retryable());
        assert_hides_password(error);
    }
    let events = tenure.events().all();
    assert!(!format!("{events:?} {tenure:?}").contains(PASSWORD));
    Ok(waited)
}

#[track_caller]
fn assert_hides_password(error: &Error) {
    assert!(!format!("{error} {error:?}").contains(PASSWORD), "{error}");
}

fn denied_at_connect(
    server: &Server,
    url: &str,
    expected: ServerError,
) -> Result<TestClient, Failure> {
    let tenure = TestClient::start(url, |config| config)?;
    let error = tenure.wait(tenure.locks().ready())?.err();
    let error = error.ok_or("unexpectedly connected")?;
    assert_matches!(&error, Error::Denied(_));
    assert_hides_password(&error);
    let code = match expected {
        ServerError::NoAuth => "NOAUTH",
        _ => "WRONGPASS",
    };
    let denied = assert_denied(
        &tenure,
        ClientFailure::Connection(ConnectionFault::Handshake(expected)),
        code,
    )?;
    if expected == ServerError::NoAuth {
        assert!(
            denied.to_string().contains("requires a password"),
            "{denied}"
        );
    }
    let mut client = server.client()?;
    if expected == ServerError::NoAuth {
        client.ok(&["AUTH", PASSWORD])?;
    }
    assert_eq!(client.keys()?, [""; 0]);
    Ok(tenure)
}

/// Checks that the client connects by itself after the server's settings were corrected.
fn assert_recovers(tenure: &TestClient) -> Result<(), Failure> {
    let is_connected = |event: &Observed| matches!(event, Observed::Connected);
    tenure.events().wait_for(1, LONG, is_connected)?;
    let lock = tenure.hold(NAME, MINUTE)?;
    tenure.release(lock)
}

fn wrong_password(kind: ServerVersion) -> Result<(), Failure> {
    let server = &Server::start(kind, &[])?;
    let url = create_user(server, &["~*", "+@all"])?;
    server
        .client()?
        .ok(&["ACL", "SETUSER", "app", "resetpass", ">another"])?;
    let tenure = denied_at_connect(server, &url, ServerError::WrongPass)?;
    create_user(server, &["~*", "+@all"])?;
    assert_recovers(&tenure)
}

fn no_password(kind: ServerVersion) -> Result<(), Failure> {
    let server = &Server::start(kind, &[])?;
    let mut admin = server.client()?;
    admin.config_set("requirepass", PASSWORD)?;
    let tenure = denied_at_connect(server, &server.url(), ServerError::NoAuth)?;
    admin.config_set("requirepass", "")?;
    assert_recovers(&tenure)
}

fn on_the_key(kind: ServerVersion) -> Result<(), Failure> {
    let server = &Server::start(kind, &[])?;
    let url = create_user(server, &["~other:*", "+@all"])?;
    let tenure = TestClient::connect(&url, "me")?;
    assert_denied(
        &tenure,
        ClientFailure::Server(ServerError::NoPerm),
        "NOPERM",
    )?;
    assert_eq!(server.client()?.keys()?, [""; 0]);
    Ok(())
}

fn on_a_command(kind: ServerVersion) -> Result<(), Failure> {
    let server = &Server::start(kind, &[])?;
    let url = create_user(server, &["~lock:*", "+@all", "-set"])?;
    let tenure = TestClient::connect(&url, "me")?;
    let error = assert_denied(
        &tenure,
        ClientFailure::Server(ServerError::NoPerm),
        "NOPERM",
    )?;
    assert!(error.to_string().contains("'set'"), "{error}");
    assert_eq!(server.client()?.keys()?, [""; 0]);
    Ok(())
}

fn to_read(kind: ServerVersion) -> Result<(), Failure> {
    let server = &Server::start(kind, &[])?;
    let key = key_of(NAME);
    let url = create_user(server, &["%W~lock:*", "+@all"])?;
    let mut client = server.client()?;
    let tenure = TestClient::connect(&url, "me")?;
    let other = TestClient::connect(&url, "the other")?;

    let lock = tenure.hold(NAME, MINUTE)?;
    let token = client.get(&key)?;
    assert!(token.is_some());
    let attempt = other.wait(other.locks().try_acquire(NAME))?;
    let holder = attempt.holder().ok_or("granted a second time")?;
    assert_eq!(holder.label, None);
    let waited = GROWING_WAITS
        .into_iter()
        .map(|wait| other.wait(other.locks().lock(NAME).wait(Wait::For(wait)).acquire()))
        .find(|waited| !matches!(waited, Ok(Err(Error::Unavailable(_)))))
        .ok_or("no reply within the wait")??;
    assert_eq!(client.get(&key)?, token);
    assert_matches!(waited, Err(Error::Taken { .. }));

    // Scripts need read permission. Without it, renewal and release work only where the server has
    // a native command for them.
    let may_renew = matches!(kind, ServerVersion::Valkey81 | ServerVersion::Valkey91);
    let may_release = matches!(kind, ServerVersion::Redis86 | ServerVersion::Valkey91);
    client.ok(&["PEXPIRE", &key, "30000"])?;
    let renewed = tenure.wait(lock.renew_now())?;
    if may_renew {
        renewed?;
        assert!(client.pttl(&key)? > Some(MINUTE / 2), "not renewed");
    } else {
        assert_matches!(renewed, Err(Error::Denied(_)));
        assert!(lock.is_held());
    }
    if may_release {
        let waiting = other.spawn(other.locks().lock(NAME).lease(MINUTE).acquire());
        tenure.release(lock)?;
        let lock = other.wait(waiting)???;
        assert!(lock.is_held());
        other.release(lock)?;
        assert_eq!(client.keys()?, [""; 0]);
        return Ok(());
    }
    // A lock that cannot be renewed or released expires.
    drop(lock);
    let short = Duration::from_secs(1);
    assert!(client.del(&key)?);
    let lock = tenure.hold(NAME, short)?;
    if may_renew {
        drop(lock);
    } else {
        let lost = tenure.lost(&lock, LONG)?;
        assert_matches!(lost.cause, Cause::Expired { .. }, "{lost:?}");
    }
    let ended = eventually(LONG, || matches!(client.exists(&key), Ok(false)));
    assert!(ended, "the key still exists");
    Ok(())
}

/// The command is renamed away, because an ACL rule cannot forbid `HELLO`.
fn hello_not_known(kind: ServerVersion) -> Result<(), Failure> {
    let server = &Server::start(kind, &["--rename-command", "HELLO", ""])?;
    let url = create_user(server, &["~lock:*", "+@all"])?;
    let mut client = server.client()?;
    // The proxy is needed below, to lose a reply.
    let proxy = Proxy::start(server.addr())?;
    let url = url.replace(&server.addr().to_string(), &proxy.addr().to_string());
    let tenure = TestClient::connect(&url, "me")?;
    let other = TestClient::connect(&url, "the other")?;
    let resp = client.ok(&["CLIENT", "LIST", "TYPE", "NORMAL"])?.text();
    let ours: Vec<&str> = resp
        .lines()
        .filter(|line| line.contains("name=tenure"))
        .collect();
    assert_eq!(ours.len(), 2, "{resp}");
    assert!(
        ours.iter()
            .all(|line| line.contains("resp=2") && line.contains("user=app"))
    );

    let key = key_of(NAME);
    let lock = tenure.hold(NAME, MINUTE)?;
    assert!(client.exists(&key)?);
    let attempt = other.wait(other.locks().try_acquire(NAME))?;
    let holder = attempt.holder().ok_or("granted a second time")?;
    assert_eq!(holder.label.as_deref(), Some("me"));
    let waiting = other.spawn(other.locks().lock(NAME).lease(MINUTE).acquire());
    client.ok(&["PEXPIRE", &key, "30000"])?;
    tenure.wait(lock.renew_now())??;
    assert!(client.pttl(&key)? > Some(MINUTE / 2), "not renewed");
    tenure.release(lock)?;
    let lock: Lock = other.wait(waiting)???;
    assert!(lock.is_held() && client.exists(&key)?);
    // Replacing the token of an unanswered attempt also works over RESP2: lose the reply to an
    // attempt.
    other.release(lock)?;
    proxy.hold(Side::ToClient);
    let sent = proxy.counts().to_server.frames;
    let waiting = tenure.spawn(tenure.locks().lock(NAME).lease(MINUTE).acquire());
    assert_in_time!(proxy.wait_for(LONG, |counts| counts.to_server.frames > sent));
    assert!(eventually(LONG, || client.exists(&key).unwrap_or(false)));
    proxy.cut(tenure_support::Cut::Reset);
    proxy.release(Side::ToClient);
    let lock = tenure.wait(waiting)???;
    tenure.release(lock)?;
    assert_eq!(client.keys()?, [""; 0]);
    Ok(())
}
