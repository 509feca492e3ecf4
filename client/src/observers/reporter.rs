//! Reports events without a client, for what runs on the caller's own database connection.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::observer::{Event, LockDetails, ObservedLock, Observer, call_each};
use crate::types::debug::opaque_debug;
use crate::types::error::Error;
use crate::types::outcome::Origin;

/// A lock and its observers.
pub struct Reporter {
    name: Box<[u8]>,
    details: LockDetails,
    observers: Vec<Arc<dyn Observer>>,
}

opaque_debug! { Reporter }

impl Reporter {
    /// Returns a reporter that has reported nothing yet.
    pub fn new(
        store: &'static str,
        name: &[u8],
        metric_name: Option<&'static str>,
        observers: &[Arc<dyn Observer>],
    ) -> Reporter {
        Reporter {
            name: name.into(),
            details: LockDetails {
                store,
                metric_name,
                contexts: Vec::new(),
                limits: None,
                has_time_limit: AtomicBool::new(false),
            },
            observers: observers.into(),
        }
    }

    pub(crate) fn report_start(&mut self) {
        self.details.report_start(&self.name, &self.observers);
    }

    /// Reports [`Event::Once`].
    pub fn report_once(&self, origin: Option<Origin>, error: Option<&Error>) {
        self.report(&Event::Once {
            lock: self.lock(),
            origin,
            error,
            last_success: None,
        });
    }

    /// Reports [`Event::Unattended`].
    pub fn report_unattended(&self, change: i8) {
        let lock = self.lock();
        self.report(&Event::Unattended { lock, change });
    }

    pub(crate) fn lock(&self) -> ObservedLock<'_> {
        ObservedLock {
            name: &self.name,
            details: &self.details,
            fence: None,
        }
    }

    pub(crate) fn report(&self, event: &Event<'_>) {
        call_each(&self.observers, |observer| observer.event(event));
    }
}
