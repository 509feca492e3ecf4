//! The clients in this process that wait for session locks.
//!
//! A waiting client checks 40 times per second whether the lock is free. When another client in this process releases the lock, this module
//! wakes the next waiting client at once.

use std::sync::Mutex;

use super::engine_trait::{Bytes, ChangeNotifier};
use crate::process::OwnerProcess;

/// A client that waits for a key.
struct WaitingClient {
    key: Bytes,
    change_notifier: ChangeNotifier,
    /// The process that added this entry. A forked process inherits the entry, but must not wake a client of its parent.
    process: OwnerProcess,
}

/// The waiting clients, in order of arrival.
///
/// Always use `try_lock`: if another thread holds the mutex during a fork, the mutex stays locked forever in the child process. If
/// `try_lock` fails, no client is woken, but waiting clients still notice the release by polling.
static WAITING_CLIENTS: Mutex<Vec<WaitingClient>> = Mutex::new(Vec::new());

/// Records that this client waits for a key.
pub(super) fn start_waiting(change_notifier: &ChangeNotifier, key: &[u8]) {
    let Ok(mut waiting) = WAITING_CLIENTS.try_lock() else {
        return;
    };
    let is_this_client = |entry: &WaitingClient| entry.matches(change_notifier, key);
    if !waiting.iter().any(is_this_client) {
        waiting.push(WaitingClient {
            key: key.into(),
            change_notifier: change_notifier.clone(),
            process: OwnerProcess::current(),
        });
    }
}

/// Records that this client no longer waits for a key.
pub(super) fn stop_waiting(change_notifier: &ChangeNotifier, key: &[u8]) {
    if let Ok(mut waiting) = WAITING_CLIENTS.try_lock() {
        waiting.retain(|entry| !entry.matches(change_notifier, key));
    }
}

/// Wakes the next client that waits for this key. Skips the client that released the lock. `change_notifier` identifies that client.
pub(super) fn wake_next(change_notifier: &ChangeNotifier, key: &[u8]) {
    let Ok(mut waiting) = WAITING_CLIENTS.try_lock() else {
        return;
    };
    let is_next = |entry: &WaitingClient| {
        *entry.key == *key && !entry.matches(change_notifier, key) && entry.process.is_current()
    };
    if let Some(index) = waiting.iter().position(is_next) {
        let next = waiting.remove(index);
        drop(waiting);
        next.change_notifier.notify();
    }
}

impl WaitingClient {
    fn matches(&self, change_notifier: &ChangeNotifier, key: &[u8]) -> bool {
        *self.key == *key && self.change_notifier.is_same_notifier(change_notifier)
    }
}
