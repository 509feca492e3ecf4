//! Events for the observers. The client queues events while its mutex is locked, and delivers them after it has unlocked the mutex.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use tenure_core::leases::EventKind;
use tenure_core::redis::ConnectionEvent;

use crate::clock_comparison::ClockStep;
use crate::error::{Error, Lost};
use crate::lock_state::LockState;
use crate::observer::{Event, LockContext, ObservedLock, Observer};

/// One queued event.
pub(crate) enum ObserverEvent {
    Connection(ConnectionEvent),
    ClockStepped(ClockStep),
    /// An event from the lease table. The duration is the waiting time of a request, or the hold time of a lock.
    Lease(Arc<LockState>, EventKind, Duration),
    Renewed {
        lock_state: Arc<LockState>,
        delay: Duration,
        interval: Duration,
    },
    /// A request failed before the client could start it.
    Failed(Arc<LockState>, Error),
    /// A guard was dropped. Contains how long the lock was held.
    Dropped(Arc<LockState>, Duration),
    /// The future of a request was dropped. Contains how long the request waited.
    Cancelled(Arc<LockState>, Duration),
}

/// Calls [`Observer::request_started`]. Returns `None` if the observer panics.
pub(crate) fn request_started(
    observer: &dyn Observer,
    lock: &ObservedLock<'_>,
) -> Option<LockContext> {
    catch_unwind(AssertUnwindSafe(|| observer.request_started(lock))).unwrap_or_default()
}

impl ObserverEvent {
    /// Delivers the event to each observer, and catches any panic. An uncaught panic would stop the driver, or abort the process if the
    /// thread is already panicking. Rust still prints the panic message.
    pub(crate) fn notify(&self, observers: &[Arc<dyn Observer>]) {
        let deliver = |event: Event<'_>| {
            for observer in observers {
                let _ = catch_unwind(AssertUnwindSafe(|| observer.event(&event)));
            }
        };
        match self {
            ObserverEvent::Connection(event) => deliver(match event {
                ConnectionEvent::Up(info) => Event::Connected(info),
                ConnectionEvent::Down(fault) => Event::Disconnected(*fault),
                ConnectionEvent::ConnectFailed { fault, text } => Event::ConnectFailed {
                    fault: *fault,
                    text: text.as_deref(),
                },
                ConnectionEvent::NoNotifications(why) => Event::NoNotifications(why),
                ConnectionEvent::Risk(risk) => Event::Risk(risk),
                _ => return,
            }),
            ObserverEvent::ClockStepped(step) => deliver(Event::ClockStepped(step)),
            ObserverEvent::Lease(lock_state, kind, duration) => {
                lock_state
                    .with_observed_lock(|lock| deliver_lease_event(lock, kind, *duration, deliver));
            }
            ObserverEvent::Renewed {
                lock_state,
                delay,
                interval,
            } => lock_state.with_observed_lock(|lock| {
                deliver(Event::Renewed {
                    lock,
                    delay: *delay,
                    interval: *interval,
                });
            }),
            ObserverEvent::Failed(lock_state, error) => {
                lock_state
                    .with_observed_lock(|lock| deliver(failure_event(lock, error, Duration::ZERO)));
            }
            &ObserverEvent::Dropped(ref lock_state, held) => {
                lock_state.with_observed_lock(|lock| deliver(Event::Dropped { lock, held }));
            }
            &ObserverEvent::Cancelled(ref lock_state, waited) => {
                lock_state.with_observed_lock(|lock| deliver(Event::Cancelled { lock, waited }));
            }
        }
    }
}

fn deliver_lease_event(
    lock: ObservedLock<'_>,
    kind: &EventKind,
    duration: Duration,
    deliver: impl Fn(Event<'_>),
) {
    let (waited, held) = (duration, duration);
    match kind {
        EventKind::Acquired { .. } => deliver(Event::Acquired { lock, waited }),
        EventKind::HeldByOther(holder) => deliver(Event::HeldByOther {
            lock,
            holder,
            waited,
        }),
        EventKind::TimedOut(holder) => {
            let holder = holder.clone();
            deliver(failure_event(lock, &Error::TimedOut { holder }, waited));
        }
        EventKind::Failed(fault) => deliver(failure_event(lock, &fault.clone().into(), waited)),
        EventKind::RenewalFailed(fault) => {
            let error = &fault.clone().into();
            deliver(Event::RenewalFailed { lock, error });
        }
        // Ignore these two events. `ObserverEvent::Renewed` already tells observers about renewals, and `EventKind::Lost` about losses.
        EventKind::Renewed { .. } | EventKind::NoLongerHeld => {}
        EventKind::Lost { lost, by } => {
            let lost = &Lost::new(*lost, by.clone());
            deliver(Event::Lost { lock, lost, held });
        }
        &EventKind::Released { confirmed } => deliver(Event::Released {
            lock,
            confirmed,
            held,
        }),
        EventKind::Abandoned => deliver(Event::Abandoned { lock, held }),
    }
}

fn failure_event<'a>(lock: ObservedLock<'a>, error: &'a Error, waited: Duration) -> Event<'a> {
    Event::Failed {
        lock,
        error,
        waited,
    }
}
