//! Observes the client's connection to the store.

use std::sync::mpsc::Sender;

use tenure::{Error, Failure, Observer, Reason, Risk};

use super::RunEvent;
use super::messages::Messages;

/// Sends a [`RunEvent::StoreProblem`] when the store cannot be reached, when a renewal fails, and when the store works again.
pub(super) struct StoreObserver(pub(super) Sender<RunEvent>, pub(super) Messages);

impl Observer for StoreObserver {
    fn event(&self, event: &tenure::Event<'_>) {
        let store_problem = match event {
            tenure::Event::ConnectFailed { fault, text, .. } => {
                let failure = Failure::Connection(*fault);
                let text = text.map(Into::into);
                Some(Error::Unavailable(Reason::Failure { failure, text }))
            }
            tenure::Event::RenewalFailed { error, .. } => Some(Error::clone(error)),
            tenure::Event::Connected(_) | tenure::Event::Renewed { .. } => None,
            // The other risks need a fault to do harm, so only `doctor` shows them.
            tenure::Event::Risk(risk @ Risk::LocalToNode) => {
                return self.1.print(&format!("warning: {risk}"));
            }
            _ => return,
        };
        // Sending fails only after the end of the run, when nobody needs the event.
        let _ = self.0.send(RunEvent::StoreProblem(store_problem));
    }
}
