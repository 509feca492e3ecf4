//! Tests of `in_transaction`. `Locks::once` stands for the transaction here. The example `service`
//! has a real one.

use tenure_http::InTransaction;

use super::*;

fn in_transaction() -> IdempotencyLayer<InTransaction> {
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
    let new = Router::new().route("/pay", handler.clone().layer(in_transaction()));
    let old = Router::new().route("/pay", handler.layer(layer(&memory())));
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
        let app = Router::new().fallback(handler(&quick_work(), respond).layer(in_transaction()));
        assert_eq!(see(&app, pay()).await, expected);
    }

    // The refusal of an inner layer is no success of the handler, whatever its status.
    let locks = memory();
    let _order = locks.acquire("order").await.unwrap();
    let lock = LockLayer::new(locks, "order").on_reject(|_| Response::new("later"));
    let app =
        Router::new().fallback(handler(&quick_work(), numbered).layer((in_transaction(), lock)));
    assert_eq!(see(&app, pay()).await, "200 later");
}
