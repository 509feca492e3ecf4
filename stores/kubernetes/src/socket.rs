//! Opens the sockets of the HTTP client.

use std::io;
use std::ops::{Deref, DerefMut};
use std::pin::Pin;

use http::Uri;
use http::uri::Scheme;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use tenure_client::internal::dial::tokio::{Resetter, Socket, connect};

pub(crate) async fn open(server: Uri, resetter: Resetter) -> io::Result<TokioIo<Pin<Direct>>> {
    let is_https = server.scheme() == Some(&Scheme::HTTPS);
    let default_port = if is_https { 443 } else { 80 };
    let stream = connect(host(&server), server.port_u16().unwrap_or(default_port)).await?;
    Ok(TokioIo::new(Pin::new(Direct(resetter.add(stream)))))
}

/// Returns the name or the address, without the brackets of IPv6.
pub(crate) fn host(server: &Uri) -> &str {
    server.host().unwrap_or_default().trim_matches(['[', ']'])
}

/// Lets this crate implement [`Connection`] for a socket. In a `Pin`, it reads and writes as that
/// does.
pub(crate) struct Direct(Socket);

impl Connection for Pin<Direct> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl Deref for Direct {
    type Target = Socket;

    fn deref(&self) -> &Socket {
        &self.0
    }
}

impl DerefMut for Direct {
    fn deref_mut(&mut self) -> &mut Socket {
        &mut self.0
    }
}
