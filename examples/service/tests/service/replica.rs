//! A process of the service, and HTTP requests to it.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::{fs, io, thread};

use tenure_support::process::{Folder, Process};
use tenure_support::servers::postgres::{Database, LONG, signal, wait_until};

pub(crate) struct Replica {
    pub(crate) address: SocketAddr,
    process: Process,
    output: Output,
}

impl Replica {
    /// Starts a replica, which the database knows by `name`, and waits until it is healthy.
    pub(crate) fn start(name: &str, database: &Database, locks_url: &str) -> Replica {
        let output = Output(Folder::new().unwrap());
        let arguments = [
            "-c",
            r#"exec env "$@" >output 2>&1"#,
            "sh",
            "LISTEN=127.0.0.1:0",
            &format!("DATABASE_URL={}?application_name={name}", database.url()),
            &format!("LOCKS_URL={locks_url}"),
            env!("CARGO_BIN_EXE_tenure-service"),
        ];
        let process = Process::start("sh", &arguments.map(String::from), output.0.path()).unwrap();
        wait_until("the replica prints a line", || output.text().contains('\n'));
        let text = output.text();
        let address = text.lines().next().unwrap().strip_prefix("listening on ");
        let replica = Replica {
            address: address.unwrap().parse().unwrap(),
            process,
            output,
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
        request.map(response).unwrap_or_default()
    }

    pub(crate) fn signal(&self, which: &str) {
        signal(which, &[self.process.pid().to_string()]);
    }

    pub(crate) fn exit_code(&mut self) -> Option<i32> {
        wait_until("the replica ends", || self.process.ended().is_some());
        self.process.ended().unwrap().code()
    }

    pub(crate) fn output(&self) -> String {
        self.output.text()
    }
}

/// What a replica has printed. It is shown if the test fails.
struct Output(Folder);

impl Output {
    fn text(&self) -> String {
        fs::read_to_string(self.0.path().join("output")).unwrap_or_default()
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("{}", self.text());
        }
    }
}

/// Sends a request. Dropping the connection is how a client leaves.
pub(crate) fn send(address: SocketAddr, method: &str, path: &str) -> io::Result<TcpStream> {
    let mut connection = TcpStream::connect(address)?;
    connection.set_read_timeout(Some(LONG))?;
    let request = format!("{method} {path} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n");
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
