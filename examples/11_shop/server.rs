//! A server of the shop.

use std::error::Error;
use std::path::Path as FilePath;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io, process, thread};

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS,
};
use axum::middleware::map_response;
use axum::response::Response;
use axum::routing::post;
use rusqlite::{Connection, OptionalExtension};
use serde_json::json;
use tenure::{Config, Event, LockOptions, Observer};
use tenure_http::{IdempotencyLayer, LockLayer};
use tokio::net::TcpListener;
use tokio::time::sleep;

/// The file with the locks. All servers of the shop use the same one.
pub(crate) const LOCKS: &str = "locks.db";
const ORDERS: &str = "shop.db";

pub(crate) async fn run(id: u32, folder: &FilePath) -> Result<(), Box<dyn Error>> {
    end_with_parent(folder);
    let config = Config::in_file(folder.join(LOCKS))
        .label(format!("server-{id}"))
        .reply_timeout(Duration::from_secs(1))
        .observe(Report(id));
    let locks = tenure::connect_lazily(&config)?;

    // If this server dies, another one can go on with its orders after 5 s.
    let lease = Duration::from_secs(5);
    // A payment that is sent again gets the response of the first.
    let once = IdempotencyLayer::may_repeat(
        locks.clone(),
        Duration::from_hours(24),
        // This shop has one customer. A real one returns the ID of the user who is logged in.
        |_request| Some("customer-1".into()),
    )
    .options(LockOptions::default().lease(lease));
    // Two pages send different keys, but must not pay the same order at the same time.
    let lock = LockLayer::new(locks, "order:{path.id}").lease(lease);
    let payments = post(pay).route_layer(lock).route_layer(once);
    let app = Router::new()
        .route("/orders/{id}/pay", payments.options(async || ()))
        // The page comes from another port, so the browser first asks with OPTIONS what it may
        // send.
        .layer(map_response(async |response: Response| {
            let headers = [
                (ACCESS_CONTROL_ALLOW_ORIGIN, "*"),
                (ACCESS_CONTROL_ALLOW_HEADERS, "idempotency-key"),
                (
                    ACCESS_CONTROL_EXPOSE_HEADERS,
                    "retry-after, idempotent-replayed",
                ),
            ];
            (headers, response)
        }))
        .with_state(Arc::new(Shop::open(id, folder)?));
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    println!("{}", json!({ "server": id, "url": url }));
    Ok(axum::serve(listener, app).await?)
}

/// Pays an order. The lock keeps two servers from doing this for the same order at the same time.
async fn pay(
    State(shop): State<Arc<Shop>>,
    Path(order): Path<u32>,
) -> Result<&'static str, Failure> {
    shop.pay(order).await.map_err(failure)
}

pub(crate) type Failure = (StatusCode, String);

/// The response to a request that failed.
pub(crate) fn failure(error: impl Error) -> Failure {
    (StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
}

struct Shop {
    server: u32,
    database: Mutex<Connection>,
}

impl Shop {
    fn open(server: u32, folder: &FilePath) -> rusqlite::Result<Shop> {
        let database = Connection::open(folder.join(ORDERS))?;
        // The bank does not know the orders: it charges the card each time it is asked to.
        database.execute_batch(
            "CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, state TEXT NOT NULL);
             CREATE TABLE IF NOT EXISTS charges (order_id INTEGER NOT NULL);",
        )?;
        let database = Mutex::new(database);
        Ok(Shop { server, database })
    }

    async fn pay(&self, order: u32) -> rusqlite::Result<&'static str> {
        // This runs again after a crash, and for a new key. So look at what was done before.
        let done = match self.state(order)?.as_deref() {
            Some("paid" | "recovered") => return Ok("already paid"),
            Some(_) => "recovered", // Another server began this payment and died.
            None => "paid",
        };
        self.set_state(order, "paying")?;
        if self.charges(order)? == 0 {
            // The bank takes a while.
            sleep(Duration::from_millis(1500)).await;
            self.charge(order)?;
        }
        self.set_state(order, "charged")?;
        // So does the confirmation by mail.
        sleep(Duration::from_millis(1000)).await;
        self.set_state(order, done)?;
        Ok(done)
    }

    fn state(&self, order: u32) -> rusqlite::Result<Option<String>> {
        let database = self.database.lock().unwrap();
        let sql = "SELECT state FROM orders WHERE id = ?";
        database
            .query_row(sql, [order], |row| row.get(0))
            .optional()
    }

    fn set_state(&self, order: u32, state: &str) -> rusqlite::Result<()> {
        let sql = "INSERT OR REPLACE INTO orders VALUES (?, ?)";
        self.database.lock().unwrap().execute(sql, (order, state))?;
        let charges = self.charges(order)?;
        let event =
            json!({ "server": self.server, "order": order, "state": state, "charges": charges });
        println!("{event}");
        Ok(())
    }

    fn charge(&self, order: u32) -> rusqlite::Result<()> {
        let sql = "INSERT INTO charges VALUES (?)";
        self.database.lock().unwrap().execute(sql, [order])?;
        Ok(())
    }

    fn charges(&self, order: u32) -> rusqlite::Result<u32> {
        let database = self.database.lock().unwrap();
        let sql = "SELECT count(*) FROM charges WHERE order_id = ?";
        database.query_row(sql, [order], |row| row.get(0))
    }
}

/// Prints what happens to the locks, for the page.
struct Report(u32);

impl Observer for Report {
    fn event(&self, event: &Event<'_>) {
        let (happened, detail) = match event {
            Event::Acquired { .. } => ("acquired", String::new()),
            Event::Renewed { .. } => ("renewed", String::new()),
            Event::Released { .. } | Event::Dropped { .. } => ("released", String::new()),
            Event::HeldByOther { holder, .. } => ("refused", format!("held by {holder}")),
            Event::Failed { error, .. } => ("failed", error.to_string()),
            Event::RenewalFailed { error, .. } => ("not renewed", error.to_string()),
            Event::Lost { lost, .. } => ("lost", lost.to_string()),
            _ => return,
        };
        let lock = event.lock().map(|lock| lock.to_string());
        println!(
            "{}",
            json!({ "server": self.0, "lock": lock, "event": happened, "detail": detail })
        );
    }
}

/// Ends this process and deletes its files when the control server has ended, even if that was
/// killed.
fn end_with_parent(folder: &FilePath) {
    let folder = folder.to_owned();
    thread::spawn(move || {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        for file in [LOCKS, "locks.db-shm", "locks.db-wal", ORDERS] {
            let _ = fs::remove_file(folder.join(file));
        }
        let _ = fs::remove_dir(folder);
        process::exit(0);
    });
}
