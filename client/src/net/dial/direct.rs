//! Connects a socket without a runtime and without blocking.

use std::io::{self, ErrorKind};

use socket2::{SockAddr, Socket, Type};

use crate::os::system::send;

/// Returns a non-blocking socket that has begun to connect to `address`.
///
/// # Errors
/// The error of the system.
pub fn begin_connecting(address: &SockAddr) -> io::Result<Socket> {
    let socket = Socket::new(address.domain(), Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    match socket.connect(address) {
        Err(error) if !is_in_progress(&error) => Err(error),
        _ => Ok(socket),
    }
}

/// Returns whether a socket of [`begin_connecting`] is connected by now.
///
/// # Errors
/// Why the attempt has failed.
pub fn has_connected(socket: &Socket) -> io::Result<bool> {
    if let Some(error) = socket.take_error()? {
        return Err(error);
    }
    // An empty write sends nothing. Unlike `peer_addr`, it fails on every system until the
    // connection is made.
    match send(socket, &[]) {
        Ok(_) => Ok(true),
        Err(it) if matches!(it.kind(), ErrorKind::WouldBlock | ErrorKind::NotConnected) => {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

fn is_in_progress(error: &io::Error) -> bool {
    cfg_select! {
        unix => rustix::io::Errno::from_io_error(error) == Some(rustix::io::Errno::INPROGRESS),
        _ => error.kind() == ErrorKind::WouldBlock,
    }
}
