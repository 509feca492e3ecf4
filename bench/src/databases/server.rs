//! Database servers, and a relay that makes the round trips to them longer.

use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, chown};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{fs, thread};

use tenure_support::ServerVersion;
use tenure_support::servers::{mysql, postgres};

use crate::BenchResult;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Postgres,
    MySql(ServerVersion),
}

/// A running server. It ends when this is dropped.
pub(crate) struct Server {
    _process: Box<dyn Send>,
    pid: u32,
    /// The folder with the server's socket.
    folder: PathBuf,
    url: String,
}

impl Server {
    /// Starts a server. A durable server replies to a commit only when its disk has the data.
    pub(crate) fn start(kind: Kind, is_durable: bool) -> Server {
        let Kind::MySql(version) = kind else {
            let commit = format!("synchronous_commit={is_durable}");
            let server = postgres::Server::start(&["fsync=on", &commit]);
            let url = server.database().url();
            return Server {
                pid: server.pid(),
                folder: server.folder().to_owned(),
                url,
                _process: Box::new(server),
            };
        };
        let flush = if is_durable { 1 } else { 2 };
        let mut options = vec![
            "--skip-networking".to_owned(),
            format!("--innodb-flush-log-at-trx-commit={flush}"),
        ];
        // By default, MySQL has a binary log and MariaDB has none.
        if version == ServerVersion::MySql {
            options.push("--log-bin=binlog".to_owned());
            options.push(format!("--sync-binlog={}", u8::from(is_durable)));
        }
        let server = mysql::Server::start_with(version, options);
        Server {
            pid: server.pid(),
            folder: server.folder().to_owned(),
            url: server.url(),
            _process: Box::new(server),
        }
    }

    /// Returns the CPU time that the server has used, with its child processes.
    pub(crate) fn cpu_time(&self) -> BenchResult<Duration> {
        cpu_time(self.pid)
    }

    /// Returns a URL through which each round trip takes `delay` longer.
    pub(crate) fn url(&self, delay: Duration) -> BenchResult<String> {
        if delay.is_zero() {
            return Ok(self.url.clone());
        }
        let relay_folder = self.folder.join(delay.as_micros().to_string());
        fs::create_dir(&relay_folder)?;
        // PostgreSQL may run as another user, who deletes the folder in the end.
        chown(&relay_folder, Some(self.folder.metadata()?.uid()), None)?;
        let socket = fs::read_dir(&self.folder)?
            .flatten()
            .find(|entry| entry.file_type().is_ok_and(|kind| kind.is_socket()))
            .ok_or("the server has no socket")?;
        let listener = UnixListener::bind(relay_folder.join(socket.file_name()))?;
        thread::spawn(move || {
            let mut clients = listener.incoming();
            clients.try_for_each(|client| relay(client?, &socket.path(), delay))
        });
        let [direct, relayed] =
            [&self.folder, &relay_folder].map(|path| path.to_string_lossy().replace('/', "%2F"));
        Ok(self.url.replace(&direct, &relayed))
    }
}

/// Returns the CPU time that a process has used, with its children.
pub(crate) fn cpu_time(pid: u32) -> BenchResult<Duration> {
    let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"))?;
    let own = pid.to_string();
    let mut ticks = 0;
    for pid in children.split_whitespace().chain([&*own]) {
        // A child that has ended counts for its parent.
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let (_, fields) = stat.rsplit_once(')').unwrap_or_default();
        // The user and system times of the process, and those of its ended children.
        for field in fields.split_whitespace().skip(11).take(4) {
            ticks += field.parse::<u64>()?;
        }
    }
    Ok(Duration::from_millis(10 * ticks))
}

/// Connects a client to the server, and delays the replies.
///
/// The threads of the tests' proxy share one mutex, which would slow down a client with many
/// connections.
fn relay(mut client: UnixStream, socket: &Path, delay: Duration) -> io::Result<()> {
    let mut server = UnixStream::connect(socket)?;
    let (mut requests, mut to_server) = (client.try_clone()?, server.try_clone()?);
    thread::spawn(move || {
        let _ = io::copy(&mut requests, &mut to_server);
        to_server.shutdown(Shutdown::Both)
    });
    let (sender, replies) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = [0; 64 * 1024];
        while let Ok(length @ 1..) = server.read(&mut buffer) {
            let _ = sender.send((Instant::now() + delay, buffer[..length].to_vec()));
        }
    });
    thread::spawn(move || {
        for (due, bytes) in replies {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            client.write_all(&bytes)?;
        }
        client.shutdown(Shutdown::Both)
    });
    Ok(())
}
