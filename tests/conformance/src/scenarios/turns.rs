//! Clients whose tasks always wait for a name let others have their turn.

use std::assert_matches;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::try_join_all;
use tenure_client::Error;

use super::scenarios;
use crate::backend::NetworkFault;
use crate::test_context::LONG;
use crate::{Outcome, TestContext};

scenarios! {
    rule_s28_every_busy_client_gets_its_turn: [Link];
    rule_s28_loop_that_drops_its_guard_lets_a_rival_in: [Link];
}

async fn rule_s28_every_busy_client_gets_its_turn(test: TestContext) -> Outcome {
    let clients = try_join_all(["a", "b", "c"].map(|label| test.client(label))).await?;
    let (name, grants) = (test.name("n"), [0; 3].map(AtomicU32::new));
    let task = async |at: usize| {
        // No client stops before all have had several turns.
        while grants.iter().any(|count| count.load(Relaxed) < 10) {
            let lock = clients[at]
                .acquire(&name, test.options().lease(LONG))
                .await?;
            grants[at].fetch_add(1, Relaxed);
            test.sleep(Duration::from_millis(10)).await;
            lock.release().await?;
        }
        Ok::<_, Error>(())
    };
    let ended = test
        .within(3 * LONG, try_join_all([0, 0, 1, 1, 2, 2].map(task)))
        .await;
    assert_matches!(ended, Some(Ok(_)), "{ended:?} after the grants {grants:?}");
    Ok(())
}

async fn rule_s28_loop_that_drops_its_guard_lets_a_rival_in(test: TestContext) -> Outcome {
    let clients = try_join_all(["a", "b"].map(|label| test.client(label))).await?;
    // Without a delay, a rival would often win by chance.
    for client in &clients {
        client.inject_fault(NetworkFault::Slow(Duration::from_millis(10)))?;
    }
    let (name, grants) = (test.name("n"), [0; 2].map(AtomicU32::new));
    let worker = async |at: usize| {
        // Neither stops before both have had several turns.
        while grants.iter().any(|count| count.load(Relaxed) < 10) {
            let options = test.options().lease(LONG);
            let _lock = clients[at].acquire(&name, options).await?;
            grants[at].fetch_add(1, Relaxed);
            test.sleep(Duration::from_millis(50)).await;
        }
        Ok::<_, Error>(())
    };
    let ended = test
        .within(3 * LONG, try_join_all([0, 1].map(worker)))
        .await;
    assert_matches!(ended, Some(Ok(_)), "{ended:?} after the grants {grants:?}");
    Ok(())
}
