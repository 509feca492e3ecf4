//! One of the connections that a driver's thread serves.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Waker;

use crate::driver_thread::{DriverThread, EventReceiver, Registration, lock};
use crate::socket::SharedSocket;

/// The state of a connection. It lasts through reconnects, and has at most one socket at a time.
pub(crate) struct Connection {
    pub(crate) registration: Registration,
    /// The open socket.
    socket: Mutex<Option<Arc<SharedSocket>>>,
    /// The waker with which the dial or the stream was last polled.
    waker: Mutex<Option<Waker>>,
    /// Whether the poller has ever reported an event for this connection.
    has_had_event: AtomicBool,
}

impl Connection {
    /// Adds a connection to the thread. Dropping the connection removes it.
    pub(crate) fn new(driver_thread: &Arc<DriverThread>) -> Arc<Connection> {
        let connection = Arc::new(Connection {
            registration: Registration {
                driver_thread: Arc::clone(driver_thread),
                token: driver_thread.new_token(),
            },
            socket: Mutex::new(None),
            waker: Mutex::new(None),
            has_had_event: AtomicBool::new(false),
        });
        let entry = Arc::downgrade(&connection);
        driver_thread
            .connections()
            .insert(connection.registration.token, entry);
        connection
    }

    /// Sets the waker that each event of this connection calls. The thread that polls also handles
    /// the events, so none is missed.
    pub(crate) fn set_waker(&self, waker: &Waker) {
        let mut current = lock(&self.waker);
        if !current.as_ref().is_some_and(|old| old.will_wake(waker)) {
            self.registration.driver_thread.note_waker(waker);
            *current = Some(waker.clone());
        }
    }

    pub(crate) fn has_had_event(&self) -> bool {
        self.has_had_event.load(Ordering::Relaxed)
    }

    /// Returns the open socket, so that a caller can wait on it.
    #[cfg(unix)]
    pub(crate) fn socket(&self) -> Option<Arc<SharedSocket>> {
        lock(&self.socket).clone()
    }

    pub(crate) fn set_socket(&self, socket: &Arc<SharedSocket>) {
        *lock(&self.socket) = Some(Arc::clone(socket));
    }

    /// Removes a socket that the client no longer uses, so that no thread waits on it.
    pub(crate) fn forget(&self, socket: &Arc<SharedSocket>) {
        let mut open = lock(&self.socket);
        // Remove it from the poller explicitly, because a forked process may keep the connection
        // open.
        socket.watch(false, &self.registration);
        open.take_if(|open| Arc::ptr_eq(open, socket));
        drop(open);
        socket.mark_unused();
    }
}

impl EventReceiver for Connection {
    fn handle_event(&self) {
        self.has_had_event.store(true, Ordering::Relaxed);
        if let Some(socket) = &*lock(&self.socket) {
            socket.set_writable();
        }
        if let Some(waker) = &*lock(&self.waker) {
            waker.wake_by_ref();
        }
    }

    fn watch(&self, watched: bool) {
        if let Some(socket) = &*lock(&self.socket) {
            socket.watch(watched, &self.registration);
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.registration
            .driver_thread
            .connections()
            .remove(&self.registration.token);
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").finish_non_exhaustive()
    }
}
