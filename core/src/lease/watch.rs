//! Notifications: the store tells the client that a key has probably changed. A holder then reads
//! the key to check that it still holds the lock, and a waiter tries to acquire the lock.

use core::mem::replace;
use core::time::Duration;

use super::table::Input;
use super::waiting::MIN_BACKOFF;
use super::{Lease, State};
use crate::error::Failure;
use crate::time::Tick;

/// The delay between a grant or renewal and the first read of the key. Reading a key subscribes the
/// client to notifications about it. Most locks are released within this delay, and so never need
/// the read.
const FIRST_READ_DELAY: Duration = Duration::from_millis(100);

/// The last notification about the key, and when to read the key next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct KeyWatch {
    /// The last notification. It is cleared when the next operation completes.
    pub(super) notification: Option<Notification>,
    key_read_schedule: KeyReadSchedule,
    /// The earliest time for the next read of the key. The first notification after a grant ignores
    /// this time, and causes a read at once.
    earliest_next_read_at: Option<Tick>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Notification {
    /// The notification arrived before the client had subscribed to the key. This can happen when
    /// the client acquires a lock whose old key has expired. The store then deletes the old key and
    /// reports the deletion. The notification of a flush counts too, because it names no key.
    Unexpected,
    /// The client was subscribed to the key when the notification arrived. A client subscribes to a
    /// key by reading it.
    Expected,
    /// The previous holder released the lock, but no notification arrived. The client noticed the
    /// release only by polling.
    Missed,
}

/// Whether a read of the key is scheduled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum KeyReadSchedule {
    #[default]
    NotDue,
    /// The client will read the key at `earliest_next_read_at`. It schedules such a read after the
    /// lock is granted, after a read has failed, and when notifications arrive too fast.
    Due,
    /// The client is acquiring or renewing the lock, and must read the key afterwards. The server
    /// reports changes only for keys that the client has read.
    DueAfterWrite,
}

impl KeyWatch {
    /// Returns the time of the next scheduled read.
    pub(super) fn read_due_at(&self) -> Option<Tick> {
        if self.key_read_schedule != KeyReadSchedule::Due {
            return None;
        }
        self.earliest_next_read_at
    }

    pub(super) fn schedule_read(&mut self, at: Tick) {
        self.key_read_schedule = KeyReadSchedule::Due;
        self.earliest_next_read_at = Some(at);
    }

    /// Remembers that the key is being read now.
    pub(super) fn mark_read_started(&mut self, now: Tick) {
        if replace(&mut self.key_read_schedule, KeyReadSchedule::NotDue) == KeyReadSchedule::Due {
            self.earliest_next_read_at = Some(now + MIN_BACKOFF);
        }
    }

    /// Remembers that an operation has written the key. The store sends no notification about the
    /// key until the key is read again.
    pub(super) fn handle_key_write(&mut self, sent_at: Tick) {
        match self.key_read_schedule {
            KeyReadSchedule::DueAfterWrite => self.schedule_read(sent_at + FIRST_READ_DELAY),
            _ => {
                self.key_read_schedule = KeyReadSchedule::NotDue;
                self.earliest_next_read_at = None;
            }
        }
    }
}

impl Lease {
    /// Returns whether the lock may have been lost. This is the case after a notification or a
    /// reconnect, until the client has checked the key.
    pub fn may_be_lost(&self) -> bool {
        self.has_pending_notification() || self.needs_check_after_reconnect()
    }

    /// Returns whether the client has reconnected and has not read the key since then. After a
    /// failover, the new primary may not have the holder's token.
    pub(super) fn needs_check_after_reconnect(&self) -> bool {
        self.holder_token_attempts().first() == Some(&self.confirmed_attempt)
    }

    /// Returns whether a notification about the key has arrived since the last operation finished.
    pub(crate) fn has_pending_notification(&self) -> bool {
        self.watch.notification.is_some()
    }

    /// Clears the last notification. Returns `true` if that notification arrived while the client
    /// was subscribed to the key. Returns `false` otherwise, or if there was no notification.
    pub fn take_notification(&mut self) -> bool {
        self.watch.notification.take() == Some(Notification::Expected)
    }

    /// Returns whether the store has failed to send a notification. Each missed notification is
    /// reported only once.
    pub fn take_missed_notification(&mut self) -> bool {
        let is_missed = |notification: &mut Notification| *notification == Notification::Missed;
        self.watch.notification.take_if(is_missed).is_some()
    }

    /// Schedules a read of the key. The read is due 100 ms after the client sent the command that
    /// acquired or renewed the lock. Reading a key subscribes the client to notifications about
    /// changes to that key.
    ///
    /// When the store has granted or renewed the lock, call this method before
    /// [`handle_outcome`](Lease::handle_outcome). You can skip the call if you already read the key
    /// as part of that operation.
    pub fn schedule_first_key_read(&mut self) {
        self.watch.key_read_schedule = KeyReadSchedule::DueAfterWrite;
    }

    /// Starts the read that follows a renewal now, if it is due within a quarter of its delay.
    /// Returns whether this call has started it.
    #[cfg(feature = "alloc")]
    pub(crate) fn read_early(&mut self, now: Tick) -> bool {
        let is_due_soon = |at| at <= now + FIRST_READ_DELAY / 4;
        let reads = self.state == State::Held
            && self.watch.read_due_at().is_some_and(is_due_soon)
            && self.watch.notification.is_none()
            && self.hold().is_some_and(super::HoldState::was_renewed);
        if reads {
            self.apply(Input::KeyChanged, now);
        }
        reads
    }

    /// Handles a notification that the key has probably changed. If the request is waiting, it
    /// tries to acquire the lock. If the request holds the lock, it reads the key.
    ///
    /// If an operation is already under way, the client sends no extra command. The reply to that
    /// operation arrives after the notification, so the reply shows the new state of the key. The
    /// exception is a write that waits for replicas. Its reply is delayed and may be out of date,
    /// so the client reads the key after the reply has arrived.
    pub fn handle_key_changed(&mut self, now: Tick) {
        self.check_expiry(now);
        self.forget_holder();
        let watch = &mut self.watch;
        let is_before_first_read =
            watch.key_read_schedule == KeyReadSchedule::Due && watch.notification.is_none();
        watch.notification = if is_before_first_read {
            Some(Notification::Unexpected)
        } else {
            Some(Notification::Expected)
        };

        // Limit the rate of reads, so that a burst of notifications does not cause a burst of
        // reads.
        if watch.earliest_next_read_at.is_none_or(|end| now >= end) || is_before_first_read {
            watch.earliest_next_read_at = Some(now + MIN_BACKOFF);
            self.apply(Input::KeyChanged, now);
        } else if matches!(self.state, State::Backoff | State::Held) {
            watch.key_read_schedule = KeyReadSchedule::Due;
        }
    }

    /// Like [`handle_key_changed`](Lease::handle_key_changed), after `FLUSHDB` or `FLUSHALL`. The
    /// server notifies the client no matter which database was emptied. So an unchanged key is no
    /// sign of a full tracking table, however late the client reads it.
    #[cfg(feature = "alloc")]
    pub(crate) fn handle_database_flush(&mut self, now: Tick) {
        self.handle_key_changed(now);
        self.watch.notification = Some(Notification::Unexpected);
    }

    /// Makes a waiting request try again. Call this method when a command from the same process may
    /// have freed the lock. The request gets no notification in that case, because the store does
    /// not notify a process of its own writes.
    pub fn handle_possible_release(&mut self, now: Tick) {
        self.forget_holder();
        self.apply(Input::KeyChanged, now);
    }

    /// Schedules a new attempt, which subscribes the waiter to the key again.
    ///
    /// Call this on a waiter when a holder in the same process abandons a shared lock. The holder's
    /// last renewal may still be in flight. When that renewal writes to the key, the server stops
    /// notifying this process about the key. The client also ignores the reply to the renewal.
    /// Without this call, nothing would wake the waiter.
    ///
    /// The waiter needs a new attempt even if it already has one in flight. The store might execute
    /// the in-flight attempt first, and the holder's renewal second. The renewal would then cancel
    /// the waiter's subscription to the key.
    pub fn handle_unsubscribed(&mut self, now: Tick) {
        match self.state {
            State::Acquiring | State::ReplacingOldToken => self.watch.schedule_read(now),
            State::Backoff => self.handle_possible_release(now),
            _ => {}
        }
    }

    /// Tells a waiter that the key may have expired without a notification. The waiter makes
    /// another attempt to acquire the lock, unless it knows when the holder's lease ends.
    ///
    /// Call this after sending a command that may read the key, such as `SCAN`. If the key has
    /// expired, such a command deletes it, and the server does not notify the sender.
    pub fn handle_possible_key_expiry(&mut self, now: Tick) {
        let holder = self.waiting().map(|wait| wait.holder);
        if holder.is_some_and(|holder| holder.valid_until.is_none()) {
            self.handle_possible_release(now);
        }
    }

    /// Makes a waiter try again if it expects a notification.
    #[cfg(feature = "alloc")]
    pub(crate) fn handle_notifications_off(&mut self, now: Tick) {
        let detection = self.waiting().map(|wait| wait.holder.change_detection);
        if detection != Some(super::waiting::ChangeDetection::Polling) {
            self.handle_possible_release(now);
        }
    }

    /// Handles a new connection. If the request is waiting, it tries to acquire the lock. If it
    /// holds the lock, it renews the lease. If renewals are disabled or would exceed `max_hold`,
    /// the holder reads the key instead of renewing.
    pub fn handle_connection_up(&mut self, now: Tick) {
        self.check_expiry(now);
        if matches!(self.last_failure, Some(Failure::Connection(_))) {
            // The connection works again, so replace the outdated connection error.
            self.last_failure = Some(Failure::NoReply);
        }
        self.watch.notification = None;
        let can_renew = self.timing().renew_every().is_some() && !self.exceeds_max_hold(now);
        if self.state.is_held() && !can_renew {
            self.remember_confirmed_token();
            self.apply(Input::KeyChanged, now);
        } else {
            self.forget_holder();
            self.apply(Input::Connected, now);
        }
    }
}
