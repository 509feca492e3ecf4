//! Level 11: a shop with two servers that never charges an order twice.
//!
//! Pay orders, kill a server in the middle of a payment, and freeze the file with the locks.
//!
//! Run it with `cargo run --example 11_shop --features sqlite`, and open the page that it prints.
//!
//! The lock and the `Idempotency-Key` layer are in `server.rs`. This file is the control server
//! behind the page. It runs the servers of the shop as processes of their own, so that killing one
//! is a real crash.

mod server;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::env;
use std::error::Error;
use std::io;
use std::path::Path as FilePath;
use std::process::Stdio;
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::extract::{Path, State};
use axum::response::Html;
use axum::response::sse::{Event, Sse};
use axum::routing::{get, post};
use futures_util::stream::{self, Stream};
use rusqlite::Connection;
use serde_json::json;
use server::{Failure, failure};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpListener;
use tokio::process::{Child, Command};
use tokio::sync::watch;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match arguments.as_slice() {
        [] => control().await,
        [id, folder] => server::run(id.parse()?, FilePath::new(folder)).await,
        _ => Err("this program takes no arguments".into()),
    }
}

struct Control {
    /// The running servers of the shop.
    servers: Mutex<BTreeMap<u32, Child>>,
    /// A transaction that keeps the servers from writing to the file with the locks.
    freeze: Mutex<Option<Connection>>,
    /// Everything that has happened. A page that is opened later gets all of it.
    events: watch::Sender<Vec<String>>,
    /// Contains the locks and the orders. Deleted after the servers have been killed, because
    /// fields are dropped in this order.
    folder: TempDir,
}

async fn control() -> Result<(), Box<dyn Error>> {
    let control = Arc::new(Control {
        folder: tempfile::tempdir()?,
        servers: Mutex::default(),
        freeze: Mutex::default(),
        events: watch::Sender::default(),
    });
    control.start(1)?;
    control.start(2)?;
    let app = Router::new()
        .route("/", get(Html(include_str!("page.html"))))
        .route("/events", get(events))
        .route("/servers/{id}/start", post(start))
        .route("/servers/{id}/kill", post(kill))
        .route("/locks/freeze", post(freeze))
        .route("/locks/thaw", post(thaw))
        .with_state(Arc::clone(&control));
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!(
        "Open http://{}/ (Ctrl-C ends the shop)",
        listener.local_addr()?
    );
    tokio::select! {
        result = axum::serve(listener, app) => result?,
        result = tokio::signal::ctrl_c() => result?,
    }
    Ok(())
}

impl Control {
    fn start(self: &Arc<Self>, id: u32) -> io::Result<()> {
        let mut servers = self.servers.lock().unwrap();
        if servers.contains_key(&id) {
            return Ok(());
        }
        let mut server = Command::new(env::current_exe()?)
            .arg(id.to_string())
            .arg(self.folder.path())
            // Closed when this process ends, even if it is killed. Then the server ends, too.
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let events = server.stdout.take().expect("stdout is piped");
        servers.insert(id, server);
        let control = Arc::clone(self);
        tokio::spawn(async move {
            let mut events = BufReader::new(events).lines();
            while let Ok(Some(event)) = events.next_line().await {
                control.publish(event);
            }
            control.servers.lock().unwrap().remove(&id);
            control.publish(json!({ "server": id, "url": null }));
        });
        Ok(())
    }

    fn publish(&self, event: impl ToString) {
        self.events
            .send_modify(|events| events.push(event.to_string()));
    }
}

type Shared = State<Arc<Control>>;

async fn start(State(control): Shared, Path(id): Path<u32>) -> Result<(), Failure> {
    control.start(id).map_err(failure)
}

async fn kill(State(control): Shared, Path(id): Path<u32>) {
    if let Some(server) = control.servers.lock().unwrap().get_mut(&id) {
        let _ = server.start_kill();
    }
}

async fn freeze(State(control): Shared) -> Result<(), Failure> {
    let path = control.folder.path().join(server::LOCKS);
    let connection = Connection::open(path).map_err(failure)?;
    connection
        .execute_batch("BEGIN EXCLUSIVE")
        .map_err(failure)?;
    *control.freeze.lock().unwrap() = Some(connection);
    control.publish(json!({ "frozen": true }));
    Ok(())
}

async fn thaw(State(control): Shared) {
    *control.freeze.lock().unwrap() = None;
    control.publish(json!({ "frozen": false }));
}

/// Sends all events to the page, and then each new one.
async fn events(State(control): Shared) -> Sse<impl Stream<Item = Result<Event, Infallible>>> {
    let start = (control.events.subscribe(), 0);
    Sse::new(stream::unfold(start, async |(mut events, next)| {
        let event = events.wait_for(|events| events.len() > next).await.ok()?[next].clone();
        Some((Ok(Event::default().data(event)), (events, next + 1)))
    }))
}
