//! Tests that the client leaves no entries in the server's tracking table, and copes with a full
//! table.

use std::assert_matches;
use std::time::Duration;

use tenure_client::{Error, Lock, Locks};
use tenure_support::{
    Attempted, Client, Failure, Observed, Server, ServerVersion, TestClient, assert_in_time,
    eventually, key_of,
};

const LEASE: Duration = Duration::from_mins(5);
const LONG: Duration = Duration::from_mins(2);
const NAMES: usize = 2_000;
/// How many requests are made at once.
const TASKS: usize = 50;

fn tracked_keys(client: &mut Client) -> Result<u64, Failure> {
    let keys = client.info_field("stats", "tracking_total_keys")?;
    Ok(keys.ok_or("no tracking_total_keys")?.parse()?)
}

async fn release(lock: Lock) -> Result<(), Error> {
    assert_in_time!(lock.release().await?.confirmed);
    Ok(())
}

/// Uses a name in one of several ways, depending on `number`. The lock is free afterwards.
async fn use_name(locks: &Locks, number: usize) -> Result<(), Error> {
    let name = format!("name:{number}");
    let lock = locks.lock(&*name).lease(LEASE);
    match number % 8 {
        0 => release(lock.acquire().await?).await?,
        1 => release(lock.fenced().acquire().await?).await?,
        2 => release(lock.fair().acquire().await?).await?,
        3 => drop(locks.inspect(&*name).await?),
        4 => {
            let held = lock.acquire().await?;
            assert!(locks.try_acquire(&*name).await.acquired().is_none());
            release(held).await?;
        }
        // The holder reads the key to find out that it has lost the lock.
        5 => {
            let held = lock.acquire().await?;
            locks.force_release(&*name).await?;
            held.lost().await;
            // The holder may have read the key after its deletion. The server then tracks the key
            // until the next write.
            release(locks.acquire(&*name).await?).await?;
        }
        // Hold the lock long enough for the client to watch its key.
        6 if number % 80 == 6 => {
            let held = lock.fair().acquire().await?;
            tokio::time::sleep(Duration::from_millis(150)).await;
            release(held).await?;
        }
        _ => {
            let held = lock.fair().acquire().await?;
            let wait = Duration::from_millis(5);
            let refused = locks.lock(&*name).fair().wait(wait).acquire().await;
            assert_matches!(refused, Err(Error::Taken { .. }));
            release(held).await?;
        }
    }
    Ok(())
}

#[test]
fn no_entries_are_left_in_the_tracking_table_of_the_server() -> Result<(), Failure> {
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, &[])?;
        let mut client = server.client()?;
        let before = tracked_keys(&mut client)?;
        let tenure = TestClient::start(&server.url(), |config| config)?;
        let tasks: Vec<_> = (0..TASKS)
            .map(|task| {
                let locks = tenure.locks().clone();
                tenure.spawn(async move {
                    for number in (task..NAMES).step_by(TASKS) {
                        use_name(&locks, number).await?;
                    }
                    Ok::<_, Error>(())
                })
            })
            .collect();
        for task in tasks {
            tenure.wait_at_most(LONG, task)???;
        }
        let after = tracked_keys(&mut client)?;
        assert_eq!(
            after, before,
            "{kind}: entries are left in the tracking table"
        );
    }
    Ok(())
}

#[test]
fn client_does_not_poll_endlessly_when_the_tracking_table_is_full() -> Result<(), Failure> {
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, &["--tracking-table-max-keys", "20"])?;
        let mut client = server.client()?;
        let tenure = TestClient::start(&server.url(), |config| config)?;
        let locks: Result<Vec<_>, _> = (0..100)
            .map(|n| tenure.hold(&format!("name:{n}"), LEASE))
            .collect();
        let _locks = locks?;
        let is_table_full = |event: &Observed| match event {
            Observed::NoNotifications(why) => why.contains("tracking-table-max-keys"),
            _ => false,
        };
        tenure.events().wait_for(1, LONG, is_table_full)?;
        // The client must stop reading keys once its commands in flight are answered.
        client.ok(&["DEL", &key_of("name:0")])?;
        let mut last = 0;
        let quiet = eventually(LONG, || {
            let reads = client.calls("get").unwrap_or_default();
            std::thread::sleep(Duration::from_millis(200));
            std::mem::replace(&mut last, reads) == reads
        });
        assert!(quiet, "{kind}: still polling after {last} GET commands");
        assert_eq!(tenure.events().count(is_table_full), 1);
    }
    Ok(())
}
