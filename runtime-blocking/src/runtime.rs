//! The [`Runtime`] whose sockets and timers the driver's thread serves.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use tenure_client::runtime::{Endpoint, Runtime, Tick, Timer};
use tenure_client::system;

use crate::connection::Connection;
use crate::dial::dial;
use crate::driver_thread::{Alarm, on_driver_thread};
use crate::stream::BlockingStream;

/// The [`Runtime`] of this crate: non-blocking sockets, and a timer that is the timeout of the
/// thread's poller. [`open_with`](crate::open_with) passes it to `open`.
#[derive(Clone, Debug)]
pub struct BlockingRuntime(pub(crate) Arc<Connection>);

impl Runtime for BlockingRuntime {
    type Stream = BlockingStream;
    type Timer = BlockingTimer;

    fn dial(
        &self,
        endpoint: &Endpoint,
    ) -> impl Future<Output = io::Result<BlockingStream>> + Send + 'static {
        dial(Arc::clone(&self.0), endpoint.clone())
    }

    fn timer(&self) -> BlockingTimer {
        let driver_thread = &self.0.registration.driver_thread;
        // A connection without a socket passes the alarm on to a waker.
        let receiver = Connection::new(driver_thread);
        BlockingTimer((
            Alarm::new(driver_thread, receiver.registration.token),
            receiver,
        ))
    }

    fn now(&self) -> Tick {
        self.0.registration.driver_thread.clock.now()
    }

    fn now_for_sending(&self) -> Tick {
        self.0.registration.driver_thread.clock.now_for_sending()
    }

    fn for_second_connection(&self) -> Option<BlockingRuntime> {
        Some(BlockingRuntime(Connection::new(
            &self.0.registration.driver_thread,
        )))
    }

    fn entropy(&self, bytes: &mut [u8]) -> io::Result<()> {
        system::entropy(bytes)
    }

    fn driver_is_detached(&self) -> bool {
        true
    }

    fn may_block(&self) -> bool {
        // The driver's thread must not block, because it keeps the time for all requests.
        !on_driver_thread()
            && !self
                .0
                .registration
                .driver_thread
                .has_async_callers
                .load(Ordering::Relaxed)
    }
}

/// A timer that wakes the driver's thread.
#[derive(Debug)]
pub struct BlockingTimer((Alarm, Arc<Connection>));

impl Timer for BlockingTimer {
    fn set(mut self: Pin<&mut Self>, deadline: Tick) {
        let (alarm, _) = &mut self.0;
        alarm.set(Some(deadline).filter(|at| *at != Tick::MAX));
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let (alarm, receiver) = &mut self.0;
        if !alarm.is_due() {
            // The thread polls the driver after each alarm, but a task within it needs its waker.
            if !receiver.registration.driver_thread.is_own_waker(cx.waker()) {
                receiver.set_waker(cx.waker());
            }
            return Poll::Pending;
        }
        alarm.set(None);
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;
    use std::task::{Wake, Waker};
    use std::time::Duration;

    use mio::Events;

    use super::*;
    use crate::driver_thread::{CALLER_CHECK_EVERY, DriverThread};

    #[test]
    fn rule_s17_driver_that_paused_reading_checks_again_soon() {
        let (driver_thread, _poller) = DriverThread::new().unwrap();
        assert_eq!(driver_thread.timeout(false), None);
        assert_eq!(driver_thread.timeout(true), Some(CALLER_CHECK_EVERY));
        let mut timer = BlockingRuntime(Connection::new(&driver_thread)).timer();
        Pin::new(&mut timer).set(driver_thread.clock.now() + Duration::from_hours(1));
        assert_eq!(driver_thread.timeout(true), Some(CALLER_CHECK_EVERY));
        Pin::new(&mut timer).set(driver_thread.clock.now());
        assert_eq!(driver_thread.timeout(true), Some(Duration::ZERO));
    }

    #[test]
    fn timer_that_is_no_longer_polled_fires_only_once() {
        let (driver_thread, _poller) = DriverThread::new().unwrap();
        let mut timer = BlockingRuntime(Connection::new(&driver_thread)).timer();
        let mut cx = Context::from_waker(Waker::noop());
        assert_eq!(driver_thread.timeout(false), None);
        Pin::new(&mut timer).set(driver_thread.clock.now());
        assert_eq!(driver_thread.timeout(false), Some(Duration::ZERO));
        driver_thread.handle_events(&Events::with_capacity(1));
        assert_eq!(driver_thread.timeout(false), None);
        // The timer still reports that it has fired.
        assert!(Pin::new(&mut timer).poll(&mut cx).is_ready());
        assert!(Pin::new(&mut timer).poll(&mut cx).is_pending());
        Pin::new(&mut timer).set(driver_thread.clock.now());
        assert_eq!(driver_thread.timeout(false), Some(Duration::ZERO));
    }

    #[test]
    fn events_wake_only_their_own_connection() {
        #[derive(Default)]
        struct Flag(AtomicBool);
        impl Wake for Flag {
            fn wake(self: Arc<Self>) {
                self.0.store(true, Ordering::Relaxed);
            }
        }

        let (driver_thread, mut poller) = DriverThread::new().unwrap();
        let connections = [(); 3].map(|()| Connection::new(&driver_thread));
        let flags = [(); 3].map(|()| Arc::new(Flag::default()));
        for (connection, flag) in connections.iter().zip(&flags) {
            connection.set_waker(&Arc::clone(flag).into());
        }
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let _socket =
            crate::socket::SharedSocket::connect(address, &connections[1].registration).unwrap();
        let mut alarm = Alarm::new(&driver_thread, connections[2].registration.token);
        alarm.set_after(Some(Duration::ZERO));
        let mut events = Events::with_capacity(8);
        poller.poll(&mut events, None).unwrap();
        driver_thread.handle_events(&events);
        let woken = flags.map(|flag| flag.0.load(Ordering::Relaxed));
        assert_eq!(woken, [false, true, true]);
        drop(connections);
        assert!(driver_thread.connections().is_empty());
    }
}
