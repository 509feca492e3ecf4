//! [`IdempotencyLayer`] and its options.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderName, Response};
use tenure_client::{LockOptions, Locks, Observer};
use tower_layer::Layer;

use super::in_transaction::InTransaction;
use super::leased::Leased;
use super::request::KeySettings;
use super::service::{IdempotencyService, Keeper};
use crate::rejection::Rejection;

/// Gives each `Idempotency-Key` one effect, and answers its retries like the first request.
///
/// | the effect of the handler | constructor | a retry after an error or a crash |
/// |---|---|---|
/// | is a write to your database | [`in_transaction`](IdempotencyLayer::in_transaction) | has the effect, or gets its result |
/// | is elsewhere and must never repeat, such as a charge at a bank | [`for_payments`](IdempotencyLayer::for_payments) | gets that error, or 410 |
/// | may repeat | [`may_repeat`](IdempotencyLayer::may_repeat) | runs again |
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() {
/// # let locks = tenure::memory();
/// use std::time::Duration;
///
/// use axum::Router;
/// use axum::routing::post;
/// use tenure_http::IdempotencyLayer;
///
/// /// Added to the request by an outer layer, which authenticates it.
/// #[derive(Clone)]
/// struct User(String);
///
/// let day = Duration::from_secs(24 * 3600);
/// let once = IdempotencyLayer::for_payments(locks, day, |request| {
///     Some(request.extensions.get::<User>()?.0.clone())
/// });
/// let app: Router = Router::new().route("/payments", post(async || "paid").route_layer(once));
/// # let _ = app;
/// # }
/// ```
///
/// Each constructor takes `keep` and `scope`. A key is remembered for `keep`, so choose it longer
/// than any client may retry.
///
/// `scope` returns who the caller is, such as the ID of the authenticated user. Each scope has its
/// own keys, so nobody gets the response of another caller. `None` and an empty text are answered
/// with 400. The scope must be the same in every retry, and unique in the store: the user's ID with
/// its tenant, never a token or a session.
///
/// # Requests
///
/// The header follows the
/// [IETF draft](https://datatracker.ietf.org/doc/draft-ietf-httpapi-idempotency-key-header/). A key
/// has 1 to 255 printable ASCII characters. `"a1"` and `a1` are the same key, and only the quoted
/// form can contain spaces or repeat itself with commas, as in `a1,a1`. The key is required, unless you make it
/// [`optional`](IdempotencyLayer::optional). Requests with a safe method (`GET`, `HEAD`, `OPTIONS`,
/// `TRACE`) always go straight to the handler, and their key is ignored.
///
/// A retry must have the same method, path, query and body. Bodies are compared byte for byte,
/// except for the boundary of a multipart body, or by your own
/// [`fingerprint`](IdempotencyLayer::fingerprint). A gRPC call is refused with 500, because a
/// replay would lack the trailers with its status.
///
/// # Responses
///
/// A replay has the header `Idempotent-Replayed: true`. With `in_transaction`, the handler builds
/// it. Otherwise, the response is stored before it is sent, and a retry gets the same status,
/// [headers](IdempotencyLayer::replay_header) and body. A handler can decide with
/// [`OnRetry`](crate::OnRetry) whether its response is final. A middleware inside the layer must
/// keep that extension.
///
/// A replay has no trailers and no extensions, so a middleware that turns an extension into an
/// error response belongs inside the layer.
///
/// | what happened | status | `code` |
/// |---|---|---|
/// | the key is missing or malformed | 400 | `Idempotency.InvalidKey` |
/// | the request has no scope | 400 | `Idempotency.MissingScope` |
/// | the body of the request could not be read | 400 | `Idempotency.RequestIncomplete` |
/// | the body is over the [limit](IdempotencyLayer::max_request_size), 1 MiB by default | 413 | `Idempotency.RequestTooLarge` |
/// | a request with this key is running, also after the [wait](IdempotencyLayer::wait) | 409 | `Idempotency.InProgress` |
/// | the key was used with another method, path or body | 422 | `Idempotency.KeyReused` |
/// | the request is done, but its response is not kept | 410 | `Idempotency.ResponseNotKept` |
/// | the request was interrupted, and may run [at most once](IdempotencyLayer::for_payments), or its stream broke off | 410 | `Idempotency.Interrupted` |
/// | the handler has panicked under [`for_payments`](IdempotencyLayer::for_payments) | 500 | `Idempotency.HandlerFailed` |
/// | the store cannot be reached, or the key is new and the client [drains](Locks::drain) | 503 | `DistributedLock.Unavailable` |
///
/// These are problem documents like [those of `LockLayer`](crate#responses), whose three answers
/// with status 500 can occur here too. 409 and 503 have `Retry-After`. Without the store, the
/// handler does not run.
///
/// A response is not kept if it has more than 64 KiB with its headers, if it is a stream, or with
/// [`store_only_done`](IdempotencyLayer::store_only_done). A stream is a body without a known
/// maximum size.
///
/// The body is part of the work: it keeps the lock, counts for the time limit, and is read to its
/// end even if the client leaves. Only then is the request done.
///
/// # Where to add the layer
///
/// Add it inside authentication, CORS and compression. A compressed body is a stream, so it could
/// not be replayed. If the client leaves, a handler with a lock
/// [finishes in another task](crate#when-the-client-leaves).
///
/// It works with a [`LockLayer`](crate::LockLayer) in either order. Prefer this layer outside: then
/// a replay needs no other lock. A refusal to start the handler is never remembered, unless a
/// middleware replaces it with 201, 202 or [`OnRetry::Replay`](crate::OnRetry::Replay), which say
/// that it has had an effect itself.
///
/// The inner service gets a [`RequestBody`](crate::RequestBody). In axum, give middleware from
/// `from_fn` its own call of `route_layer`, which converts the body. Routers from `nest` need the
/// feature `axum`, because the layer cannot see their whole path without it.
///
/// # What the store shows
///
/// The lock and the response have the name `idempotency:HASH`, so `list` and logs show neither
/// callers nor keys. To find the hash for [`Locks::last_run`] or [`Locks::forget`], run
/// `printf '%s\n%s' KEY SCOPE | sha256sum`, with the unquoted key. The metric name is
/// `idempotency`.
///
/// Responses are not encrypted. Their format has a version. A response in an unknown format is
/// answered with 410, and never runs again.
#[derive(Clone, Debug)]
#[must_use = "a layer does nothing until it is added to a service"]
pub struct IdempotencyLayer<K = Leased> {
    keys: KeySettings,
    kind: K,
}

impl IdempotencyLayer {
    /// Creates a layer that never runs the handler twice for one key, unless its response has
    /// [`OnRetry::RunAgain`](crate::OnRetry::RunAgain) or the store forgets the key. The store must
    /// have leases.
    ///
    /// Every status is replayed. A panic, a [time limit](IdempotencyLayer::time_limit) and an error
    /// of the inner service are replayed as 500. After a crash or a lost lock, retries get 410.
    ///
    /// If the locks are in another store than your data, a retry still gets its stored response
    /// after a restore of the database has undone the effect.
    ///
    /// # Panics
    /// If `keep` is zero.
    #[track_caller]
    pub fn for_payments(
        locks: Locks,
        keep: Duration,
        scope: impl Fn(&Parts) -> Option<String> + Send + Sync + 'static,
    ) -> IdempotencyLayer {
        IdempotencyLayer {
            keys: KeySettings::new(keep, Arc::new(scope)),
            kind: Leased::new(locks, true),
        }
    }

    /// Creates a layer that replays a status below 400. **After any other status, a panic, a time
    /// limit or a crash, a retry runs the handler again.** The store must have leases.
    ///
    /// With [`at_most_once`](LockOptions::at_most_once) in the [options](IdempotencyLayer::options)
    /// or the client's defaults, a handler that has crashed or was cancelled does not run again,
    /// and its retries get 410. A timeout or a caught panic inside the layer counts as a status.
    ///
    /// # Panics
    /// If `keep` is zero.
    #[track_caller]
    pub fn may_repeat(
        locks: Locks,
        keep: Duration,
        scope: impl Fn(&Parts) -> Option<String> + Send + Sync + 'static,
    ) -> IdempotencyLayer {
        IdempotencyLayer {
            keys: KeySettings::new(keep, Arc::new(scope)),
            kind: Leased::new(locks, false),
        }
    }

    /// Sets how long a retry waits for the response of a running request. Default: it gets 409 at
    /// once, which many clients do not repeat.
    pub fn wait(mut self, wait: Duration) -> IdempotencyLayer {
        self.kind.lock.set(|options| options.wait(wait));
        self
    }

    /// Sets how many requests may wait, as [`LockLayer::max_waiting`](crate::LockLayer::max_waiting)
    /// does. Default: 100.
    pub fn max_waiting(mut self, count: usize) -> IdempotencyLayer {
        self.kind.lock.waiting_room.size = count;
        self
    }

    /// Sets the [lease](LockOptions::lease) of a running request. After a crash, retries get 409
    /// for this long. Default: that of the client.
    ///
    /// A lease of more than 10 minutes needs a [`time_limit`](IdempotencyLayer::time_limit).
    /// Otherwise, every new request is answered with 500.
    pub fn lease(mut self, lease: Duration) -> IdempotencyLayer {
        self.kind.lock.set(|options| options.lease(lease));
        self
    }

    /// Stores only that a request is done, and answers its retries with 410. Use this if responses
    /// contain secrets.
    pub fn store_only_done(mut self) -> IdempotencyLayer {
        Arc::make_mut(&mut self.kind.storage).stores_responses = false;
        self
    }

    /// Stores and replays this header too. Default: all except `Set-Cookie`, `Authorization`,
    /// `Date`, those of one connection, and [sensitive](http::HeaderValue::set_sensitive) values.
    pub fn replay_header(mut self, name: HeaderName) -> IdempotencyLayer {
        Arc::make_mut(&mut self.kind.storage)
            .more_headers
            .push(name);
        self
    }

    /// Cancels a handler after this time, and answers 500. Default: a handler is cancelled early
    /// enough to end within 10 minutes.
    pub fn time_limit(mut self, limit: Duration) -> IdempotencyLayer {
        self.kind.lock.set(|options| options.time_limit(limit));
        self
    }

    /// Sets the options of the lock that a running request holds, as
    /// [`LockLayer::options`](crate::LockLayer::options) does.
    pub fn options(mut self, options: LockOptions) -> IdempotencyLayer {
        self.kind.lock.change_options(&options);
        self
    }
}

impl IdempotencyLayer<InTransaction> {
    /// Creates a layer for a handler whose effect is a write to PostgreSQL, MySQL or MariaDB. The
    /// handler passes its [`IdempotencyKey`](crate::IdempotencyKey) to `commit_once`, so the record
    /// commits with the effect: exactly once, in one write transaction.
    ///
    /// The layer takes no lock and stores nothing. Each retry runs the handler, which must build
    /// its response only from the result of the work.
    ///
    /// A status below 400 without a call of `commit_once` or
    /// [`check`](crate::IdempotencyKey::check) is replaced with 500, because nothing would protect
    /// that handler. If it had no effect, add [`OnRetry::RunAgain`](crate::OnRetry::RunAgain).
    ///
    /// # Slow requests
    ///
    /// Two kinds of request keep a connection of your pool while no client gains from it. So they
    /// share five places, which `max_waiting` sets:
    ///
    /// | request | with a place | without one |
    /// |---|---|---|
    /// | a retry of a running request | waits for 2 s, and then gets 409 | waits for 50 ms, or 100 ms on MySQL and MariaDB |
    /// | work whose client has left, or that an outer timeout has dropped | continues for 30 s | is rolled back |
    ///
    /// Work comes before retries. A rollback has to wait for a statement that is running, so only the
    /// database's own timeouts limit work that is blocked there.
    ///
    /// The work continues [in another task](crate#when-the-client-leaves). On a route that also has
    /// a [`LockLayer`](crate::LockLayer), that layer's limits apply to it instead.
    ///
    /// # Panics
    /// If `keep` is zero.
    #[track_caller]
    pub fn in_transaction(
        keep: Duration,
        scope: impl Fn(&Parts) -> Option<String> + Send + Sync + 'static,
    ) -> IdempotencyLayer<InTransaction> {
        IdempotencyLayer {
            keys: KeySettings::new(keep, Arc::new(scope)),
            kind: InTransaction::new(),
        }
    }

    /// Sets how long a retry with a place waits for the result of a running request. Default: 2 s.
    pub fn wait(mut self, wait: Duration) -> IdempotencyLayer<InTransaction> {
        self.kind.places.wait = wait;
        self
    }

    /// Sets the number of places for retries that wait, and for work whose client has left. Each
    /// keeps a connection, so the places of all layers together must be fewer than the connections
    /// of your pool. Clones of a layer share their places. Default: 5.
    pub fn max_waiting(mut self, count: usize) -> IdempotencyLayer<InTransaction> {
        self.kind.places.count = count;
        self
    }

    /// Adds an observer, such as `telemetry::Metrics`. This layer has no client, so it has none by
    /// default. It reports [`Event::Once`](tenure_client::Event::Once) and
    /// [`Event::Unattended`](tenure_client::Event::Unattended), with the store `transaction`.
    pub fn observe(mut self, observer: impl Observer + 'static) -> IdempotencyLayer<InTransaction> {
        self.kind.observers.push(Arc::new(observer));
        self
    }
}

impl<K> IdempotencyLayer<K> {
    /// Lets different bodies count as the same request.
    ///
    /// `normalize` gets the request and its body. It returns the bytes to compare, such as JSON
    /// with sorted keys, or `None` for the default. The method, path and query must still be
    /// equal.
    ///
    /// Responses that were stored without such a function are still replayed. But if you change or
    /// remove it, retries of earlier requests can get 422.
    pub fn fingerprint(
        mut self,
        normalize: impl Fn(&Parts, &[u8]) -> Option<Vec<u8>> + Send + Sync + 'static,
    ) -> IdempotencyLayer<K> {
        self.keys.normalize = Arc::new(normalize);
        self
    }

    /// Lets requests without a key go straight to the handler, each time they are sent. A malformed
    /// key is still answered with 400.
    pub fn optional(mut self) -> IdempotencyLayer<K> {
        self.keys.is_optional = true;
        self
    }

    /// Sets the size limit for the body of a request with a key, in bytes. Default: 1 MiB.
    ///
    /// The layer reads the body into memory, to compare it with that of the first request. If
    /// `Content-Length` is over the limit, the layer answers 413 at once. Otherwise, it does so
    /// as soon as the limit is exceeded.
    pub fn max_request_size(mut self, bytes: usize) -> IdempotencyLayer<K> {
        self.keys.max_request_size = bytes;
        self
    }

    /// Replaces the problem documents, as
    /// [`LockLayer::on_reject`](crate::LockLayer::on_reject) does.
    pub fn on_reject<B: Into<Bytes>>(
        mut self,
        respond: impl Fn(&Rejection) -> Response<B> + Send + Sync + 'static,
    ) -> IdempotencyLayer<K> {
        self.keys.refusals.replace_responses(respond);
        self
    }
}

impl<S> Layer<S> for IdempotencyLayer {
    type Service = IdempotencyService<S>;

    fn layer(&self, inner: S) -> IdempotencyService<S> {
        IdempotencyService {
            inner,
            keys: Arc::new(self.keys.clone()),
            keeper: Keeper::Layer(Arc::new(self.kind.clone())),
        }
    }
}

impl<S> Layer<S> for IdempotencyLayer<InTransaction> {
    type Service = IdempotencyService<S>;

    fn layer(&self, inner: S) -> IdempotencyService<S> {
        IdempotencyService {
            inner,
            keys: Arc::new(self.keys.clone()),
            keeper: Keeper::Handler(Arc::new(self.kind.clone())),
        }
    }
}
