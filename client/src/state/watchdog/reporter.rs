//! Tells observers of a stall while it lasts.
//!
//! The stuck runtime cannot do that. Nor may the watchdog, because an observer that blocks would
//! stop all renewals. So each report has a short-lived thread of its own.

use std::collections::BTreeSet;
use std::slice;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use crate::observers::observer::{Event, Observer, call_each};
use crate::observers::standard_error::{is_logged, print_line};

/// The observers of a client.
pub(in crate::state) struct Audience {
    pub(in crate::state) observers: Vec<Arc<dyn Observer>>,
    pub(in crate::state) store: &'static str,
}

impl Audience {
    /// Tells the user of a stall that has outlasted a lease, unless an observer logs it.
    pub(super) fn warn(&self, duration: Duration) {
        let observers = self.observers.clone();
        spawn(move || {
            if !is_logged(&observers) {
                print_line(&format!(
                    "the runtime has been busy or blocked for {} s, and this process keeps its locks",
                    duration.as_secs()
                ));
            }
        });
    }
}

/// If the system refuses the thread, the report is left out.
fn spawn(report: impl FnOnce() + Send + 'static) {
    let thread = thread::Builder::new().name("tenure-stalls".to_owned());
    let _ = thread.spawn(report);
}

/// Reports the stalls of one client.
#[derive(Clone, Default)]
pub(super) struct Reporter {
    /// The indexes of the observers that have not returned from a report yet.
    busy: Arc<Mutex<BTreeSet<usize>>>,
}

impl Reporter {
    /// Skips an observer that is still busy with an earlier report. It may wait for the stuck
    /// thread, as a logger does, and must not keep the report from one that ends the process.
    pub(super) fn report(&self, audience: Audience, duration: Duration) {
        if self.busy().len() == audience.observers.len() {
            return;
        }
        let reporter = self.clone();
        let deliver = move || {
            let store = audience.store;
            let event = Event::Stalled { store, duration };
            for (index, observer) in audience.observers.iter().enumerate() {
                if reporter.busy().insert(index) {
                    call_each(slice::from_ref(observer), |it| it.event(&event));
                    reporter.busy().remove(&index);
                }
            }
        };
        spawn(deliver);
    }

    fn busy(&self) -> MutexGuard<'_, BTreeSet<usize>> {
        self.busy.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;

    struct Probe {
        name: &'static str,
        called: Sender<&'static str>,
        blocks_on: Option<Mutex<Receiver<()>>>,
    }

    impl Observer for Probe {
        fn event(&self, _: &Event<'_>) {
            let _ = self.called.send(self.name);
            if let Some(receiver) = &self.blocks_on {
                let _ = receiver.lock().unwrap().recv();
            }
        }
    }

    #[test]
    fn observer_that_blocks_keeps_no_later_report_from_the_others() {
        let ((called, calls), (_unblock, blocked)) = (channel(), channel());
        let probe = |name, blocks_on| -> Arc<dyn Observer> {
            let called = called.clone();
            Arc::new(Probe {
                name,
                called,
                blocks_on,
            })
        };
        let observers = vec![
            probe("logger", Some(Mutex::new(blocked))),
            probe("exit", None),
        ];
        let reporter = Reporter::default();
        for expected in ["logger", "exit"] {
            let audience = Audience {
                observers: observers.clone(),
                store: "memory",
            };
            reporter.report(audience, Duration::from_secs(1));
            assert_eq!(calls.recv_timeout(Duration::from_mins(1)), Ok(expected));
        }
    }
}
