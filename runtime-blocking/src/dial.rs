//! Connects without blocking the driver's thread.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tenure_client::internal::dial;
use tenure_client::runtime::Endpoint;

use crate::connection::Connection;
use crate::driver_thread::{Alarm, Registration};
use crate::socket::SharedSocket;
use crate::stream::BlockingStream;

pub(crate) async fn dial(
    connection: Arc<Connection>,
    endpoint: Endpoint,
) -> io::Result<BlockingStream> {
    let socket = match endpoint {
        Endpoint::Tcp { host, port } => {
            let mut addresses = dial::look_up(&host, port).await?;
            let connect =
                |address| connect(move |it| SharedSocket::connect(address, it), &connection);
            let sleep = |time| sleep(time, &connection);
            dial::race(&mut addresses, connect, sleep).await?.0
        }
        #[cfg(unix)]
        Endpoint::Unix { path } => {
            connect(|it| SharedSocket::connect_unix(&path, it), &connection).await?
        }
        _ => {
            return Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "this kind of address is not supported here",
            ));
        }
    };
    Ok(BlockingStream::new(socket, connection))
}

/// A socket that is connecting. It has a [`Connection`] of its own, so that several can race.
struct Connecting(Option<SharedSocket>, Arc<Connection>);

/// Waits until a socket is connected, and moves it to `owner`.
async fn connect(
    begin: impl FnOnce(&Registration) -> io::Result<SharedSocket>,
    owner: &Connection,
) -> io::Result<SharedSocket> {
    let receiver = Connection::new(&owner.registration.driver_thread);
    let mut connecting = Connecting(Some(begin(&receiver.registration)?), receiver);
    poll_fn(|cx| {
        let Connecting(socket, receiver) = &connecting;
        receiver.set_waker(cx.waker());
        // On Windows, a socket has the address of its peer as soon as it begins to connect.
        // <https://docs.rs/mio/1/mio/net/struct.TcpStream.html#method.connect>
        if cfg!(windows) && !receiver.has_had_event() {
            return Poll::Pending;
        }
        match socket.as_ref().map(|it| it.raw.is_connected()) {
            Some(Ok(false)) => Poll::Pending,
            result => Poll::Ready(result.transpose()),
        }
    })
    .await?;
    let mut socket = connecting.0.take().expect("only this function takes it");
    socket.move_to(&owner.registration)?;
    Ok(socket)
}

impl Drop for Connecting {
    fn drop(&mut self) {
        if let Some(socket) = &self.0 {
            socket.watch(false, &self.1.registration);
        }
    }
}

async fn sleep(time: Duration, owner: &Connection) {
    let receiver = Connection::new(&owner.registration.driver_thread);
    let mut alarm = Alarm::new(
        &owner.registration.driver_thread,
        receiver.registration.token,
    );
    alarm.set_after(Some(time));
    poll_fn(|cx| {
        receiver.set_waker(cx.waker());
        if alarm.is_due() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::{SocketAddr, TcpListener};
    use std::pin::pin;
    use std::task::{Context, Waker};

    use mio::Events;

    use super::*;
    use crate::driver_thread::DriverThread;

    fn next_events(poller: &mut mio::Poll) -> Events {
        let mut events = Events::with_capacity(8);
        while let Err(error) = poller.poll(&mut events, Some(Duration::from_mins(1))) {
            assert_eq!(error.kind(), io::ErrorKind::Interrupted);
        }
        events
    }

    /// Connects as the driver's thread does.
    fn connect_to(
        address: SocketAddr,
        owner: &Connection,
        poller: &mut mio::Poll,
    ) -> io::Result<SharedSocket> {
        let mut connecting = pin!(connect(|it| SharedSocket::connect(address, it), owner));
        let mut cx = Context::from_waker(Waker::noop());
        loop {
            if let Poll::Ready(result) = connecting.as_mut().poll(&mut cx) {
                return result;
            }
            let events = next_events(poller);
            owner.registration.driver_thread.handle_events(&events);
        }
    }

    /// The nodes of a cluster are polled only after an event of their own connection.
    #[test]
    fn reply_is_an_event_of_the_connection_that_dialled() {
        let (driver_thread, mut poller) = DriverThread::new().unwrap();
        let owner = Connection::new(&driver_thread);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let _socket = connect_to(listener.local_addr().unwrap(), &owner, &mut poller).unwrap();

        let (mut server, _) = listener.accept().unwrap();
        server.write_all(b"+OK\r\n").unwrap();
        driver_thread.handle_events(&next_events(&mut poller));
        assert!(owner.has_had_event());
    }

    /// Otherwise `::1` wins the race for `localhost`, although the server has only IPv4.
    #[cfg(windows)]
    #[test]
    fn socket_is_not_connected_before_its_first_event() {
        let (driver_thread, _poller) = DriverThread::new().unwrap();
        let owner = Connection::new(&driver_thread);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let connecting = pin!(connect(|it| SharedSocket::connect(address, it), &owner));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(connecting.poll(&mut cx).is_pending());
    }
}
