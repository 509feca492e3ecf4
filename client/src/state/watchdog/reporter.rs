//! Tells observers of a stall while it lasts.
//!
//! The stuck runtime cannot do that. Nor may the watchdog, because an observer that blocks would
//! stop all renewals. So the reports have a thread of their own.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::thread;
use std::time::Duration;

use crate::observers::observer::{Event, Observer, call_each};
use crate::state::pulse::Pulse;

/// The observers of a client.
pub(in crate::state) struct Audience {
    pub(in crate::state) observers: Vec<Arc<dyn Observer>>,
    pub(in crate::state) store: &'static str,
}

/// The first report starts the thread, and dropping this ends it.
#[derive(Default)]
pub(super) struct Reporter(Option<Sender<Report>>);

struct Report {
    audience: Audience,
    duration: Duration,
    is_reporting: Arc<AtomicBool>,
}

impl Reporter {
    /// Queues a report. Skips it while the client's last one is under way, so that reports do not
    /// pile up behind an observer that blocks.
    pub(super) fn report(
        &mut self,
        pulse: &Pulse,
        duration: Duration,
        is_reporting: &Arc<AtomicBool>,
    ) {
        let Some(audience) = pulse.audience() else {
            return;
        };
        self.0 = self.0.take().or_else(start_thread);
        let Some(queue) = &self.0 else { return };
        if !is_reporting.swap(true, Ordering::Relaxed) {
            let _ = queue.send(Report {
                audience,
                duration,
                is_reporting: Arc::clone(is_reporting),
            });
        }
    }
}

fn start_thread() -> Option<Sender<Report>> {
    let (queue, reports) = channel();
    let thread = thread::Builder::new().name("tenure-stalls".to_owned());
    let deliver_all = move || reports.into_iter().for_each(Report::deliver);
    thread.spawn(deliver_all).ok()?;
    Some(queue)
}

impl Report {
    fn deliver(self) {
        let event = Event::Stalled {
            store: self.audience.store,
            duration: self.duration,
        };
        call_each(&self.audience.observers, |observer| observer.event(&event));
        self.is_reporting.store(false, Ordering::Relaxed);
    }
}
