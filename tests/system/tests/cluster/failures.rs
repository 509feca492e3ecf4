//! A primary is killed, frozen or cut off. The tests print how long the failover took.

use std::time::{Duration, Instant};

use tenure_client::{Error, Failure as ClientFailure, LockOptions, Reason};
use tenure_support::assert_in_time;
use tenure_support::{Cluster, Failure, Sentinels, Server, ServerVersion, TestClient, wait_until};
use tenure_system::Contest;

use crate::{Outcome, acquire, connect, has_lock, start_contenders, wait_for_copy};

/// `cluster-node-timeout` and `down-after-milliseconds`.
const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Killed,
    Frozen,
    CutOff,
}

/// Servers whose first one is a primary with one replica.
enum Servers {
    Cluster(Cluster),
    Sentinels(Sentinels),
}

impl Servers {
    fn url(&self) -> String {
        match self {
            // https://github.com/aembke/fred.rs/issues/29: the only seed is the primary that fails.
            Self::Cluster(cluster) => cluster.url(),
            Self::Sentinels(sentinels) => sentinels.url(),
        }
    }

    /// Returns the URL of a client that never learns of a failover from a sentinel.
    fn url_of_old_primary(&self) -> String {
        match self {
            Self::Cluster(cluster) => cluster.url(),
            Self::Sentinels(sentinels) => format!("redis://127.0.0.1:{}", sentinels.port(0)),
        }
    }

    fn primary_and_replica(&self) -> (&Server, &Server) {
        match self {
            Self::Cluster(cluster) => (cluster.node(0), cluster.node(3)),
            Self::Sentinels(sentinels) => (&sentinels.servers()[0], &sentinels.servers()[1]),
        }
    }

    fn name_on_primary(&self, prefix: &str) -> Result<String, Failure> {
        match self {
            Self::Cluster(cluster) => cluster.name_on(0, prefix),
            Self::Sentinels(_) => Ok(prefix.to_owned()),
        }
    }

    fn set_fault(&mut self, fault: Fault, on: bool) -> Outcome {
        match (fault, &mut *self) {
            (Fault::Frozen, _) if on => self.primary_and_replica().0.freeze(true),
            (Fault::Frozen, _) => self.primary_and_replica().0.freeze(false),
            (Fault::Killed, Self::Cluster(cluster)) if on => cluster.kill(0),
            (Fault::Killed, Self::Cluster(cluster)) => cluster.restart(0)?,
            (Fault::Killed, Self::Sentinels(sentinels)) if on => sentinels.kill(0),
            (Fault::Killed, Self::Sentinels(sentinels)) => sentinels.restart(0)?,
            (Fault::CutOff, Self::Cluster(cluster)) => cluster.cut_off(0, on),
            (Fault::CutOff, Self::Sentinels(sentinels)) => sentinels.cut_off(0, on),
        }
        match self {
            // The sentinels would do this after about 10 s.
            Self::Sentinels(sentinels) if !on => {
                let command = ["REPLICAOF", "127.0.0.1", &sentinels.port(1).to_string()];
                sentinels.servers()[0].client()?.ok(&command).map(drop)
            }
            _ => Ok(()),
        }
    }
}

fn in_cluster(kind: ServerVersion, fault: Fault, timeout: Duration) -> Outcome {
    let mut setup = Cluster::setup(kind).node_timeout(timeout);
    if fault == Fault::CutOff {
        setup = setup.with_proxies();
    }
    let cluster = setup.start()?;
    let elsewhere = [cluster.name_on(1, "other")?, cluster.name_on(2, "other")?];
    let title = format!("{kind}, cluster, timeout {timeout:?}");
    survive(&title, Servers::Cluster(cluster), fault, &elsewhere)
}

fn behind_sentinels(kind: ServerVersion, fault: Fault) -> Outcome {
    let mut setup = Sentinels::setup(kind).replicas(1).down_after(TIMEOUT);
    if fault == Fault::CutOff {
        setup = setup.with_proxies();
    }
    let title = format!("{kind}, sentinels, timeout {TIMEOUT:?}");
    survive(&title, Servers::Sentinels(setup.start()?), fault, &[])
}

/// Injects a fault, and ends it after the failover. `elsewhere` names locks on other shards.
fn survive(title: &str, mut servers: Servers, fault: Fault, elsewhere: &[String]) -> Outcome {
    let [contended, kept, fresh, replicated] =
        ["contended", "kept", "fresh", "replicated"].map(|name| servers.name_on_primary(name));
    let (kept, fresh, replicated) = (kept?, fresh?, replicated?);
    let urls = [servers.url(), servers.url(), servers.url_of_old_primary()];
    let contenders = start_contenders(&urls, Contest::Replicated(contended?, 1));
    let client = connect(&servers.url(), "me")?;
    let defaults = LockOptions::new;
    let confirmed = || defaults().replicas(1, Duration::from_millis(200));
    let lock = acquire(&client, &kept, defaults())?;
    wait_for_copy(servers.primary_and_replica().1, &kept)?;

    let start = Instant::now();
    servers.set_fault(fault, true)?;
    let (old, new) = servers.primary_and_replica();
    let is_promoted = || Ok(new.client()?.info("replication")?.contains("role:master"));
    let stalled = client.spawn(client.locks().inspect(&kept));
    // https://github.com/redis/lettuce/issues/1976
    for name in elsewhere {
        client.release(acquire(&client, name, defaults())?)?;
        assert_in_time!(!is_promoted()?, "{name} has waited for the failover");
    }
    stalled.abort();
    if fault == Fault::CutOff {
        // The old primary still grants locks that the new one will not know. `replicas` refuses
        // them.
        let unsafe_lock = acquire(&client, &fresh, defaults())?;
        assert!(has_lock(old, &fresh)? && !has_lock(new, &fresh)?);
        client.release(unsafe_lock)?;
        assert_unconfirmed(&client, &replicated, &confirmed())?;
    }
    wait_until("the promotion", is_promoted);
    let promoted = start.elapsed();
    wait_until("a grant by the new primary", || {
        let _lock = acquire(&client, &fresh, defaults())?;
        has_lock(new, &fresh)
    });
    let granted = start.elapsed();
    println!("{title}, {fault:?}: promoted after {promoted:.1?}, granted after {granted:.1?}");

    // https://github.com/redisson/redisson/issues/775
    client.wait(lock.renew_now())??;
    client.release(lock)?;
    // https://github.com/redisson/redisson/issues/4822
    assert_unconfirmed(&client, &replicated, &confirmed())?;
    wait_until("the removal of an unconfirmed lock", || {
        Ok(!has_lock(new, &replicated)?)
    });
    servers.set_fault(fault, false)?;
    client.release(acquire(&client, &replicated, confirmed())?)?;
    contenders.wait_for_progress();
    contenders.finish();
    Ok(())
}

/// Checks that a request fails for lack of a replica. It may first meet a connection that has not
/// noticed the failover.
fn assert_unconfirmed(client: &TestClient, name: &str, options: &LockOptions) -> Outcome {
    wait_until("a refusal for lack of replicas", || {
        match client.wait(
            client
                .locks()
                .lock(name)
                .options(options.clone())
                .try_acquire(),
        )? {
            Err(Error::Unavailable(Reason::Failure {
                failure: ClientFailure::Unconfirmed(_),
                ..
            })) => Ok(true),
            Err(error) => Err(error.into()),
            Ok(attempt) => panic!("{attempt:?}"),
        }
    });
    Ok(())
}

#[test]
fn replicated_holders_never_overlap_when_a_node_is_killed() -> Outcome {
    // The documentation recommends this timeout for a default lock.
    in_cluster(
        ServerVersion::Redis86,
        Fault::Killed,
        Duration::from_secs(5),
    )
}

#[test]
fn replicated_holders_never_overlap_when_a_node_is_frozen() -> Outcome {
    in_cluster(ServerVersion::Valkey91, Fault::Frozen, TIMEOUT)
}

#[test]
fn replicated_holders_never_overlap_when_a_node_is_cut_off() -> Outcome {
    in_cluster(ServerVersion::Redis86, Fault::CutOff, TIMEOUT)
}

#[test]
fn replicated_holders_never_overlap_when_a_watched_primary_is_killed() -> Outcome {
    behind_sentinels(ServerVersion::Valkey91, Fault::Killed)
}

#[test]
fn replicated_holders_never_overlap_when_a_watched_primary_is_frozen() -> Outcome {
    behind_sentinels(ServerVersion::Redis86, Fault::Frozen)
}

#[test]
fn replicated_holders_never_overlap_when_a_watched_primary_is_cut_off() -> Outcome {
    behind_sentinels(ServerVersion::Valkey91, Fault::CutOff)
}

#[test]
fn first_attempt_of_an_idle_client_succeeds_after_a_failover() -> Outcome {
    // With this timeout, the failover takes longer than a client relies on a silent node.
    let setup = Cluster::setup(ServerVersion::Redis86).node_timeout(Duration::from_secs(5));
    let mut cluster = setup.start()?;
    let names = [cluster.name_on(0, "frozen")?, cluster.name_on(0, "dead")?];
    // Only the first client is connected to the primary that fails.
    let clients = [0, 1].map(|seed| connect(&cluster.url_of(seed), "me"));
    cluster.node(0).freeze(true);
    for node in cluster.nodes().skip(1) {
        wait_until("the news of the promotion", || {
            let mut client = node.client()?;
            let map = client.ok(&["CLUSTER", "SLOTS"])?;
            let mut owners = map.parts().iter().map(|it| it.parts()[2].parts()[2].text());
            let state = client.ok(&["CLUSTER", "INFO"])?.text();
            Ok(owners.any(|id| id == cluster.id(3)) && state.contains("cluster_state:ok"))
        });
    }
    for (client, name) in clients.into_iter().zip(names) {
        if name.starts_with("dead") {
            cluster.kill(0);
        }
        let client = client?;
        let _attempt = client.wait(client.locks().try_acquire(&name))??;
        assert!(has_lock(cluster.node(3), &name)?);
    }
    Ok(())
}
