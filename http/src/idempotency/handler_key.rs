//! [`IdempotencyKey`], with which a handler carries its key into a transaction.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::Request;
use tenure_client::Error;
use tenure_client::internal::{Attempt, Places, RequestKey, invalid_input, keep_for_attempt};
use tenure_client::once::{Keep, Once, Origin, Value};

use super::fingerprint::{Fingerprint, NormalizeFn};
use super::key;

/// The start of a stored [`Fingerprinted`]. The fingerprint and the bytes of the value follow.
const VERSION: &[u8] = b"tf1:";

/// The key under which a handler runs, with the fingerprint of its request.
///
/// [`IdempotencyLayer`](crate::IdempotencyLayer) adds it to the extensions of the request. With the
/// feature `axum` it is also an extractor, which answers 500 if there is none. If the key is
/// [optional](crate::IdempotencyLayer::optional), extract an `Option`.
///
/// # Exactly once
///
/// Under [`in_transaction`](crate::IdempotencyLayer::in_transaction), pass the key to
/// `commit_once`, which exists for sqlx, `tokio-postgres` and `mysql_async`:
///
/// ```ignore
/// let receipt = transaction::sqlx::commit_once(&pool, &key, async |transaction| {
///     insert_payment(transaction).await
/// })
/// .await?;
/// ```
///
/// A retry runs the handler again, but not the work. It gets the first result, and another request
/// with this key gets 422. Build the response only from that result.
///
/// With another driver, or to select a tenant or an isolation level first, write the steps yourself:
///
/// ```ignore
/// let mut transaction = pool.begin().await?;
/// let name = key.name();
/// let paid = transaction::sqlx::once(&mut transaction, name, key.keep(), async |transaction| {
///     anyhow::Ok(key.bind(insert_payment(transaction).await?))
/// })
/// .await?;
/// transaction.commit().await?;
/// let receipt = key.check(paid)?;
/// ```
#[derive(Clone, Debug)]
pub struct IdempotencyKey(pub(super) Arc<KeyState>);

#[derive(Debug)]
pub(super) struct KeyState {
    name: String,
    keep: Duration,
    /// Only under `in_transaction`.
    attempt: Option<Arc<Attempt>>,
    pub(super) fingerprint: Fingerprint,
    /// The handler has called `check`.
    pub(super) is_checked: AtomicBool,
    /// The handler has found the result of another request.
    pub(super) is_reused: AtomicBool,
    /// The handler has found the result of an earlier attempt.
    pub(super) is_replay: AtomicBool,
}

impl IdempotencyKey {
    pub(super) fn new(
        name: &str,
        fingerprint: Fingerprint,
        keep: Duration,
        attempt: Option<Arc<Attempt>>,
    ) -> IdempotencyKey {
        IdempotencyKey(Arc::new(KeyState {
            // The record of the layer may be in the same table as that of the handler.
            name: format!("{name}:work"),
            keep,
            attempt,
            fingerprint,
            is_checked: AtomicBool::new(false),
            is_reused: AtomicBool::new(false),
            is_replay: AtomicBool::new(false),
        }))
    }

    /// Creates a key for the unit test of a handler. Equal values of `key` stand for one header of
    /// one caller, which is remembered for a day. With another `body`, it is another request. If the
    /// test database keeps its records, use a new `key` in each run.
    ///
    /// ```
    /// use tenure_http::IdempotencyKey;
    ///
    /// let [first, retry, other] = ["5", "5", "6"].map(|body| IdempotencyKey::for_test("k", body));
    /// assert_eq!(first.name(), other.name());
    /// assert_eq!(first.fingerprint(), retry.fingerprint());
    /// assert_ne!(first.fingerprint(), other.fingerprint());
    /// ```
    pub fn for_test(key: &str, body: impl AsRef<[u8]>) -> IdempotencyKey {
        let (head, ()) = Request::new(()).into_parts();
        let as_sent: NormalizeFn = Arc::new(|_, _| None);
        let fingerprint = Fingerprint::new(&head, body.as_ref(), &as_sent);
        // No request has an empty scope, so no real key has this name.
        let name = key::name(key.as_bytes(), "");
        let attempt = Some(Attempt::new(Places::default()));
        IdempotencyKey::new(&name, fingerprint, Duration::from_hours(24), attempt)
    }

    /// Returns `idempotency:HASH:work`, which has 81 characters. Unlike the header, it differs
    /// between callers. Use it for `once`, in a unique column, or as the key for another service.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Returns the hash of the method, the path, the query and the body.
    pub fn fingerprint(&self) -> &[u8; 32] {
        &self.0.fingerprint.normal
    }

    /// Returns how long the key is to be remembered. Pass it to `once`, which also learns from it
    /// how long to [wait](crate::IdempotencyLayer::in_transaction) for a running request.
    pub fn keep(&self) -> Keep {
        keep_for_attempt(self.0.keep, self.0.attempt.clone())
    }

    /// Adds the fingerprint of this request to a result, so that `once` stores both.
    pub fn bind<T: Value>(&self, value: T) -> Fingerprinted<T> {
        Fingerprinted {
            fingerprint: *self.fingerprint(),
            value,
        }
    }

    /// Returns the result of `once`, if it belongs to this request. If an earlier attempt has
    /// stored it, the response gets `Idempotent-Replayed: true`.
    ///
    /// # Errors
    /// If the key was used for another request. Whatever the handler then returns, the layer
    /// answers 422 and stores nothing.
    pub fn check<T>(&self, result: Once<Fingerprinted<T>>) -> Result<T, KeyReused> {
        self.0.is_checked.store(true, Ordering::Relaxed);
        if !self.0.fingerprint.matches(&result.fingerprint) {
            self.0.is_reused.store(true, Ordering::Relaxed);
            return Err(KeyReused);
        }
        let is_replay = result.origin == Origin::Stored;
        self.0.is_replay.store(is_replay, Ordering::Relaxed);
        Ok(result.value.value)
    }
}

impl RequestKey for IdempotencyKey {
    type Bound<T: Value> = Fingerprinted<T>;

    fn record(&self) -> (&str, Keep) {
        (self.name(), self.keep())
    }

    fn bind<T: Value>(&self, value: T) -> Fingerprinted<T> {
        self.bind(value)
    }

    fn check<T: Value>(&self, result: Once<Fingerprinted<T>>) -> Result<T, Error> {
        self.check(result).map_err(invalid_input)
    }
}

/// A result with the fingerprint of its request. [`IdempotencyKey::bind`] creates it, and
/// [`IdempotencyKey::check`] returns the result.
#[derive(Clone, Debug)]
pub struct Fingerprinted<T> {
    fingerprint: [u8; 32],
    value: T,
}

impl<T: Value> Value for Fingerprinted<T> {
    fn to_bytes(&self) -> Option<Cow<'_, [u8]>> {
        let value = self.value.to_bytes()?;
        Some([VERSION, &self.fingerprint, &value].concat().into())
    }

    fn from_bytes(bytes: &[u8]) -> Option<Fingerprinted<T>> {
        let (&fingerprint, value) = bytes.strip_prefix(VERSION)?.split_first_chunk()?;
        let value = T::from_bytes(value)?;
        Some(Fingerprinted { fingerprint, value })
    }
}

/// The error of [`IdempotencyKey::check`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyReused;

impl fmt::Display for KeyReused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the Idempotency-Key was used with another method, path or body")
    }
}

impl std::error::Error for KeyReused {}
