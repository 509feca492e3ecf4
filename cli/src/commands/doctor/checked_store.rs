//! Connects to a store, and asks it about itself.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use tenure::blocking::{BlockingLocks, connect_config};
use tenure::{Config, Error, Event, Observer, ServerInfo, StoreInfo};

/// A store that `tenure doctor` checks, and the connection to the store.
pub(super) struct CheckedStore {
    pub(super) config: Config,
    pub(super) locks: BlockingLocks,
    pub(super) reports: Arc<ConnectionObserver>,
    pub(super) connect_time: Duration,
}

/// What a store says about itself.
pub(super) struct Examination {
    pub(super) info: StoreInfo,
    pub(super) server: ServerInfo,
    /// When the store was asked, and when it answered.
    pub(super) times: (SystemTime, SystemTime),
}

/// Collects the client's connection events. They are delivered asynchronously, so an event can
/// arrive shortly after `connect` has returned.
#[derive(Default)]
pub(super) struct ConnectionObserver {
    reported: Mutex<ConnectionDetails>,
    changed: Condvar,
}

#[derive(Default)]
struct ConnectionDetails {
    server: Option<ServerInfo>,
    notification_problem: Option<String>,
}

/// How long to wait for a connection event from the client.
const CONNECTION_EVENT_TIMEOUT: Duration = Duration::from_millis(500);

impl CheckedStore {
    pub(super) fn connect(config: Config) -> Result<CheckedStore, Error> {
        let config = config.label("tenure-doctor");
        let reports = Arc::<ConnectionObserver>::default();
        let started_at = Instant::now();
        let locks = connect_config(&config.clone().observe(reports.clone()))?;
        Ok(CheckedStore {
            config,
            locks,
            reports,
            connect_time: started_at.elapsed(),
        })
    }

    pub(super) fn server(&self) -> ServerInfo {
        // Only a connection to Redis or Valkey reports a server version, so do not wait for the
        // version of other stores.
        match self.config.endpoint() {
            Some(_) => self.reports.server(),
            None => ServerInfo::default(),
        }
    }

    /// Asks the store about itself.
    pub(super) fn examine(&self) -> Result<Examination, Error> {
        let asked_at = SystemTime::now();
        let info = self.locks.store_info()?;
        Ok(Examination {
            times: (asked_at, SystemTime::now()),
            info,
            server: self.server(),
        })
    }
}

impl ConnectionObserver {
    pub(super) fn server(&self) -> ServerInfo {
        self.wait(|reported| reported.server).unwrap_or_default()
    }

    /// Returns why notifications do not work, or `None` if the client has reported no problem so
    /// far.
    pub(super) fn notification_problem(&self) -> Option<String> {
        let reported = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        reported.notification_problem.clone()
    }

    /// Waits until the client reports why notifications do not work. Returns `None` if no report
    /// arrives in time.
    pub(super) fn wait_for_notification_problem(&self) -> Option<String> {
        self.wait(|reported| reported.notification_problem.clone())
    }

    /// Waits up to [`CONNECTION_EVENT_TIMEOUT`] until `select` returns `Some`.
    fn wait<T>(&self, select: impl Fn(&ConnectionDetails) -> Option<T>) -> Option<T> {
        let reported = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        let result =
            self.changed
                .wait_timeout_while(reported, CONNECTION_EVENT_TIMEOUT, |reported| {
                    select(reported).is_none()
                });
        let (reported, _) = result.unwrap_or_else(PoisonError::into_inner);
        select(&reported)
    }
}

impl Observer for ConnectionObserver {
    /// The checks report the risks.
    fn logs(&self) -> bool {
        true
    }

    fn event(&self, event: &Event<'_>) {
        let mut reported = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        match event {
            Event::Connected(info) => reported.server = Some(**info),
            Event::NoNotifications(why) => reported.notification_problem = Some(why.to_string()),
            _ => {}
        }
        self.changed.notify_all();
    }
}
