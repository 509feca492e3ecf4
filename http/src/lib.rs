//! Tower layers that run each request of a route under a distributed lock, or only once, in every
//! replica of a service.
//!
//! [`IdempotencyLayer`] answers a repeated request with the stored response of the first.
//! The rest of this page describes [`LockLayer`].
//!
//! The lock has a name from the request, such as `order:42`. While one request holds it, others
//! with the same name are refused or wait.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() {
//! # if !cfg!(feature = "axum") { return; }
//! use std::time::Duration;
//!
//! use axum::Router;
//! use axum::extract::Path;
//! use axum::routing::post;
//! use tenure_http::LockLayer;
//!
//! async fn pay(Path(id): Path<String>) -> String {
//!     format!("order {id} is paid")
//! }
//!
//! // Or `tenure::connect("redis://127.0.0.1/").await?`
//! let locks = tenure::memory();
//! let lock = LockLayer::new(locks, "order:{path.id}").wait(Duration::from_secs(2));
//! let app: Router = Router::new().route("/orders/{id}/pay", post(pay).route_layer(lock));
//! # use tower::ServiceExt;
//! # let request = http::Request::post("/orders/42/pay").body(axum::body::Body::empty()).unwrap();
//! # let response = app.oneshot(request).await.unwrap();
//! # assert_eq!(response.status(), 200);
//! # }
//! ```
//!
//! **A lock is not an idempotency key.** It keeps two requests from running at the same time, but
//! not one after the other. If a client repeats a payment, the handler must notice that the order
//! is already paid, or the route needs an [`IdempotencyLayer`].
//!
//! The handler finds its lock in the extensions of the request, as [`HeldLock`].
//!
//! # Responses
//!
//! | what happened | status | `code` |
//! |---|---|---|
//! | another request holds the lock | 409, or [`taken_status`](LockLayer::taken_status) | `DistributedLock.AlreadyHeld` |
//! | another request still holds the lock after the [wait](LockLayer::wait) | the same | `DistributedLock.Timeout` |
//! | the store of the locks cannot be reached, or the client [drains](tenure_client::Locks::drain) | 503 | `DistributedLock.Unavailable` |
//! | the lock was lost while the handler ran; it was cancelled | 500 | `DistributedLock.Lost` |
//! | the handler reached its [time limit](LockLayer::time_limit); it was cancelled | 500 | `DistributedLock.TimeLimit` |
//! | the request has no value for the lock's name, or an invalid one | 400 | `DistributedLock.InvalidName` |
//! | the layer or the store is misconfigured | 500 | `DistributedLock.Misconfigured` |
//!
//! The body is a problem document ([RFC 9457](https://www.rfc-editor.org/rfc/rfc9457)) with the
//! `code`, the template of the name as `lock`, and `lease_remaining_ms` if that is known. 409 and
//! 503 have `Retry-After`.
//!
//! # Where to add the layer
//!
//! With axum, use `post(pay).route_layer(lock)`, the method of `MethodRouter`, or
//! `any(pay).layer(lock)`. `Router::route_layer` also locks for requests with a method that the
//! route does not have, and for nested routes. `Router::layer` even locks for paths that do not
//! exist.
//!
//! Add it inside tracing, CORS and authentication: nothing should be locked for a request that they
//! refuse.
//!
//! # When the client leaves
//!
//! A request that still waits is withdrawn. **A handler that has started finishes under its lock,**
//! because a query or a thread would go on without it anyway. Its response is then dropped, which
//! cancels a streamed body. The same happens after an outer timeout, so only
//! [`time_limit`](LockLayer::time_limit) limits a handler.
//!
//! The handler continues with its tracing span, in a new task of the tokio runtime that has polled
//! it, or with any other executor in a new thread. It panics there if it reads a `task_local!` of an
//! outer layer. The graceful shutdown of a web server does not wait for it, but
//! [`drain`](tenure_client::Locks::drain) does. The metric `tenure_http_unattended` counts such
//! handlers.
//!
//! **They cannot pile up for long.** A handler is cancelled if 100 older ones still run, and more
//! than 100 that were left over 30 s after it. Those 30 s grow to twice the time of the slowest one
//! that has finished in the last 10 minutes. Routes that share a layer count together. Observers see a loss by `time_limit`, and the lock
//! lasts for the rest of its lease. This rule does not apply if you set a `time_limit` or a
//! `max_hold`, or to a handler that may run [at most once](IdempotencyLayer::for_payments).
//!
//! The lock does not cover the work of a WebSocket, because an upgrade releases it. It also does
//! not cover tasks and threads that a handler has started: they continue when the handler is
//! cancelled. [`keep_for`](tenure_client::Held::keep_for) keeps the lock for a thread.

#![forbid(unsafe_code)]
#![expect(
    clippy::result_large_err,
    reason = "a `Rejection` is smaller than the futures that return it"
)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod acquire;
mod body;
mod discard;
#[cfg(any(feature = "axum", feature = "axum-07"))]
mod extractors;
mod future;
mod guard;
mod held;
mod idempotency;
mod layer;
mod on_retry;
mod pile;
mod refusal;
mod rejection;
mod relay;
mod router;
mod service;
mod settings;
mod shared_lock;
mod spawn;
mod spelling;
mod template;
mod trail;
mod unattended;

pub use body::{RequestBody, ResponseBody};
pub use future::ResponseFuture;
pub use guard::HoldUntil;
pub use held::HeldLock;
pub use idempotency::{
    Fingerprinted, IdempotencyKey, IdempotencyLayer, IdempotencyService, InTransaction, KeyReused,
    Leased,
};
pub use layer::LockLayer;
pub use on_retry::OnRetry;
pub use rejection::{Rejection, RejectionReason};
pub use service::LockService;
