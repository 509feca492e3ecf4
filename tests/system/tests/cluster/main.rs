//! Locks on real clusters and behind real sentinels. The conformance scenarios cover the times when
//! nothing changes there.
//!
//! A link in a comment leads to a fault that users of another client have reported, and that the
//! test would find.

mod absent_replicas;
mod credentials;
mod failures;
mod migrations;
mod nodes;
mod restart;
mod sentinels;
mod switches;

use std::time::Duration;

use tenure_client::{Config, Lock, LockOptions};
use tenure_support::{Failure, Server, TestClient, key_of, wait_until};
use tenure_system::{Contenders, Contest};

type Outcome = Result<(), Failure>;

/// Longer than any test.
const MINUTE: Duration = Duration::from_mins(1);

/// A lock with these options notices a change soon, and a busy machine does not make it expire.
fn renewed_often() -> LockOptions {
    let options = LockOptions::new().lease(MINUTE).wait(MINUTE);
    options.renew_every(Duration::from_millis(200))
}

fn acquire(client: &TestClient, name: &str, options: LockOptions) -> Result<Lock, Failure> {
    let request = client.locks().lock(name).options(options);
    Ok(client.wait_at_most(MINUTE, request.acquire())??)
}

fn has_lock(server: &Server, name: &str) -> Result<bool, Failure> {
    // Unlike `EXISTS`, this works on every node of a cluster.
    Ok(server.client()?.keys()?.contains(&key_of(name)))
}

/// Waits until a replica has a lock, so that a failover keeps it.
fn wait_for_copy(replica: &Server, name: &str) -> Outcome {
    wait_until("the copy of a lock", || has_lock(replica, name));
    Ok(())
}

fn start_contenders(urls: &[String], contest: Contest) -> Contenders {
    let contenders = Contenders::start(env!("CARGO_BIN_EXE_tenure-child"), urls, contest);
    contenders.wait_for_progress();
    contenders
}

/// Starts a client with the default timeouts, which decide when it gives up on a server.
fn start_client(url: &str, settings: impl FnOnce(Config) -> Config) -> Result<TestClient, Failure> {
    let timeout = Duration::from_secs(5);
    TestClient::start(url, |config| {
        settings(config.connect_timeout(timeout).reply_timeout(timeout))
    })
}

/// Connects a client with the default timeouts.
fn connect(url: &str, label: &str) -> Result<TestClient, Failure> {
    let client = start_client(url, |config| config.label(label))?;
    client.wait(client.locks().ready())??;
    Ok(client)
}
