//! [`Observer`], which receives the events of a client for logs, metrics and traces.

use std::any::Any;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, SystemTime};

use tenure_core::commands::Risk;
use tenure_core::config::{LeaseConfig, Wait};
use tenure_core::connection::ServerInfo;
use tenure_core::error::ConnectionFault;
use tenure_core::leases::Holder;
use tenure_core::redis::NoNotifications;

use super::clock_comparison::ClockStep;
use crate::types::error::{Error, Lost};
use crate::types::outcome::{Origin, PeriodMismatch};

/// Receives the events of a client, for example to write logs or metrics.
///
/// When an event arrives, the change that it reports has already happened. The events of one lock
/// arrive in order.
///
/// [`event`](Observer::event) can run on any thread that uses the client, so it must not rely on
/// thread-local data. For example, the current tracing span may belong to another request. Only
/// [`request_started`](Observer::request_started) always runs on the thread that makes the request.
///
/// An observer must not block. It can call the methods of [`Locks`](crate::Locks), but should not
/// store a `Locks`, because the resulting reference cycle would keep the client alive. If an
/// observer panics, the client catches the panic.
///
/// A client that uses [replicas](crate::LockOptions::replicas) has two connections, and reports the
/// events of both connections.
///
/// ```
/// # use tenure_client as tenure;
/// use tenure::{Event, Observer};
///
/// struct Log;
///
/// impl Observer for Log {
///     fn event(&self, event: &Event<'_>) {
///         if let Event::Lost { lock, lost, .. } = event {
///             eprintln!("lost {lock}: {lost}");
///         }
///     }
/// }
/// ```
pub trait Observer: Send + Sync {
    /// Called for every event.
    fn event(&self, event: &Event<'_>);

    /// Called when a request starts, before anything is sent. Runs on the task or thread that makes
    /// the request.
    ///
    /// The client attaches the returned value to this lock. In later events of the lock, get the
    /// value with [`ObservedLock::context`].
    ///
    /// For each request, the observer later receives exactly one of the events
    /// [`Acquired`](Event::Acquired), [`HeldByOther`](Event::HeldByOther),
    /// [`Failed`](Event::Failed) or [`Cancelled`](Event::Cancelled). Default: returns `None`.
    fn request_started(&self, lock: &ObservedLock<'_>) -> Option<LockContext> {
        let _ = lock;
        None
    }

    /// Called when a connection to this [kind of store](ObservedLock::store) becomes usable
    /// (`change` is 1) or stops being usable (-1). If the first attempt to connect fails, `change`
    /// is 0. A cluster counts as one connection. Default: does nothing.
    fn connections_changed(&self, store: &'static str, change: i8) {
        let _ = (store, change);
    }

    /// Return `true` if this observer logs [`WorkFailed`](Event::WorkFailed), [`Risk`](Event::Risk)
    /// and [`Stalled`](Event::Stalled). Default: `false`.
    ///
    /// Unless an observer does, the client writes three things to standard error: the errors of
    /// `lead` and `schedule`, the risk that the server evicts the records of `at_most_once`, and a
    /// stall that outlasts a lease. On Unix, it gives up on a line if standard error is a pipe that
    /// stays full for a second.
    fn logs(&self) -> bool {
        false
    }
}

impl<T: Observer + ?Sized> Observer for Arc<T> {
    fn event(&self, event: &Event<'_>) {
        (**self).event(event);
    }

    fn request_started(&self, lock: &ObservedLock<'_>) -> Option<LockContext> {
        (**self).request_started(lock)
    }

    fn connections_changed(&self, store: &'static str, change: i8) {
        (**self).connections_changed(store, change);
    }

    fn logs(&self) -> bool {
        (**self).logs()
    }
}

impl fmt::Debug for dyn Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Observer")
    }
}

/// A value that an [`Observer`] attaches to a lock.
pub type LockContext = Arc<dyn Any + Send + Sync>;

/// The lock that an event is about. `Display` shows the name of the lock.
#[derive(Clone, Copy)]
pub struct ObservedLock<'a> {
    pub(crate) name: &'a [u8],
    pub(crate) details: &'a LockDetails,
    pub(crate) fence: Option<u64>,
}

/// The information that observers receive about a lock, in addition to its name.
pub(crate) struct LockDetails {
    pub(crate) store: &'static str,
    pub(crate) metric_name: Option<&'static str>,
    pub(crate) contexts: Vec<LockContext>,
    /// With these limits, the simulator tells a long wait from a deadlock.
    pub(crate) limits: Option<(Wait, LeaseConfig)>,
    pub(crate) has_time_limit: AtomicBool,
}

impl LockDetails {
    /// Calls [`Observer::request_started`] on each observer, and keeps the results.
    pub(crate) fn report_start(&mut self, name: &[u8], observers: &[Arc<dyn Observer>]) {
        call_each(observers, |observer| {
            let context = observer.request_started(&ObservedLock {
                name,
                details: self,
                fence: None,
            });
            self.contexts.extend(context);
        });
    }
}

/// Calls each observer, and catches any panic.
pub(crate) fn call_each(observers: &[Arc<dyn Observer>], mut call: impl FnMut(&dyn Observer)) {
    for observer in observers {
        let _ = catch_unwind(AssertUnwindSafe(|| call(&**observer)));
    }
}

impl<'a> ObservedLock<'a> {
    /// The name of the lock. Do not use the name as a metric label: with names such as `order:42`,
    /// there would be a new time series for every order.
    pub fn name(&self) -> &'a [u8] {
        self.name
    }

    /// The [metric name](crate::LockOptions::metric_name) of the lock, if the request has set one.
    pub fn metric_name(&self) -> Option<&'static str> {
        self.details.metric_name
    }

    /// The kind of store: `redis` (also for Valkey), `sqlite`, `postgres`, `mysql` (also for
    /// MariaDB), `sqlserver`, `oracle`, `etcd`, `kubernetes` or `memory`.
    /// For a [transaction lock](crate::TransactionLockOptions), it ends in `_transaction`.
    /// For `IdempotencyLayer::in_transaction`, it is `transaction`.
    pub fn store(&self) -> &'static str {
        self.details.store
    }

    /// Returns the value that [`request_started`](Observer::request_started) attached to this lock,
    /// if there is one of type `T`.
    pub fn context<T: Any>(&self) -> Option<&'a T> {
        let mut contexts = self.details.contexts.iter();
        contexts.find_map(|context| context.downcast_ref())
    }
}

impl fmt::Display for ObservedLock<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name.escape_ascii().fmt(f)
    }
}

impl fmt::Debug for ObservedLock<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ObservedLock")
            .field("name", &self.to_string())
            .field("metric_name", &self.metric_name())
            .field("store", &self.store())
            .finish_non_exhaustive()
    }
}

/// Something that happened in a client.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Event<'a> {
    /// The client is connected to the server, and the handshake has finished.
    Connected(&'a ServerInfo),
    /// An attempt to connect failed. The client tries again.
    #[non_exhaustive]
    ConnectFailed {
        /// Why the attempt failed.
        fault: ConnectionFault,
        /// The error message from the server or the operating system. Special characters are
        /// escaped.
        text: Option<&'a str>,
        /// Whether this failure was already reported since the client was last connected.
        is_repeat: bool,
    },
    /// The connection was lost. The client reconnects.
    Disconnected(ConnectionFault),
    /// Notifications about released locks are unavailable, so waiters poll a few times per second.
    /// The event contains the reason. The client reports the event again only if that reason
    /// changes.
    NoNotifications(&'a NoNotifications),
    /// The client has found a server setting that puts locks at risk. For example, the server may
    /// evict locks when its memory is full, or lose them when it restarts. The client does not
    /// repeat the event while the setting stays the same.
    ///
    /// The client can detect a risk only if it has permission to read the server's settings. With
    /// [`Config::strict_server`](crate::Config::strict_server), the client refuses to use a server
    /// that can evict locks.
    Risk(&'a Risk),
    /// The store's clock has jumped by more than the [safety margin](crate::LockOptions::margin) of
    /// one of the client's locks. In response, the client renews all its locks immediately.
    ///
    /// This event occurs only for leases in a file or a database.
    ClockStepped(&'a ClockStep),
    /// The runtime is so busy or blocked that it does not run the client, which has a lock or a
    /// request. Another thread renews the locks meanwhile, so a process that hangs keeps them.
    ///
    /// The client reports this about once per second while the stall lasts, from a thread outside
    /// the runtime. Other events can wait until the runtime runs again. A current-thread runtime
    /// also stalls while it is outside its `block_on`.
    ///
    /// To make a hung process hand its locks over, end it:
    ///
    /// ```
    /// # use tenure_client as tenure;
    /// use std::time::Duration;
    /// use tenure::{Config, Event, Observer};
    ///
    /// struct ExitIfHung;
    ///
    /// impl Observer for ExitIfHung {
    ///     fn event(&self, event: &Event<'_>) {
    ///         if let Event::Stalled { duration, .. } = event {
    ///             if *duration > Duration::from_secs(60) {
    ///                 std::process::abort();
    ///             }
    ///         }
    ///     }
    /// }
    ///
    /// let config = Config::from_url("redis://db1/")?.observe(ExitIfHung);
    /// # Ok::<(), tenure::Error>(())
    /// ```
    #[non_exhaustive]
    Stalled {
        /// The [kind of store](ObservedLock::store).
        store: &'static str,
        /// How long the stall has lasted so far.
        duration: Duration,
    },
    /// A lock was acquired.
    #[non_exhaustive]
    Acquired {
        /// The lock.
        lock: ObservedLock<'a>,
        /// The time since the request started.
        waited: Duration,
    },
    /// A single attempt, such as `try_acquire`, found that the lock was already taken.
    #[non_exhaustive]
    HeldByOther {
        /// The lock.
        lock: ObservedLock<'a>,
        /// Who holds the lock.
        holder: &'a Holder,
        /// The time since the request started.
        waited: Duration,
    },
    /// A request failed or timed out.
    #[non_exhaustive]
    Failed {
        /// The lock.
        lock: ObservedLock<'a>,
        /// The error that the caller gets.
        error: &'a Error,
        /// The time since the request started.
        waited: Duration,
    },
    /// A waiter has met an error after which [it retries](crate::Request::acquire). It has left the
    /// queue, and asks again in 2 s.
    #[non_exhaustive]
    WaitInterrupted {
        /// The lock.
        lock: ObservedLock<'a>,
        /// The error.
        error: &'a Error,
        /// Whether this error was already reported since the store last said that the lock is
        /// taken.
        is_repeat: bool,
    },
    /// The caller dropped the future of a request. Or the client has withdrawn the request, because
    /// another caller did not come for the same lock. The next poll then starts a new request.
    #[non_exhaustive]
    Cancelled {
        /// The lock.
        lock: ObservedLock<'a>,
        /// The time since the request started.
        waited: Duration,
    },
    /// The store confirmed a renewal.
    #[non_exhaustive]
    Renewed {
        /// The lock.
        lock: ObservedLock<'a>,
        /// How long after its scheduled time the renewal was confirmed. Usually about one round
        /// trip.
        delay: Duration,
        /// The planned time between renewals. If `delay` is longer than this interval, at least one
        /// renewal was missed. The interval is zero if the lock is not renewed automatically.
        interval: Duration,
    },
    /// A renewal failed, but the lock is still held. The client retries until a renewal succeeds or
    /// the lock is lost.
    #[non_exhaustive]
    RenewalFailed {
        /// The lock.
        lock: ObservedLock<'a>,
        /// Why the renewal failed.
        error: &'a Error,
    },
    /// A lock was lost.
    #[non_exhaustive]
    Lost {
        /// The lock.
        lock: ObservedLock<'a>,
        /// Why the lock was lost.
        lost: &'a Lost,
        /// How long the lock was held.
        held: Duration,
    },
    /// A lock was [released](crate::Lock::release).
    #[non_exhaustive]
    Released {
        /// The lock.
        lock: ObservedLock<'a>,
        /// Whether the store confirmed the release. If `false`, the client keeps trying to release
        /// the lock in the background.
        confirmed: bool,
        /// How long the lock was held.
        held: Duration,
    },
    /// A [`Lock`](crate::Lock) was dropped, so the client releases the lock in the background.
    /// A [`HoldTimer`](crate::HoldTimer) reports this event too, and so does a grant that the client
    /// has withdrawn because its caller did not come for it.
    #[non_exhaustive]
    Dropped {
        /// The lock.
        lock: ObservedLock<'a>,
        /// How long the lock was held.
        held: Duration,
    },
    /// A lock was [abandoned](crate::Lock::abandon): it stays taken until its lease expires.
    #[non_exhaustive]
    Abandoned {
        /// The lock.
        lock: ObservedLock<'a>,
        /// How long the lock was held.
        held: Duration,
    },
    /// A call of [`once`](crate::Request::once) has run its work, or has found a stored result.
    #[non_exhaustive]
    Once {
        /// The lock. It has no [context](ObservedLock::context).
        lock: ObservedLock<'a>,
        /// Where the result came from. `None` if the work has failed or lost its lock, or if the
        /// record has no result.
        origin: Option<Origin>,
        /// Why the record is not stored yet, if the origin is [`Origin::RanNotStored`].
        /// [`Error::NoResult`] if the record has no result. [`Error::Taken`] if a request under
        /// `IdempotencyLayer::in_transaction` has found its first attempt still running.
        error: Option<&'a Error>,
        /// When a periodic job last succeeded on any host, if this call knows it.
        last_success: Option<SystemTime>,
    },
    /// A call of [`once`](crate::Request::once) has found a run that does not fit its period.
    /// Reported once for each call.
    #[non_exhaustive]
    PeriodMismatch {
        /// The lock. It has no [context](ObservedLock::context).
        lock: ObservedLock<'a>,
        /// What does not fit.
        mismatch: PeriodMismatch,
    },
    /// The work of [`once`](crate::Request::once) was dropped halfway, has panicked, or has
    /// returned `Ok` after the loss of its lock. It runs again, or counts as interrupted.
    #[non_exhaustive]
    CutOff {
        /// The lock. It has no [context](ObservedLock::context).
        lock: ObservedLock<'a>,
    },
    /// The client has given up storing a result of [`once`](crate::Request::once). The work may run
    /// again, or count as interrupted.
    #[non_exhaustive]
    ResultDropped {
        /// The lock. It has no [context](ObservedLock::context).
        lock: ObservedLock<'a>,
        /// Why the last write has failed. [`Error::NotHeld`] if somebody has changed the record
        /// meanwhile.
        error: &'a Error,
    },
    /// A term of [`lead`](crate::Request::lead) or a run of `schedule` has failed, or an error has
    /// ended their loop. A leader that leaves a drain with `check()?` has not failed.
    #[non_exhaustive]
    WorkFailed {
        /// The lock. It has no [context](ObservedLock::context).
        lock: ObservedLock<'a>,
        /// The text of the error.
        error: &'a str,
    },
    /// A handler of `tenure-http` continues after its client has left, or such a handler has ended.
    #[non_exhaustive]
    Unattended {
        /// The lock. It has no [context](ObservedLock::context).
        lock: ObservedLock<'a>,
        /// 1 if the client has left, and -1 if the handler has ended.
        change: i8,
    },
}

impl<'a> Event<'a> {
    /// The lock that the event is about. `None` for events of the connection or the store.
    pub fn lock(&self) -> Option<ObservedLock<'a>> {
        match self {
            Event::Connected(_)
            | Event::ConnectFailed { .. }
            | Event::Disconnected(_)
            | Event::NoNotifications(_)
            | Event::Risk(_)
            | Event::ClockStepped(_)
            | Event::Stalled { .. } => None,
            Event::Acquired { lock, .. }
            | Event::HeldByOther { lock, .. }
            | Event::Failed { lock, .. }
            | Event::WaitInterrupted { lock, .. }
            | Event::Cancelled { lock, .. }
            | Event::Renewed { lock, .. }
            | Event::RenewalFailed { lock, .. }
            | Event::Lost { lock, .. }
            | Event::Released { lock, .. }
            | Event::PeriodMismatch { lock, .. }
            | Event::Dropped { lock, .. }
            | Event::Once { lock, .. }
            | Event::CutOff { lock }
            | Event::ResultDropped { lock, .. }
            | Event::WorkFailed { lock, .. }
            | Event::Unattended { lock, .. }
            | Event::Abandoned { lock, .. } => Some(*lock),
        }
    }
}
