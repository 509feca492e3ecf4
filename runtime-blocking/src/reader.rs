//! Lets a thread that waits for a reply read it from the socket itself.

use std::future::Future;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use tenure_client::runtime::{BlockingReader, SocketReadPermit};

use crate::connection::Connection;
use crate::parker::Parker;
use crate::socket::SharedSocket;
use crate::wake_flag::WakeFlag;

/// Reads replies on the threads of the callers.
pub(crate) struct Reader {
    pub(crate) blocking_reader: BlockingReader,
    connection: Weak<Connection>,
}

impl Reader {
    pub(crate) fn new(blocking_reader: BlockingReader, connection: &Arc<Connection>) -> Reader {
        let connection = Arc::downgrade(connection);
        Reader {
            blocking_reader,
            connection,
        }
    }

    /// Makes a request and waits for the reply. The thread waits on the socket while its request is
    /// the only one in flight, and is parked otherwise. If the future `has_steps`, it makes several
    /// requests, one after another.
    pub(crate) fn wait_for<F: Future>(&self, future: F, has_steps: bool) -> F::Output {
        let mut future = pin!(future);
        let parker = Parker::current();
        let waker = Waker::from(Arc::clone(&parker));
        let mut cx = Context::from_waker(&waker);
        let mut socket_wait = self.acquire_read_permit();
        let mut has_begun = false;
        loop {
            if has_steps && has_begun && socket_wait.is_none() {
                socket_wait = self.acquire_read_permit();
                has_begun = false;
            }
            if let Poll::Ready(output) = future.as_mut().poll(&mut cx) {
                return output;
            }
            // A request that waits behind a lock of this process has sent nothing, so there is no
            // reply to read.
            if !std::mem::replace(&mut has_begun, true)
                && !socket_wait.as_mut().is_some_and(SocketWait::has_reply)
            {
                socket_wait = None;
            }
            let Some(reading) = &mut socket_wait else {
                parker.park(None);
                continue;
            };
            // After each wait, the future is polled once more, even if the driver reads from now
            // on.
            if !reading.wait(&parker) {
                socket_wait = None;
            }
        }
    }

    fn acquire_read_permit(&self) -> Option<SocketWait<'_>> {
        Some(SocketWait {
            reader: self,
            permit: Some(self.blocking_reader.acquire_read_permit()?),
            target: None,
        })
    }
}

/// The right to wait on the socket, while this thread has it.
struct SocketWait<'a> {
    reader: &'a Reader,
    permit: Option<SocketReadPermit>,
    target: Option<WaitTarget>,
}

/// What a thread waits on: the socket, and the flag that its waker sets.
struct WaitTarget {
    socket: Arc<SharedSocket>,
    wake_flag: Arc<WakeFlag>,
}

impl SocketWait<'_> {
    /// Returns whether there is a reply to wait for.
    fn has_reply(&mut self) -> bool {
        let blocking_reader = &self.reader.blocking_reader;
        self.permit
            .take_if(|permit| !blocking_reader.may_keep_reading(*permit));
        self.permit.is_some()
    }

    /// Waits for the socket or a wake, then processes what has arrived. Returns whether to
    /// continue.
    fn wait(&mut self, parker: &Parker) -> bool {
        let Reader {
            blocking_reader,
            connection,
        } = self.reader;
        if self.target.is_none() {
            self.target = connection
                .upgrade()
                .and_then(|connection| WaitTarget::on(connection.socket()?));
        }
        let Some(WaitTarget { socket, wake_flag }) = &self.target else {
            return false;
        };
        match parker.wait_on(&socket.raw, wake_flag) {
            // Stop waiting at once, because the socket is closed only when the last thread that
            // waits on it drops it.
            _ if socket.is_unused() => false,
            Ok(true) => {
                self.permit
                    .take_if(|permit| !blocking_reader.read_available_data(*permit));
                self.permit.is_some()
            }
            Ok(false) => true,
            Err(_) => false,
        }
    }
}

impl Drop for SocketWait<'_> {
    fn drop(&mut self) {
        if let Some(permit) = self.permit {
            self.reader.blocking_reader.return_read_permit(permit);
        }
    }
}

impl WaitTarget {
    fn on(socket: Arc<SharedSocket>) -> Option<WaitTarget> {
        let wake_flag = socket.wake_flags().take().ok()?;
        Some(WaitTarget { socket, wake_flag })
    }
}

impl Drop for WaitTarget {
    fn drop(&mut self) {
        self.socket
            .wake_flags()
            .return_flag(Arc::clone(&self.wake_flag));
    }
}
