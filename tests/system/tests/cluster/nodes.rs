//! Locks on several nodes, and nodes that come and go.

use std::assert_matches;
use std::future::pending;
use std::time::{Duration, Instant};

use tenure_client::{Cause, Config, Error};
use tenure_support::Folder;
use tenure_support::servers::redis::tenure::LONG;
use tenure_support::{
    Authority, Cluster, Failure, Observed, Proxy, ServerVersion, assert_in_time, wait_until,
};

use crate::{MINUTE, Outcome, acquire, connect, has_lock, renewed_often, start_client};

fn name_on_each_node(cluster: &Cluster) -> Result<Vec<String>, Failure> {
    let name = |node| cluster.name_on(node, &format!("job-{node}"));
    (0..3).map(name).collect()
}

// https://github.com/redis/go-redis/issues/1282
#[test]
fn operator_sees_the_locks_of_all_shards_or_gets_an_error() -> Outcome {
    let mut cluster = Cluster::setup(ServerVersion::Redis86).shape(3, 0).start()?;
    let names = name_on_each_node(&cluster)?;
    let holder = connect(&cluster.url(), "holder")?;
    let operator = connect(&cluster.url_with_seeds(), "operator")?;
    let set = holder.wait(holder.locks().acquire_all(&names))??;
    let listed = operator.wait(operator.locks().list("job"))??;
    let listed = listed.names.iter().map(|(name, _)| &**name);
    assert!(listed.eq(names.iter().map(String::as_bytes)));
    for (node, name) in names.iter().enumerate() {
        assert!(has_lock(cluster.node(node), name)?);
        let found = operator.wait(operator.locks().inspect(name))??;
        assert_eq!(found.and_then(|it| it.label).as_deref(), Some("holder"));
        let leading = operator.locks().lock(name);
        let leading = leading.lead(pending::<()>(), |term| async move {
            Ok::<_, tenure_client::Error>(term.fence())
        });
        let leading = operator.spawn(leading);
        operator.wait(operator.locks().force_release(name))??;
        let lost = holder.lost(&set.get(name).ok_or("no lock")?.held(), LONG)?;
        // The leader may take the lock before the holder looks at it.
        let is_forced = matches!(lost.cause, Cause::Forced | Cause::Replaced);
        assert!(is_forced, "{lost}");
        assert!(operator.wait(leading)???.flatten().is_some());
    }
    cluster.kill(2);
    let listed = operator.wait(operator.locks().list("job"))?;
    assert_matches!(listed, Err(Error::Unavailable(_)));
    operator.release(operator.hold(&names[1], MINUTE)?)
}

#[test]
fn plain_key_with_a_closing_brace_is_refused_only_if_it_needs_helper_keys() -> Outcome {
    let cluster = Cluster::setup(ServerVersion::Valkey91)
        .shape(2, 0)
        .start()?;
    let client = start_client(&cluster.url(), Config::plain_keys)?;
    let options = renewed_often;
    client.release(acquire(&client, "a}b", options())?)?;
    for options in [options().fenced(), options().fair(), options().shared()] {
        let request = client.locks().lock("a}b").options(options);
        let error = client.wait(request.acquire())?.err().ok_or("granted")?;
        assert!(!error.is_retryable(), "{error:?}");
        assert!(error.to_string().contains("plain_keys"), "{error}");
    }
    assert_eq!(cluster.keys()?, [""; 0]);
    Ok(())
}

// https://github.com/redisson/redisson/issues/1826
#[test]
fn client_leaves_a_removed_node_for_good() -> Outcome {
    let setup = Cluster::setup(ServerVersion::Valkey91).shape(2, 1);
    let cluster = setup.with_proxies().start()?;
    let client = connect(&cluster.url(), "me")?;
    let lock = acquire(&client, &cluster.name_on(1, "job")?, renewed_often())?;
    cluster.fail_over_to(3)?;
    for node in [0, 2, 3] {
        let forget = ["CLUSTER", "FORGET", cluster.id(1)];
        // The others may have heard it already.
        cluster.node(node).client()?.cmd(&forget)?;
    }
    cluster.node(1).client()?.ok(&["CLUSTER", "RESET"])?;
    let removed = cluster.proxy(1);
    wait_until("the end of the connection", || Ok(removed.open() == 0));
    let connections = removed.counts().connections;
    let is_renewal = |event: &Observed| matches!(event, Observed::Renewed(_));
    client.events().wait_for_more(10, LONG, is_renewal)?;
    assert_eq!(client.wait(client.locks().list(""))??.names.len(), 1);
    assert_eq!(removed.counts().connections, connections);
    client.release(lock)
}

// https://github.com/aembke/fred.rs/issues/115
#[test]
fn client_finds_a_cluster_that_has_restarted_at_new_addresses() -> Outcome {
    let setup = Cluster::setup(ServerVersion::Redis86).shape(3, 0);
    let old = setup.clone().start()?;
    // The proxy stands for a name in the DNS.
    let seed = Proxy::start(old.node(0).addr())?;
    let client = connect(&seed.url(), "me")?;
    let names = name_on_each_node(&old)?;
    let set = client.wait(client.locks().acquire_all(&names))??;
    drop(old);
    let new = setup.start()?;
    seed.redirect(new.node(1).addr());
    for (node, name) in names.iter().enumerate() {
        client.lost(&set.get(name).ok_or("no lock")?.held(), LONG)?;
        let name = new.name_on(node, "new")?;
        let _lock = acquire(&client, &name, renewed_often())?;
        assert!(has_lock(new.node(node), &name)?);
    }
    Ok(())
}

// https://github.com/redis-rs/redis-rs/pull/2155
// https://github.com/OpenCTI-Platform/opencti/issues/17694
#[test]
fn certificate_of_a_node_names_the_host_of_the_url_or_its_own_address() -> Outcome {
    let (authority, folder) = (Authority::new()?, Folder::new()?);
    let names = ["localhost", "127.0.0.1", "other.test"];
    let certificates = names.map(|name| authority.server(&[name]));
    let certificates = certificates.into_iter().collect::<Result<Vec<_>, _>>()?;
    let as_client = authority.client()?;
    let setup = Cluster::setup(ServerVersion::Redis86).shape(3, 0);
    let cluster = setup.start_with(|node, setup| {
        setup
            .tls(&certificates[node], &authority, "no")
            .file("client.pem", &as_client.certificate)
            .file("client.key", &as_client.key)
            .arguments(&["--tls-client-cert-file", "client.pem"])
            .arguments(&["--tls-client-key-file", "client.key"])
            .arguments(&["--tls-cluster", "yes"])
    })?;
    let ca = authority.write(folder.path(), "ca.pem")?;
    let url = format!(
        "rediss://localhost:{}/?ca={}",
        cluster.port(0),
        ca.display()
    );
    let client = connect(&url, "me")?;
    let names = name_on_each_node(&cluster)?;
    let refused = client.wait(client.locks().acquire(&names[2]))?;
    let error = refused.err().ok_or("a wrong certificate was accepted")?;
    assert!(error.to_string().contains("certificate"), "{error}");
    for name in &names[..2] {
        client.release(client.hold(name, MINUTE)?)?;
    }
    Ok(())
}

#[test]
fn seeds_of_different_clusters_are_refused() -> Outcome {
    let start = || Cluster::setup(ServerVersion::Redis86).shape(1, 0).start();
    let clusters = [start()?, start()?];
    let seeds = clusters.each_ref().map(|it| it.node(0).addr().to_string());
    let began = Instant::now();
    let client = start_client(&format!("redis+cluster://{}", seeds.join(",")), |it| it)?;
    let ready = client.wait(client.locks().ready())?;
    // The client does not wait longer for the second seed.
    assert_in_time!(ready.is_err() || began.elapsed() < Duration::from_millis(200));
    let error = ready.unwrap_err();
    assert_matches!(error, Error::Misconfigured(_));
    assert!(
        seeds.iter().all(|seed| error.to_string().contains(seed)),
        "{error}"
    );
    Ok(())
}
