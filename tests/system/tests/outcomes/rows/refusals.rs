//! The server refuses commands because it loads its data, belongs to a cluster, or is a sentinel.

use std::thread;
use std::time::Duration;

use tenure_client::{
    ConnectionFault, Error, Failure as ClientFailure, Reason, ServerError, UnsuitableServer, Wait,
};

use super::Test;
use tenure_support::servers::redis::faults::{load_slowly, moved_away};
use tenure_support::servers::redis::tenure::{LONG, TestClient, key_of};
use tenure_support::{Failure, Server, ServerVersion, assert_in_time};

pub(super) const ALL: &[(&str, Test)] = &[
    ("loading-at-acquire", loading_at_acquire),
    ("cluster-node", cluster_node),
    ("sentinel-as-server", sentinel_as_server),
    ("cluster-down-at-acquire", cluster_down_at_acquire),
    ("slot-moved-away", slot_moved_away),
];

const NAME: &str = "orders";
/// Long enough for several attempts, and shorter than any of the refusals.
const WAIT: Duration = Duration::from_millis(250);

/// Checks that requests fail with this error. Also checks that a request with a longer wait gets
/// the lock after the server recovers.
fn assert_fails_until_recovery(
    tenure: &TestClient,
    server: &Server,
    (expected, code): (ServerError, &str),
    recover: impl FnOnce() -> Result<(), Failure>,
) -> Result<(), Failure> {
    let tried = tenure.wait(tenure.locks().try_acquire(NAME))?.map(drop);
    let request = tenure.locks().lock(NAME).wait(Wait::For(WAIT));
    let waited = tenure.wait(request.acquire())?.map(drop);
    for outcome in [tried, waited] {
        let error = outcome.err().ok_or("it was granted")?;
        let Error::Unavailable(Reason::Failure { failure, .. }) = &error else {
            return Err(format!("{error:?}").into());
        };
        assert_in_time!(*failure != ClientFailure::NoReply);
        assert_eq!(*failure, ClientFailure::Server(expected));
        assert!(error.to_string().contains(code), "{error}");
        assert!(error.is_retryable());
    }
    let waiting = tenure.spawn(tenure.locks().lock(NAME).wait(Wait::For(LONG)).acquire());
    thread::sleep(WAIT);
    assert!(!waiting.is_finished());
    recover()?;
    let lock = tenure.wait(waiting)???;
    assert!(server.client()?.exists(&key_of(NAME))?);
    tenure.release(lock)
}

fn loading_at_acquire(kind: ServerVersion) -> Result<(), Failure> {
    let mut server = Server::start(kind, &[])?;
    let tenure = TestClient::connect(&server.url(), "me")?;
    load_slowly(&mut server, Duration::from_secs(4))?;
    let loading = (ServerError::Loading, "LOADING");
    assert_fails_until_recovery(&tenure, &server, loading, || Ok(()))
}

/// Without `HELLO`, the client does not see that the server belongs to a cluster.
fn cluster_down_at_acquire(kind: ServerVersion) -> Result<(), Failure> {
    let without_hello = ["--cluster-enabled", "yes", "--rename-command", "HELLO", ""];
    let server = Server::start(kind, &without_hello)?;
    let tenure = TestClient::connect(&server.url(), "me")?;
    let down = (ServerError::ClusterDown, "CLUSTERDOWN");
    assert_fails_until_recovery(&tenure, &server, down, || add_slots(&server))
}

fn add_slots(server: &Server) -> Result<(), Failure> {
    let all = ["CLUSTER", "ADDSLOTSRANGE", "0", "16383"];
    server.client()?.ok(&all).map(drop)
}

/// A Unix socket leads to one node only.
fn cluster_node(kind: ServerVersion) -> Result<(), Failure> {
    let server = Server::start(kind, &["--cluster-enabled", "yes"])?;
    add_slots(&server)?;
    let url = format!("redis+unix://{}", server.socket_path().display());
    assert_unsuitable(&url, UnsuitableServer::Cluster, "redis+cluster://")?;
    assert_eq!(server.client()?.keys()?, [""; 0]);
    Ok(())
}

fn sentinel_as_server(kind: ServerVersion) -> Result<(), Failure> {
    let sentinel = Server::setup(kind).sentinel().start()?;
    assert_unsuitable(
        &sentinel.url(),
        UnsuitableServer::Sentinel,
        "redis+sentinel://",
    )
}

fn assert_unsuitable(url: &str, why: UnsuitableServer, advice: &str) -> Result<(), Failure> {
    let tenure = TestClient::start(url, |config| config)?;
    let locks = tenure.locks();
    let expected = ClientFailure::Connection(ConnectionFault::UnsuitableServer(why));
    assert_misconfigured(tenure.wait(locks.ready())?, expected, advice)?;
    assert_misconfigured(tenure.wait(locks.acquire(NAME))?, expected, advice)?;
    assert_misconfigured(tenure.wait(locks.inspect(NAME))?, expected, advice)
}

fn slot_moved_away(kind: ServerVersion) -> Result<(), Failure> {
    let server = moved_away(kind)?;
    let tenure = TestClient::connect(&server.url(), "me")?;
    // The request fails at once, even if it may wait.
    for wait in [Wait::Now, Wait::Forever] {
        let request = tenure.locks().lock(NAME).wait(wait);
        let waited = tenure.wait(request.acquire())?;
        assert_misconfigured(
            waited,
            ClientFailure::Server(ServerError::Moved),
            "redis+cluster://",
        )?;
    }
    assert_eq!(server.client()?.keys()?, [""; 0]);
    Ok(())
}

fn assert_misconfigured<T>(
    outcome: Result<T, Error>,
    expected: ClientFailure,
    advice: &str,
) -> Result<(), Failure> {
    let error = outcome.err().ok_or("it succeeded")?;
    let Error::Misconfigured(Reason::Failure { failure, .. }) = &error else {
        return Err(format!("{error:?}").into());
    };
    assert_eq!(*failure, expected);
    assert!(error.to_string().contains(advice), "{error}");
    assert!(!error.is_retryable());
    Ok(())
}
