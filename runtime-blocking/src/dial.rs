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
        match socket.as_ref().map(SharedSocket::is_connected) {
            Some(Ok(false)) => Poll::Pending,
            result => Poll::Ready(result.transpose()),
        }
    })
    .await?;
    let socket = connecting.0.take().expect("only this function takes it");
    socket.watch(false, &connecting.1.registration);
    socket.watch(true, &owner.registration);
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
