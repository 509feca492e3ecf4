//! Tests which lock a request acquires, whatever the client sends.

use crate::common;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::routing::get;
use common::{Events, Work, with_timeout};
use http::{Request, Response};
use http_body_util::BodyExt;
use proptest::prelude::*;
use tenure_client::{Config, Locks};
use tenure_http::{HeldLock, LockLayer};
use tokio::time::{Instant, sleep};
use tower::{Layer, ServiceExt};

/// Returns the name of the lock that a request acquires, or the status of the error response.
async fn name_of(layer: &LockLayer, request: Request<Body>) -> Result<String, u16> {
    let show = get(async |lock: HeldLock| lock.name().to_vec()).route_layer(layer.clone());
    let app = Router::new().route("/", show.clone());
    let app = app
        .route("/orders/{id}", show.clone())
        .route("/files/{*rest}", show);
    let answer = app.oneshot(request).await.unwrap();
    let status = answer.status().as_u16();
    let body = answer.into_body().collect().await.unwrap().to_bytes();
    match status {
        200 => Ok(String::from_utf8(body.into()).unwrap()),
        status => Err(status),
    }
}

fn request(path: &str) -> Request<Body> {
    Request::get(path).body(Body::empty()).unwrap()
}

#[tokio::test]
async fn lock_name_template_takes_its_values_from_the_request() {
    let locks = tenure_tokio::memory();
    for (template, path, name) in [
        ("report", "/", Ok("report")),
        ("{{a}}:{id}", "/orders/42", Ok("{a}:42")),
        ("order:{id}", "/orders/%34%32", Ok("order:42")),
        ("order:{id}", "/orders/42?id=43", Ok("order:42")),
        ("order:{id}", "/?id=42", Ok("order:42")),
        ("order:{id}", "/?id=", Err(400)),
        ("order:{id}", "/?id", Err(400)),
        ("order:{id}", "/?%69d=%342", Ok("order:42")),
        ("order:{id}", "/?id=a+b%20c", Ok("order:a b c")),
        ("order:{query.id}", "/orders/42?id=43", Ok("order:43")),
        ("order:{path.id}", "/orders/42", Ok("order:42")),
        ("order:{path.id}", "/?id=42", Err(400)),
        ("file:{*rest}", "/files/a/b", Ok("file:a/b")),
        (
            "order:{id}",
            "/orders/a%3Ab%25%7B%7D%0A",
            Ok("order:a%3Ab%25%7B%7D%0A"),
        ),
        // No value, two values, and malformed ones.
        ("order:{id}", "/", Err(400)),
        ("order:{id}", "/?id=1&id=2", Err(400)),
        ("order:{id}", "/?id=1&%69d=1", Err(400)),
        ("order:{id}", "/?id=%4", Err(400)),
        ("order:{id}", "/?id=%zz", Err(400)),
        ("order:{id}", "/?id=%FF", Err(400)),
        ("order:{id}", "/orders/%FF", Err(400)),
        // Malformed parameters do not matter if the template does not use them.
        ("order:{id}", "/?%zz=%zz&id=1", Ok("order:1")),
        ("{id}", "/?id=", Err(400)),
    ] {
        let layer = LockLayer::new(locks.clone(), template);
        let found = name_of(&layer, request(path)).await;
        assert_eq!(found, name.map(String::from), "{template} {path}");
    }
}

#[tokio::test]
async fn lock_name_template_accepts_values_from_headers_and_functions() {
    let locks = tenure_tokio::memory();
    let with_key = |key: &[u8]| {
        let request = Request::get("/").header("idempotency-key", key);
        request.body(Body::empty()).unwrap()
    };
    let layer = LockLayer::new(locks.clone(), "pay:{header.idempotency-key}");
    assert_eq!(
        name_of(&layer, with_key(b"a:b")).await,
        Ok("pay:a%3Ab".into())
    );
    assert_eq!(name_of(&layer, with_key(b"\xFF")).await, Err(400));
    assert_eq!(name_of(&layer, request("/")).await, Err(400));
    let raw = layer.raw_values();
    assert_eq!(name_of(&raw, with_key(b"a:b")).await, Ok("pay:a:b".into()));

    let layer = LockLayer::new(locks.clone(), "cart:{user}")
        .placeholder("user", |parts| Some(parts.uri.query()?.into()));
    assert_eq!(
        name_of(&layer, request("/?eve")).await,
        Ok("cart:eve".into())
    );
    assert_eq!(name_of(&layer, request("/")).await, Err(400));

    let layer = LockLayer::from_fn(locks, "path", |parts| Some(parts.uri.path().into()));
    assert_eq!(
        name_of(&layer, request("/files/a:b")).await,
        Ok("/files/a:b".into())
    );
}

#[tokio::test]
async fn parsed_values_give_the_same_lock_name_however_they_are_written() {
    let layer = LockLayer::new(tenure_tokio::memory(), "order:{id}").parse::<u64>("id");
    for (path, name) in [
        ("/orders/42", Ok("order:42")),
        ("/orders/042", Ok("order:42")),
        ("/orders/+42", Ok("order:42")),
        ("/orders/-42", Err(400)),
        ("/orders/", Err(404)),
    ] {
        let found = name_of(&layer, request(path)).await;
        assert_eq!(found, name.map(String::from), "{path}");
    }
}

/// Returns the name of the handler's lock, and then the other locks that are taken meanwhile.
async fn locks_of(layer: impl FnOnce(Locks) -> LockLayer, value: &str) -> Vec<String> {
    let locks = tenure_tokio::memory();
    let layer = layer(locks.clone());
    let show = get(async move |lock: HeldLock| {
        let taken = locks.list("").await.unwrap().names;
        let others = taken.iter().map(|(name, _)| &name[..]);
        let others = others.filter(|name| *name != lock.name());
        Vec::from_iter([lock.name()].into_iter().chain(others)).join(&b'|')
    });
    let app = Router::new().route("/{id}", show.route_layer(layer));
    let answer = app.oneshot(request(&format!("/{}", encode(value)))).await;
    let body = answer.unwrap().collect().await.unwrap().to_bytes();
    let names = std::str::from_utf8(&body).unwrap().split('|');
    names.map(String::from).collect()
}

#[tokio::test(start_paused = true)]
async fn id_in_another_spelling_takes_the_canonical_lock_and_the_one_as_sent() {
    const UUID: &str = "67e55044-10b1-426f-9247-bb680e5fe0c8";
    let (upper, simple) = (UUID.to_uppercase(), UUID.replace('-', ""));
    let (urn, braced) = (format!("urn:uuid:{UUID}"), format!("{{{UUID}}}"));
    let (huge, padded) = (format!("0{}", "9".repeat(50)), format!("{:032}", 42));
    let raw = |locks| LockLayer::new(locks, "{path.id}").raw_values();
    for (value, canonical) in [
        ("042", "42"),
        ("+42", "42"),
        (" 42", "42"),
        ("-007", "-7"),
        ("-0", "0"),
        ("00", "0"),
        (&huge, &huge[1..]),
        (&upper, UUID),
        (&simple, UUID),
        (&urn, UUID),
        (&braced, UUID),
    ] {
        assert_eq!(locks_of(raw, value).await, [canonical, value]);
    }
    for value in ["42", "0", "-7", UUID, "-", "0x2a", "04.2", "ABC"] {
        assert_eq!(locks_of(raw, value).await, [value]);
    }
    let as_uuid = "00000000-0000-0000-0000-000000000042";
    let mut names = locks_of(raw, &padded).await;
    names.sort();
    assert_eq!(names, [as_uuid, &padded, "42"]);

    let as_text = |locks| raw(locks).parse::<String>("path.id");
    assert_eq!(locks_of(as_text, "007").await, ["007"]);
    let computed = |locks| LockLayer::from_fn(locks, "id", |_| Some("007".into()));
    assert_eq!(locks_of(computed, "a").await, ["007"]);
}

#[tokio::test(start_paused = true)]
async fn either_name_of_an_id_refuses_a_request_within_one_wait_and_cancels_its_handler() {
    let second = Duration::from_secs(1);
    for (name, other) in [("order:42", "order:042"), ("order:042", "order:42")] {
        let (locks, work) = (tenure_tokio::memory(), Work::default());
        let layer = LockLayer::new(locks.clone(), "order:{id}").wait(10 * second);
        let inner = work.clone();
        let app = Router::new().route("/{id}", get(async move || inner.run().await).layer(layer));
        let send = || tokio::spawn(app.clone().oneshot(request("/042")));

        let [held, brief] = [locks.acquire(name).await, locks.acquire(other).await];
        let (refused, began) = (send(), Instant::now());
        sleep(6 * second).await;
        drop(brief);
        assert_eq!(refused.await.unwrap().unwrap().status(), 409);
        assert_eq!(began.elapsed().as_secs(), 10);
        assert!(locks.inspect(other).await.unwrap().is_none());
        drop(held);

        let running = send();
        work.started().await;
        locks.force_release(name).await.unwrap();
        let cancelled = with_timeout(running).await.unwrap().unwrap();
        assert_eq!(cancelled.status(), 500);
    }
}

#[tokio::test]
async fn too_long_lock_name_returns_400() {
    let layer = LockLayer::new(tenure_tokio::memory(), "order:{id}");
    for (length, is_valid) in [(1_018, true), (1_019, false), (60_000, false)] {
        let path = format!("/orders/{}", "a".repeat(length));
        assert_eq!(name_of(&layer, request(&path)).await.is_ok(), is_valid);
    }
}

/// Returns the message of the panic.
fn panic_of(make: impl FnOnce() -> LockLayer) -> String {
    let made = catch_unwind(AssertUnwindSafe(make));
    *made.unwrap_err().downcast().unwrap()
}

#[test]
fn invalid_lock_name_template_panics_when_the_layer_is_created() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let locks = tenure_tokio::memory();
    for (template, message) in [
        ("order:{id", "unmatched brace"),
        ("order:}", "unmatched brace"),
        ("order:{}", "names no value"),
        ("order:{order.id}", "unknown source `order`"),
        ("order:{header.a b}", "not a valid header name"),
    ] {
        let locks = locks.clone();
        let panic = panic_of(|| LockLayer::new(locks, template));
        assert!(
            panic.contains(message) && panic.contains(template),
            "{panic}"
        );
    }
    let layer = LockLayer::new(locks, "order:{id}");
    let panic = panic_of(|| layer.placeholder("user", |_| None));
    assert!(panic.contains("no placeholder `{user}`"), "{panic}");
}

#[tokio::test]
async fn error_response_names_the_missing_lock_layer() {
    let app = Router::new().route("/", get(async |_: HeldLock| ()));
    let answer = app.oneshot(request("/")).await.unwrap();
    assert_eq!(answer.status(), 500);
    let body = answer.into_body().collect().await.unwrap().to_bytes();
    assert!(
        String::from_utf8(body.into())
            .unwrap()
            .contains("LockLayer::new")
    );
}

fn encode(value: &str) -> String {
    value.bytes().map(|byte| format!("%{byte:02x}")).collect()
}

/// Returns the names that these values produce with the template `a:{x}:{y}`.
async fn names(locks: &Locks, values: &[(String, String)]) -> Vec<String> {
    let layer = LockLayer::new(locks.clone(), "a:{x}:{y}");
    let service = layer.layer(tower::service_fn(async |request: Request<()>| {
        let name = request
            .extensions()
            .get::<HeldLock>()
            .unwrap()
            .name()
            .to_vec();
        Ok::<_, Infallible>(Response::new(Body::from(name)))
    }));
    let mut names = Vec::new();
    for (x, y) in values {
        let uri = format!("/?x={}&y={}", encode(x), encode(y));
        let request = Request::get(uri).body(()).unwrap();
        let answer = service.clone().oneshot(request).await.unwrap();
        assert_eq!(answer.status(), 200);
        let name = answer.into_body().collect().await.unwrap().to_bytes();
        names.push(String::from_utf8(name.into()).unwrap());
    }
    names
}

proptest! {
    #[test]
    fn different_values_give_different_lock_names(
        values in proptest::collection::vec(("[a:%{}3A\0\n\u{e9}]{1,4}", "[a:%{}3A\0\n\u{e9}]{1,4}"), 50)
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let events = Events::default();
        let names = runtime.block_on(async {
            let config = Config::in_memory().observe(events.clone());
            names(&tenure_tokio::memory_config(&config).unwrap(), &values).await
        });
        let mut seen = BTreeMap::new();
        for (name, values) in names.into_iter().zip(&values) {
            prop_assert!(!name.contains(|char: char| char.is_ascii_control()));
            prop_assert_eq!(*seen.entry(name).or_insert(values), values);
        }
        // Metrics contain the template, not the names.
        prop_assert_eq!(events.metric_names(), [Some("a:{x}:{y}")]);
    }
}
