//! `Config::wait_after_restart` on a single server.

use std::time::{Duration, Instant};

use tenure_client::{Error, Failure as ClientFailure, Reason};
use tenure_support::{Server, ServerVersion, TestClient, wait_until};

use crate::{Outcome, acquire, has_lock, renewed_often};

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
