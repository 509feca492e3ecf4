//! Asks the store again and again why a wait continues.
//!
//! A request that waits reports no temporary error. So if its lock seems free, `tenure` tries to
//! acquire the *probe* `NAME:probe`, to get the store's error message.

use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::Duration;

use tenure::blocking::BlockingLocks;
use tenure::{Config, Error, Inspection, LockOptions};
use tenure_client::internal;

use super::args::RunArgs;
use super::inbox::{Observation, RunEvent};

const PROBE_SUFFIX: &[u8] = b":probe";
const PROBE_LEASE: Duration = Duration::from_secs(5);

/// Finds out who holds a lock, and whether the store grants locks like it.
#[derive(Clone)]
pub(super) struct Probe {
    options: LockOptions,
    /// Whether the request can hold the lock together with others.
    is_shared: bool,
    /// For how long an unconfirmed attempt can look like a holder. `None` without replicas.
    longest_attempt: Option<Duration>,
    /// The last holder that needs no further probe.
    confirmed_holder: Option<Inspection>,
}

impl Probe {
    pub(super) fn new(args: &RunArgs, config: &Config) -> Probe {
        let timeout = args.replica_timeout(internal::reply_timeout(config));
        let needs_replicas = args.replicas.is_some() || internal::replicas_of_url(config) > Some(0);
        let mut options = LockOptions::new().lease(PROBE_LEASE);
        if needs_replicas {
            // Replicas get a tenth of a lease, and must get as long as for the lock itself.
            options = options.lease(PROBE_LEASE.max(10 * timeout));
        }
        if let Some(count) = args.replicas {
            options = options.replicas(count, timeout);
        }
        Probe {
            options,
            is_shared: args.shared || args.limit.is_some(),
            // An attempt can also wait behind the last probe.
            longest_attempt: needs_replicas.then(|| 3 * timeout),
            confirmed_holder: None,
        }
    }

    /// Sends an observation now and after each `interval`, until the returned sender is dropped.
    pub(super) fn start_polling(
        mut self,
        locks: BlockingLocks,
        name: Vec<u8>,
        interval: Duration,
        sender: Sender<RunEvent>,
    ) -> Option<Sender<()>> {
        let (keep_running, stopped) = channel();
        let thread = thread::Builder::new().name("tenure-inspect".to_owned());
        let spawned = thread.spawn(move || {
            loop {
                let seen = self.observe(&locks, &name);
                let pause = if seen.was_probe_taken {
                    interval.min(PROBE_LEASE)
                } else {
                    interval
                };
                let _ = sender.send(RunEvent::Observed(seen));
                if stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        });
        spawned.is_ok().then_some(keep_running)
    }

    fn observe(&mut self, locks: &BlockingLocks, name: &[u8]) -> Observation {
        let mut seen = Observation::default();
        match locks.inspect(name) {
            Ok(holder) => seen.holder = holder,
            Err(error) => seen.error = Some(error),
        }

        let probe_name = [name, PROBE_SUFFIX].concat();
        let is_explained = match &seen.holder {
            // If the lock had no room for a shared request, that request would be in the queue.
            Some(holder) if self.is_shared && holder.waiters.is_empty() => false,
            Some(holder) => self.is_confirmed(holder),
            None => seen.error.is_some(),
        };
        if is_explained || probe_name.len() > tenure::MAX_NAME_LENGTH {
            return seen;
        }

        let is_recent = seen.holder.as_ref().is_some_and(|it| self.is_recent(it));
        match locks
            .request(probe_name)
            .options(self.options.clone())
            .try_acquire()
        {
            Ok(_) => self.confirmed_holder = seen.holder.clone(),
            // The probe of another waiter may be unconfirmed too.
            Err(Error::Taken { .. }) => {
                seen.may_be_attempt = is_recent;
                seen.was_probe_taken = true;
            }
            // The user may lack the permission only for the name of the probe.
            Err(error) if seen.holder.is_some() && !error.is_retryable() => {
                self.confirmed_holder = seen.holder.clone();
            }
            Err(error) => {
                seen.may_be_attempt = is_recent;
                seen.error = Some(error);
            }
        }
        seen
    }

    fn is_confirmed(&self, holder: &Inspection) -> bool {
        let confirmed = self.confirmed_holder.as_ref();
        self.longest_attempt.is_none() || confirmed.is_some_and(|it| it.label == holder.label)
    }

    fn is_recent(&self, holder: &Inspection) -> bool {
        match (holder.since, self.longest_attempt) {
            (Some(since), Some(longest)) => since.elapsed().unwrap_or_default() < longest,
            _ => false,
        }
    }
}
