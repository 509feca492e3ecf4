//! Tests of `in_transaction`. `Locks::once` stands for the transaction here. The example `service`
//! has a real one.

use super::*;

fn in_transaction() -> IdempotencyLayer {
    IdempotencyLayer::in_transaction(DAY, user)
}

#[tokio::test(start_paused = true)]
async fn replicas_with_and_without_a_lease_share_the_record_of_the_handler() {
    let (database, work) = (memory(), quick_work());
    let handler = post(|Extension(key): Extension<IdempotencyKey>| async move {
        let paid = database.once(key.name(), key.keep(), |_| async {
            work.run().await;
            Ok::<_, Error>(key.bind(numbered(work.starts())))
        });
        key.check(paid.await.unwrap()).unwrap_or_default()
    });
    let [new, old] = [in_transaction(), layer(&memory())]
        .map(|layer| Router::new().route("/pay", handler.clone().layer(layer)));
    assert_eq!(see(&new, pay()).await, "200 run 1");
    assert_eq!(see(&new, pay()).await, "200 run 1 again");
    assert_eq!(see(&old, pay()).await, "200 run 1 again");
    assert_eq!(
        see(&new, pay_at("POST", "/pay", "6")).await,
        "422 Idempotency.KeyReused"
    );
    let bob = || pay_with("user", &["bob"]);
    assert_eq!(see(&old, bob()).await, "200 run 2");
    assert_eq!(see(&new, bob()).await, "200 run 2 again");
}

#[tokio::test(start_paused = true)]
async fn success_without_a_check_of_the_key_is_an_error() {
    let refused = "500 DistributedLock.Misconfigured";
    for (status, on_retry, expected) in [
        (200, None, refused),
        (303, None, refused),
        (402, Some(OnRetry::Replay), refused),
        (402, None, "402 text"),
        (303, Some(OnRetry::RunAgain), "303 text"),
    ] {
        let status = StatusCode::from_u16(status).unwrap();
        let respond = move |_| (status, on_retry.map(Extension), "text");
        assert_eq!(see(&app(in_transaction(), respond), pay()).await, expected);
    }

    // The refusal of an inner layer is no success of the handler, whatever its status.
    let locks = memory();
    let _order = locks.acquire("order").await.unwrap();
    let lock = LockLayer::new(locks, "order").on_reject(|_| Response::new("later"));
    let [_, app, _] = arrangements(&in_transaction(), &lock, &quick_work());
    assert_eq!(see(&app, pay()).await, "200 later");
}

#[test]
#[should_panic = "takes no lock and stores no response: remove `time_limit`"]
fn option_of_a_lease_is_not_ignored() {
    let _ = in_transaction().time_limit(SECOND);
}
