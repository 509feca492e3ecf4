//! The sockets that the driver gets from us, so that we can reset them.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use socket2::{SockRef, TcpKeepalive};
use tenure_client::internal::dial;
use tenure_client::internal::dial::tokio::{Resetter, Socket as Tcp, race};
use tokio::net::TcpStream;
use tokio_postgres::Config;
use tokio_util::either::Either;

#[cfg(unix)]
pub(crate) type Socket = Either<Tcp, tokio::net::UnixStream>;
#[cfg(not(unix))]
pub(crate) type Socket = Either<Tcp, Tcp>;

/// The server that has answered. A second try without TLS and a request to cancel must go to the
/// same one.
#[derive(Clone)]
pub(crate) enum Peer {
    Tcp(SocketAddr),
    /// The path of the socket.
    Unix(String),
}

/// A connection on which nothing has been sent yet.
pub(crate) struct Dialled {
    pub(crate) socket: Socket,
    pub(crate) peer: Peer,
    pub(crate) resetter: Resetter,
}

impl Dialled {
    /// Connects to the first address that answers, and removes it from `addresses`.
    pub(crate) async fn first_of(
        addresses: &mut Vec<SocketAddr>,
        config: &Config,
    ) -> io::Result<Dialled> {
        let (stream, address) = race(addresses).await?;
        set_options(&stream, config)?;
        let resetter = Resetter::default();
        Ok(Dialled {
            socket: Either::Left(resetter.add(stream)),
            peer: Peer::Tcp(address),
            resetter,
        })
    }

    pub(crate) async fn to(peer: Peer, config: &Config) -> io::Result<Dialled> {
        match &peer {
            Peer::Tcp(address) => Dialled::first_of(&mut vec![*address], config).await,
            #[cfg(unix)]
            Peer::Unix(path) => Ok(Dialled {
                socket: Either::Right(tokio::net::UnixStream::connect(path).await?),
                peer,
                resetter: Resetter::default(),
            }),
            #[cfg(not(unix))]
            Peer::Unix(path) => Err(io::Error::other(format!("{path} needs Unix"))),
        }
    }
}

/// Returns whether this host has a route to an address. Most containers have none for IPv6.
///
/// To connect a UDP socket sends nothing. The error of a TCP socket would not do, because a router
/// gives the same one during an outage.
pub(crate) fn has_route(address: &SocketAddr) -> bool {
    let any: IpAddr = match address {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    match UdpSocket::bind((any, 0)).and_then(|socket| socket.connect(address)) {
        Ok(()) => true,
        // A sandbox can forbid UDP, and allow TCP.
        Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
    }
}

/// Applies the parameters of the URL, which the driver ignores for a socket of ours.
fn set_options(stream: &TcpStream, config: &Config) -> io::Result<()> {
    let socket = SockRef::from(stream);
    #[cfg(target_os = "linux")]
    if let Some(timeout) = config.get_tcp_user_timeout() {
        socket.set_tcp_user_timeout(Some(*timeout))?;
    }
    if !config.get_keepalives() {
        return socket.set_keepalive(false);
    }
    let keepalive = dial::keepalive(config.get_keepalives_idle());
    #[cfg(not(any(target_os = "openbsd", target_os = "solaris")))]
    let keepalive = {
        let interval = config.get_keepalives_interval().into_iter();
        let keepalive = interval.fold(keepalive, TcpKeepalive::with_interval);
        let retries = config.get_keepalives_retries().into_iter();
        retries.fold(keepalive, TcpKeepalive::with_retries)
    };
    socket.set_tcp_keepalive(&keepalive)
}
