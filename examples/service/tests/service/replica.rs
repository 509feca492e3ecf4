//! A process of the service, and HTTP requests to it.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::{io, thread};

use tenure_support::Folder;
use tenure_support::process::{Launch, Process};
use tenure_support::servers::postgres::Database;
use tenure_support::wait::LONG;
use tenure_support::wait_until;

pub(crate) struct Replica {
    pub(crate) address: SocketAddr,
    pub(crate) process: Process,
}

impl Replica {
    /// Starts a replica, which the database knows by `name`, and waits until it is healthy.
    pub(crate) fn start(name: &str, database: &Database, locks_url: &str) -> Replica {
        let mut launch = Launch::new(
            env!("CARGO_BIN_EXE_tenure-service"),
            &Folder::new().unwrap(),
        );
        launch.command.envs([
            ("LISTEN", "127.0.0.1:0"),
            (
                "DATABASE_URL",
                &format!("{}?application_name={name}", database.url()),
            ),
            ("LOCKS_URL", locks_url),
        ]);
        let process = launch.start(|it| it.log().contains('\n')).unwrap();
        let text = process.log();
        let address = text.lines().next().unwrap().strip_prefix("listening on ");
        let replica = Replica {
            address: address.unwrap().parse().unwrap(),
            process,
        };
        wait_until("the replica is healthy", || replica.health() == Some(200));
        replica
    }

    pub(crate) fn health(&self) -> Option<u16> {
        status(&self.get("/health"))
    }

    /// Returns the whole response, or nothing.
    pub(crate) fn get(&self, path: &str) -> String {
        let request = send(self.address, "GET", path);
        request.map_or_default(response)
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("{}", self.process.log());
        }
    }
}

/// Sends a request. Dropping the connection is how a client leaves.
pub(crate) fn send(address: SocketAddr, method: &str, path: &str) -> io::Result<TcpStream> {
    send_with(address, method, path, "")
}

/// Sends a request with more headers, each of which ends with a line break.
pub(crate) fn send_with(
    address: SocketAddr,
    method: &str,
    path: &str,
    headers: &str,
) -> io::Result<TcpStream> {
    let mut connection = TcpStream::connect(address)?;
    connection.set_read_timeout(Some(LONG))?;
    let request =
        format!("{method} {path} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n{headers}\r\n");
    connection.write_all(request.as_bytes())?;
    Ok(connection)
}

/// Returns what arrives until the connection ends or times out.
pub(crate) fn response(mut connection: TcpStream) -> String {
    let mut text = String::new();
    let _ = connection.read_to_string(&mut text);
    text
}

pub(crate) fn status(response: &str) -> Option<u16> {
    response.split(' ').nth(1)?.parse().ok()
}
