//! Users and passwords that change, on every runtime.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tenure_blocking::BlockingLocks;
use tenure_client::{Config, Credentials};
use tenure_support::clients::{Waiter, hold};
use tenure_support::{Cluster, Failure, Sentinels, Server, ServerVersion, wait_until};

use crate::{MINUTE, Outcome};

fn on_all(servers: &[&Server], command: &str) -> Outcome {
    let words = Vec::from_iter(command.split(' '));
    servers
        .iter()
        .try_for_each(|server| server.client()?.ok(&words).map(drop))
}

fn add_user(servers: &[&Server], number: usize) -> Outcome {
    on_all(
        servers,
        &format!("ACL SETUSER u{number} on >secret{number} ~* +@all"),
    )
}

/// Returns the server and the id of each connection whose line in `CLIENT LIST` has `field`.
fn connections(servers: &[&Server], field: &str) -> Result<BTreeSet<String>, Failure> {
    let mut ids = BTreeSet::new();
    for server in servers {
        let list = server.client()?.ok(&["CLIENT", "LIST"])?.text();
        let lines = list
            .lines()
            .filter(|line| line.split(' ').any(|it| it == field));
        let own = lines.filter_map(|line| line.split(' ').next());
        ids.extend(own.map(|id| format!("{} {id}", server.addr())));
    }
    Ok(ids)
}

/// Each runtime holds a lock on each server, and waits for a lock of the next runtime.
fn rotate(
    url: &str,
    servers: &[&Server],
    names: impl Fn(&str) -> Result<Vec<String>, Failure>,
) -> Outcome {
    add_user(servers, 0)?;
    let current = Arc::new(AtomicUsize::new(0));
    let provided = Arc::clone(&current);
    let provide = move || {
        let number = provided.load(Ordering::SeqCst);
        let credentials = Credentials::password(format!("secret{number}"));
        Ok(credentials
            .user(format!("u{number}"))
            .valid_for(Duration::from_millis(200)))
    };
    let config = Config::from_url(url)?
        .connect_timeout(MINUTE)
        .reply_timeout(MINUTE);
    let blocking = config.clone().blocking_credentials(provide.clone());
    let on_tokio = config.credentials(move || {
        let answer = provide();
        async { tokio::spawn(async { answer }).await? }
    });
    let tokio = tokio::runtime::Runtime::new()?;
    let clients = [
        BlockingLocks::from_async(tokio.block_on(tenure_tokio::connect_config(&on_tokio))?),
        BlockingLocks::from_async(smol::block_on(tenure_smol::connect_config(&blocking))?),
        tenure_blocking::connect_config(&blocking)?,
    ];
    let (mut held, mut waiters) = (Vec::new(), Vec::new());
    for (index, client) in clients.iter().enumerate() {
        let names = names(&format!("n{index}-"))?;
        held.extend(names.iter().map(|name| hold(client, name)));
        waiters.push(Waiter::start(clients[(index + 1) % 3].request(&names[0])));
    }

    // The server closes the connections of a user when it is deleted.
    let primaries = &servers[..held.len() / clients.len()];
    let first = connections(primaries, "user=u0")?;
    assert_eq!(first.len(), held.len());
    for number in 1..=3 {
        add_user(servers, number)?;
        current.store(number, Ordering::SeqCst);
        let open = || connections(primaries, &format!("user=u{number}"));
        wait_until("AUTH on each connection", || Ok(open()? == first));
        on_all(servers, &format!("ACL DELUSER u{}", number - 1))?;
        for lock in &held {
            lock.renew_now()?;
        }
        assert_eq!(open()?, first);
    }

    // Now the provider is late.
    for number in 4..=6 {
        add_user(servers, number)?;
        on_all(servers, "ACL LOG RESET")?;
        on_all(servers, &format!("ACL DELUSER u{}", number - 1))?;
        wait_until("a refusal", || {
            Ok(!servers[0].client()?.ok(&["ACL", "LOG"])?.parts().is_empty())
        });
        current.store(number, Ordering::SeqCst);
        wait_until("the renewals", || {
            held.iter().all(|lock| lock.renew_now().is_ok())
        });
    }
    assert!(waiters.iter().all(Waiter::is_waiting));
    drop(held);
    waiters.into_iter().for_each(|waiter| drop(waiter.lock()));
    Ok(())
}

#[test]
fn users_change_on_a_server() -> Outcome {
    // Without `HELLO`, the client logs in with `AUTH`.
    for arguments in [&[][..], &["--rename-command", "HELLO", ""]] {
        for version in ServerVersion::selected() {
            let server = Server::start(version, arguments)?;
            rotate(&server.url(), &[&server], |name| Ok(vec![name.to_owned()]))?;
        }
    }
    Ok(())
}

#[test]
fn users_change_on_a_cluster() -> Outcome {
    let cluster = Cluster::start(ServerVersion::Redis86)?;
    let names = |prefix: &str| (0..3).map(|node| cluster.name_on(node, prefix)).collect();
    rotate(&cluster.url(), &Vec::from_iter(cluster.nodes()), names)
}

/// The sentinels do not know the users, so they would refuse a login that is meant for a server.
#[test]
fn users_change_behind_sentinels() -> Outcome {
    let sentinels = Sentinels::start(ServerVersion::Redis86)?;
    let servers = Vec::from_iter(sentinels.servers());
    rotate(&sentinels.url(), &servers, |name| Ok(vec![name.to_owned()]))
}
