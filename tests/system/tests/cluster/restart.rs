//! Restarts of a single server.

use std::time::{Duration, Instant};

use tenure_client::{Error, Failure as ClientFailure, Reason};
use tenure_support::{Proxy, Server, ServerVersion, TestClient, wait_until};

use crate::{MINUTE, Outcome, acquire, has_lock, renewed_often};

const WAIT: Duration = Duration::from_secs(2);

#[test]
fn restarted_server_renews_locks_at_once_but_grants_them_only_after_the_wait() -> Outcome {
    let mut server = Server::start_with_data(ServerVersion::Redis86, &[])?;
    let client = TestClient::start(&server.url(), |config| config.wait_after_restart(WAIT))?;
    let kept = acquire(&client, "kept", renewed_often())?;
    server.kill();
    let restart = Instant::now();
    server.restart_with_data()?;
    wait_until("a renewal", || Ok(client.wait(kept.renew_now())?.is_ok()));
    let refused = client.wait(client.locks().try_acquire("new"))?;
    let Err(Error::Unavailable(Reason::Failure { failure, .. })) = &refused else {
        return Err(format!("{refused:?}").into());
    };
    assert_eq!(*failure, ClientFailure::RecentRestart);
    assert!(!has_lock(&server, "new")?);
    let new = acquire(&client, "new", renewed_often())?;
    assert!(restart.elapsed() > WAIT);
    client.release(new)?;
    client.release(kept)
}

#[test]
fn waiter_honours_the_old_lease_only_if_the_server_has_lost_its_append_only_file() -> Outcome {
    use ServerVersion::{Redis70, Redis86, Valkey91};

    for (kind, keeps_file) in [Redis70, Redis86, Valkey91]
        .into_iter()
        .flat_map(|it| [(it, true), (it, false)])
    {
        let mut server = Server::start_with_data(kind, &[])?;
        server
            .client()?
            .set("lock:job", "other", Some(10 * MINUTE))?;
        // A restart within a second shows only in the lower number of the next connection.
        (0..100).try_for_each(|_| server.client()?.ok(&["PING"]).map(drop))?;
        let proxy = Proxy::start(server.addr())?;
        let client = TestClient::start(&proxy.url(), |config| config)?;
        let waiter = client.spawn(client.locks().acquire("job"));
        wait_until("the waiter has seen the lease", || {
            Ok(server.client()?.calls("pttl")? > 0)
        });
        client.wait(client.locks().inspect("job"))??;

        // The holder's release comes before the waiter has reconnected.
        proxy.refuse(true);
        match keeps_file {
            true => server.restart_with_data()?,
            false => server.restart_empty()?,
        }
        server.client()?.ok(&["DEL", "lock:job"])?;
        proxy.refuse(false);
        if keeps_file {
            drop(client.wait_at_most(MINUTE, waiter)???);
        } else {
            wait_until("the waiter has looked", || {
                Ok(server.client()?.calls("pttl")? > 0)
            });
            let second = client.wait(client.locks().lock("job").wait(WAIT).acquire())?;
            assert!(
                matches!(second, Err(Error::Taken { holder }) if holder.seen_before_restart),
                "{kind}"
            );
        }
    }
    Ok(())
}
