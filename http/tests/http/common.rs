//! Shared helpers: real stores, a listener, a client for each version of HTTP, and a handler that
//! the test controls.

// Each test binary uses only some of these helpers.
#![allow(dead_code)]

use std::collections::BTreeSet;
use std::future::Future;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use bytes::Bytes;
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rusqlite::Connection;
use tempfile::TempDir;
use tenure_client::{Config, Event, LockContext, Locks, ObservedLock, Observer};
use tenure_support::{Server, ServerVersion};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

/// Every wait ends after this time. It is shorter than the default lease, so that no lock becomes
/// free only because it has expired.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// Waits for the future. Panics if it takes longer than `TIMEOUT`.
pub(crate) async fn with_timeout<F: Future>(future: F) -> F::Output {
    let output = tokio::time::timeout(TIMEOUT, future).await;
    output.expect("it takes too long")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    Http1,
    Http2,
}

pub(crate) const VERSIONS: [Version; 2] = [Version::Http1, Version::Http2];

/// A real store.
pub(crate) enum Store {
    Redis(Box<Server>),
    Sqlite { _folder: TempDir, path: PathBuf },
}

impl Store {
    /// Starts one store of each selected kind.
    pub(crate) fn all() -> Vec<Store> {
        let folder = TempDir::new().unwrap();
        let path = folder.path().join("locks.db");
        let sqlite = Store::Sqlite {
            _folder: folder,
            path,
        };
        let servers = ServerVersion::selected().into_iter();
        let servers = servers.map(|kind| Store::Redis(Box::new(Server::start(kind, &[]).unwrap())));
        servers.chain([sqlite]).collect()
    }

    /// Connects a new client, as another replica of the service would.
    pub(crate) async fn connect(&self) -> Locks {
        self.connect_observed(&Events::default()).await
    }

    pub(crate) async fn connect_observed(&self, events: &Events) -> Locks {
        self.connect_with(|config| config.observe(events.clone()))
            .await
    }

    /// Connects a client whose timeouts do not fire, unless `settings` shortens them.
    pub(crate) async fn connect_with(&self, settings: impl FnOnce(Config) -> Config) -> Locks {
        let patient = 3 * TIMEOUT;
        let configure =
            |config: Config| settings(config.connect_timeout(patient).reply_timeout(patient));
        let locks = match self {
            Store::Redis(server) => {
                let config = Config::from_url(&server.url()).unwrap();
                tenure_tokio::connect_lazily(&configure(config))
            }
            Store::Sqlite { path, .. } => {
                tenure_tokio::open_with(&configure(Config::in_file(path)), tenure_sqlite::open)
            }
        };
        let locks = locks.unwrap();
        with_timeout(locks.ready()).await.unwrap();
        locks
    }

    /// Makes the store unusable. SQLite works again when the returned connection is dropped. Redis
    /// does not work again.
    pub(crate) fn fail(&mut self) -> Option<Connection> {
        match self {
            Store::Redis(server) => {
                server.kill();
                None
            }
            Store::Sqlite { path, .. } => {
                let other = Connection::open(path).unwrap();
                other.busy_timeout(TIMEOUT).unwrap();
                other.execute_batch("begin immediate").unwrap();
                Some(other)
            }
        }
    }
}

/// Counts the events of a client.
#[derive(Clone, Default)]
pub(crate) struct Events(Arc<Counts>);

#[derive(Default)]
struct Counts {
    renewed: AtomicUsize,
    requested: AtomicUsize,
    cancelled: AtomicUsize,
    metric_names: Mutex<BTreeSet<Option<&'static str>>>,
}

impl Observer for Events {
    fn event(&self, event: &Event<'_>) {
        match event {
            Event::Renewed { .. } => self.0.renewed.fetch_add(1, Ordering::SeqCst),
            Event::Cancelled { .. } => self.0.cancelled.fetch_add(1, Ordering::SeqCst),
            _ => 0,
        };
        if let Some(lock) = event.lock() {
            self.0
                .metric_names
                .lock()
                .unwrap()
                .insert(lock.metric_name());
        }
    }

    fn request_started(&self, _: &ObservedLock<'_>) -> Option<LockContext> {
        self.0.requested.fetch_add(1, Ordering::SeqCst);
        None
    }
}

impl Events {
    /// Waits until the client has renewed locks this many times.
    pub(crate) async fn renewed(&self, count: usize) {
        wait_until(|| self.0.renewed.load(Ordering::SeqCst) >= count).await;
    }

    /// Waits until a lock has been requested.
    pub(crate) async fn requested(&self) {
        wait_until(|| self.0.requested.load(Ordering::SeqCst) > 0).await;
    }

    /// Waits until a request was withdrawn.
    pub(crate) async fn cancelled(&self) {
        wait_until(|| self.0.cancelled.load(Ordering::SeqCst) > 0).await;
    }

    pub(crate) fn metric_names(&self) -> Vec<Option<&'static str>> {
        self.0
            .metric_names
            .lock()
            .unwrap()
            .iter()
            .copied()
            .collect()
    }
}

async fn wait_until(condition: impl Fn() -> bool) {
    with_timeout(async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
}

/// Serves on a free port.
pub(crate) async fn serve(app: Router) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move { axum::serve(listener, app).await });
    address
}

/// A response as the client saw it.
#[derive(Debug, PartialEq)]
pub(crate) struct Answer {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) trailers: Option<HeaderMap>,
    /// `None` if the response was interrupted.
    pub(crate) body: Option<Bytes>,
}

impl Answer {
    /// Returns a member of the problem document in the body.
    pub(crate) fn problem(&self, member: &str) -> serde_json::Value {
        assert_eq!(self.headers["content-type"], "application/problem+json");
        let body = self.body.as_ref().unwrap();
        let problem: serde_json::Value = serde_json::from_slice(body).unwrap();
        problem[member].clone()
    }

    pub(crate) fn code(&self) -> String {
        self.problem("code").as_str().unwrap().into()
    }
}

/// Sends a request on a new connection. Returns when the head of the response has arrived.
pub(crate) async fn open(
    version: Version,
    address: SocketAddr,
    request: Request<Full<Bytes>>,
) -> hyper::Result<Response<Incoming>> {
    let stream = TokioIo::new(TcpStream::connect(address).await.unwrap());
    match version {
        Version::Http1 => {
            let (mut sender, connection) = http1::handshake(stream).await?;
            tokio::spawn(connection);
            with_timeout(sender.send_request(request)).await
        }
        Version::Http2 => {
            let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
            tokio::spawn(connection);
            with_timeout(sender.send_request(request)).await
        }
    }
}

/// Sends a request and reads the whole response.
pub(crate) async fn send(
    version: Version,
    address: SocketAddr,
    request: Request<Full<Bytes>>,
) -> hyper::Result<Answer> {
    let (mut parts, body) = open(version, address, request).await?.into_parts();
    parts.headers.remove("date");
    let collected = with_timeout(body.collect()).await.ok();
    Ok(Answer {
        status: parts.status,
        headers: parts.headers,
        trailers: collected.as_ref().and_then(|body| body.trailers().cloned()),
        body: collected.map(|body| body.to_bytes()),
    })
}

pub(crate) fn request(method: &str, address: SocketAddr, path: &str) -> Request<Full<Bytes>> {
    let uri = format!("http://{address}{path}");
    let request = Request::builder().method(method).uri(uri);
    request.body(Full::default()).unwrap()
}

pub(crate) async fn post(version: Version, address: SocketAddr, path: &str) -> Answer {
    let answer = send(version, address, request("POST", address, path));
    answer.await.unwrap()
}

/// The work of a handler. It runs until the test lets it finish.
#[derive(Clone, Default)]
pub(crate) struct Work(Arc<State>);

struct State {
    starts: AtomicUsize,
    running: AtomicUsize,
    overlaps: AtomicUsize,
    started: Semaphore,
    may_finish: Semaphore,
    ended: Semaphore,
}

impl Default for State {
    fn default() -> State {
        State {
            starts: AtomicUsize::new(0),
            running: AtomicUsize::new(0),
            overlaps: AtomicUsize::new(0),
            started: Semaphore::new(0),
            may_finish: Semaphore::new(0),
            ended: Semaphore::new(0),
        }
    }
}

/// Dropped when the work is finished or cancelled.
struct Running<'a>(&'a State);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Ordering::SeqCst);
        self.0.ended.add_permits(1);
    }
}

impl Work {
    /// Does the work. The handler calls this method.
    pub(crate) async fn run(&self) {
        let state = &*self.0;
        state.starts.fetch_add(1, Ordering::SeqCst);
        let others = state.running.fetch_add(1, Ordering::SeqCst);
        state.overlaps.fetch_add(others, Ordering::SeqCst);
        let _running = Running(state);
        state.started.add_permits(1);
        state.may_finish.acquire().await.unwrap().forget();
    }

    /// Lets one run finish, now or later.
    pub(crate) fn finish_one(&self) {
        self.0.may_finish.add_permits(1);
    }

    /// Waits for the next start.
    pub(crate) async fn started(&self) {
        with_timeout(self.0.started.acquire())
            .await
            .unwrap()
            .forget();
    }

    /// Waits for the next end.
    pub(crate) async fn ended(&self) {
        with_timeout(self.0.ended.acquire()).await.unwrap().forget();
    }

    pub(crate) fn starts(&self) -> usize {
        self.0.starts.load(Ordering::SeqCst)
    }

    /// Returns how often the work started while it was already running.
    pub(crate) fn overlaps(&self) -> usize {
        self.0.overlaps.load(Ordering::SeqCst)
    }
}
