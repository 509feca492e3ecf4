//! Events for the observers. The client queues events while its mutex is locked, and delivers them
//! after it has unlocked the mutex.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tenure_core::config::Timing;
use tenure_core::leases::{EventKind, Holder};
use tenure_core::redis::ConnectionEvent;
use tenure_core::time::Tick;

use super::lock_state::LockState;
use crate::observers::clock_comparison::ClockStep;
use crate::observers::observer::{Event, LockDetails, ObservedLock, Observer, call_each};
use crate::types::error::{Error, Lost};
use crate::types::outcome::{Origin, PeriodMismatch};

/// One queued event.
pub(crate) enum ObserverEvent {
    Connection {
        event: ConnectionEvent,
        is_repeat: bool,
    },
    ConnectionCount(i8),
    ClockStepped(ClockStep),
    /// An event about a lock. The duration is the waiting time of a request, or the hold time of a
    /// lock.
    Lock(Arc<LockState>, LockChange, Duration),
}

/// What has happened to a request or a lock.
pub(crate) enum LockChange {
    Acquired,
    HeldByOther(Holder),
    Failed(Error),
    WaitInterrupted {
        error: Error,
        is_repeat: bool,
    },
    Cancelled,
    Renewed {
        delay: Duration,
        interval: Duration,
    },
    RenewalFailed(Error),
    Lost(Lost),
    Released {
        confirmed: bool,
    },
    #[cfg_attr(not(feature = "calendar"), expect(dead_code))]
    PeriodMismatch(PeriodMismatch),
    Dropped,
    Abandoned,
    CutOff,
    ResultDropped(Error),
    WorkFailed(Box<str>),
    Unattended(i8),
    Once(Option<Origin>, Box<(Option<Error>, Option<SystemTime>)>),
}

/// Calls [`Observer::request_started`] on each observer, and attaches the results to `lock_state`.
/// Catches any panic.
pub(crate) fn report_request_start(
    observers: &[Arc<dyn Observer>],
    mut details: LockDetails,
    lock_state: &LockState,
) {
    details.report_start(lock_state.name(), observers);
    lock_state.set_details(details);
}

impl ObserverEvent {
    /// Returns whether events like this one can recur without end, and change no gauge.
    pub(super) fn is_routine(&self) -> bool {
        use LockChange::{RenewalFailed, Renewed, WaitInterrupted};
        match self {
            ObserverEvent::Lock(_, change, _) => {
                matches!(
                    change,
                    Renewed { .. } | RenewalFailed(_) | WaitInterrupted { .. }
                )
            }
            ObserverEvent::Connection { is_repeat, .. } => *is_repeat,
            ObserverEvent::ConnectionCount(_) | ObserverEvent::ClockStepped(_) => false,
        }
    }

    /// Delivers the event to each observer, and catches any panic. An uncaught panic would stop the
    /// driver, or abort the process if the thread is already panicking. Rust still prints the panic
    /// message.
    pub(crate) fn notify(&self, observers: &[Arc<dyn Observer>], store: &'static str) {
        // Declared here, because the event borrows from it.
        let details;
        let event = match self {
            &ObserverEvent::ConnectionCount(change) => {
                return call_each(observers, |observer| {
                    observer.connections_changed(store, change)
                });
            }
            &ObserverEvent::Connection {
                ref event,
                is_repeat,
            } => match event {
                ConnectionEvent::Up(info) => Event::Connected(info),
                ConnectionEvent::Down(fault) => Event::Disconnected(*fault),
                &ConnectionEvent::ConnectFailed { fault, ref text } => {
                    let text = text.as_deref();
                    Event::ConnectFailed {
                        fault,
                        text,
                        is_repeat,
                    }
                }
                ConnectionEvent::NoNotifications(why) => Event::NoNotifications(why),
                ConnectionEvent::Risk(risk) => Event::Risk(risk),
                _ => return,
            },
            ObserverEvent::ClockStepped(step) => Event::ClockStepped(step),
            ObserverEvent::Lock(lock_state, change, duration) => {
                details = lock_state.details();
                let Some(details) = &details else { return };
                let name = lock_state.name();
                let fence = lock_state.fence();
                let lock = ObservedLock {
                    name,
                    details,
                    fence,
                };
                change.to_event(lock, *duration)
            }
        };

        call_each(observers, |observer| observer.event(&event));
    }
}

impl LockChange {
    /// Converts an event of the lease table. Returns `None` for a renewal, which
    /// [`LockChange::renewal`] describes, and for `NoLongerHeld`, which is followed by `Lost`.
    pub(crate) fn of(kind: EventKind) -> Option<LockChange> {
        Some(match kind {
            EventKind::Acquired { .. } => LockChange::Acquired,
            EventKind::HeldByOther(holder) => LockChange::HeldByOther(holder),
            EventKind::TimedOut(holder) => LockChange::Failed(Error::Taken { holder }),
            EventKind::Failed(report) => LockChange::Failed(report.into()),
            EventKind::RenewalFailed(report) => LockChange::RenewalFailed(report.into()),
            EventKind::Renewed { .. } | EventKind::NoLongerHeld => return None,
            EventKind::Lost { lost, by } => LockChange::Lost(Lost::new(lost, by)),
            EventKind::Released { confirmed } => LockChange::Released { confirmed },
            EventKind::Abandoned => LockChange::Abandoned,
        })
    }

    /// Describes a renewal that was confirmed at `now`. Before this renewal, the lock was valid
    /// until `was_valid_until`.
    pub(crate) fn renewal(timing: &Timing, was_valid_until: Tick, now: Tick) -> LockChange {
        // The previous validity period began with the grant or with the previous renewal.
        let elapsed = now.saturating_since(was_valid_until - timing.validity());
        let interval = timing.renew_every();
        LockChange::Renewed {
            // If the lock is not renewed automatically, no renewal can be late.
            delay: elapsed.saturating_sub(interval.unwrap_or(Duration::MAX)),
            interval: interval.unwrap_or_default(),
        }
    }

    fn to_event<'a>(&'a self, lock: ObservedLock<'a>, duration: Duration) -> Event<'a> {
        // The duration is the waiting time of a request, or the hold time of a lock.
        let waited = duration;
        let held = duration;

        match *self {
            LockChange::Acquired => Event::Acquired { lock, waited },
            LockChange::HeldByOther(ref holder) => Event::HeldByOther {
                lock,
                holder,
                waited,
            },
            LockChange::Failed(ref error) => Event::Failed {
                lock,
                error,
                waited,
            },
            LockChange::WaitInterrupted {
                ref error,
                is_repeat,
            } => Event::WaitInterrupted {
                lock,
                error,
                is_repeat,
            },
            LockChange::Cancelled => Event::Cancelled { lock, waited },
            LockChange::Renewed { delay, interval } => Event::Renewed {
                lock,
                delay,
                interval,
            },
            LockChange::RenewalFailed(ref error) => Event::RenewalFailed { lock, error },
            LockChange::Lost(ref lost) => Event::Lost { lock, lost, held },
            LockChange::Released { confirmed } => Event::Released {
                lock,
                confirmed,
                held,
            },
            LockChange::PeriodMismatch(mismatch) => Event::PeriodMismatch { lock, mismatch },
            LockChange::Dropped => Event::Dropped { lock, held },
            LockChange::Abandoned => Event::Abandoned { lock, held },
            LockChange::CutOff => Event::CutOff { lock },
            LockChange::ResultDropped(ref error) => Event::ResultDropped { lock, error },
            LockChange::WorkFailed(ref error) => Event::WorkFailed { lock, error },
            LockChange::Unattended(change) => Event::Unattended { lock, change },
            LockChange::Once(origin, ref details) => Event::Once {
                lock,
                origin,
                error: details.0.as_ref(),
                last_success: details.1,
            },
        }
    }
}
