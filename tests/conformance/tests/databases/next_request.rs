//! A request under `LockLayer` that reaches a replica before the release of another one.

use std::sync::Mutex;

use http::{Request, Response};
use tenure_http::LockLayer;
use tower::{Layer as _, ServiceExt as _, service_fn};

use super::*;

/// Notes how requests end.
#[derive(Clone, Default)]
struct Ends(Arc<Mutex<Vec<&'static str>>>);

impl Observer for Ends {
    fn event(&self, event: &Event<'_>) {
        self.0.lock().unwrap().extend(match event {
            Event::Acquired { .. } => Some("acquired"),
            Event::HeldByOther { .. } => Some("held"),
            Event::Failed { .. } | Event::Cancelled { .. } => Some("failed"),
            _ => None,
        });
    }
}

#[test]
fn request_outlasts_a_release_that_is_on_its_way_but_not_a_holder() {
    on_each_database(|kind, database| {
        let other = connect(database);
        let (proxy, url) = start_proxy(&database.url());
        // When this many replies have left the server, the other replica releases its lock.
        let releasing = Arc::new(Mutex::new(None::<(u8, tenure_blocking::BlockingLock)>));
        let due = Arc::clone(&releasing);
        proxy.filter(move || {
            let due = Arc::clone(&due);
            Arc::new(move |side, _| {
                let is_due = |(replies, _): &mut (u8, _)| {
                    *replies -= u8::from(side == Side::ToClient);
                    *replies == 0
                };
                if let Some((_, lock)) = due.lock().unwrap().take_if(is_due) {
                    lock.release().unwrap();
                }
            })
        });

        let ends = Ends::default();
        let config = Config::from_url(&url).unwrap().polling_only();
        let config = config.reply_timeout(LONG).observe(ends.clone());
        let open = match kind {
            Database::PostgreSql => tenure_postgres::open,
            _ => tenure_mysql::open,
        };
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let _entered = runtime.enter();
        let locks = tenure_tokio::open_with(&config, open).unwrap();
        let layer = LockLayer::new(locks.clone(), "order");
        let status = || {
            let handler = service_fn(async |_| Ok::<_, Error>(Response::new(String::new())));
            let response = runtime.block_on(layer.layer(handler).oneshot(Request::new(())));
            response.unwrap().status().as_u16()
        };

        let lock = other.request("order").acquire().unwrap();
        assert_eq!(status(), 409);
        *releasing.lock().unwrap() = Some((2, lock));
        assert_eq!(status(), 200);
        assert_eq!(*ends.0.lock().unwrap(), ["held", "acquired"]);

        // A double click at one replica is refused at once, so the end of its first half is too late.
        let lock = runtime.block_on(locks.acquire("order")).unwrap();
        let handler = service_fn(async |_| Ok::<_, Error>(Response::new(String::new())));
        let second = layer.layer(handler).oneshot(Request::new(()));
        let (second, ()) =
            runtime.block_on(async { tokio::join!(biased; second, async { drop(lock) }) });
        assert_eq!(second.unwrap().status(), 409);
    });
}

#[test]
fn refusal_on_redis_takes_one_attempt() {
    let server =
        tenure_support::Server::start(tenure_support::ServerVersion::Redis86, &[]).unwrap();
    let mut admin = server.client().unwrap();
    admin.set("lock:order", "other", Some(LONG)).unwrap();
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let response = runtime.block_on(async {
        let layer = LockLayer::new(tenure_tokio::connect(&server.url()).await.unwrap(), "order");
        let handler = service_fn(async |_| Ok::<_, Error>(Response::new(String::new())));
        layer.layer(handler).oneshot(Request::new(())).await
    });
    assert_eq!(response.unwrap().status(), 409);
    assert_eq!(admin.calls("set").unwrap(), 2);
}
