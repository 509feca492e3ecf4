//! Redis and Valkey, started by the test that uses them.

pub mod client;
pub mod cluster;
pub mod fake;
pub mod faults;
pub mod model;
pub mod monitor;
mod replica;
pub mod sentinels;
pub mod tenure;

use std::fs;
use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use crate::installed::{InstalledServer, Manifest, ServerVersion};
use rustix::process::Signal;

use crate::process::{Folder, Process};
use crate::{Authority, CertifiedKey, Client, Failure, Monitor};

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A real server on a TCP port of the loopback and on a Unix socket, in a folder of its own.
///
/// It is killed and its folder removed on drop.
#[derive(Debug)]
pub struct Server {
    entry: InstalledServer,
    setup: Setup,
    port: u16,
    // Declared before `folder`, so that the process is killed before its folder is removed.
    process: Option<Process>,
    folder: Folder,
}

/// The settings with which a server is started.
#[derive(Clone, Debug)]
pub struct Setup {
    kind: ServerVersion,
    arguments: Vec<String>,
    keep_data: bool,
    port: Option<u16>,
    tls: bool,
    is_sentinel: bool,
    files: Vec<(String, String)>,
}

impl Server {
    /// Starts a server with these additional arguments. A restart loses its data.
    ///
    /// # Errors
    /// If the server is not installed or does not start.
    pub fn start(kind: ServerVersion, arguments: &[&str]) -> Result<Self, Failure> {
        Self::setup(kind).arguments(arguments).start()
    }

    /// Starts a server that keeps every acknowledged write when it is killed, for [`Self::restart_with_data`].
    ///
    /// # Errors
    /// If the server is not installed or does not start.
    pub fn start_with_data(kind: ServerVersion, arguments: &[&str]) -> Result<Self, Failure> {
        Self::setup(kind).arguments(arguments).keep_data().start()
    }

    /// Starts a server on this port.
    ///
    /// # Errors
    /// If the server is not installed or does not start, or if the port is in use.
    pub fn start_on(port: u16, kind: ServerVersion, arguments: &[&str]) -> Result<Self, Failure> {
        Self::setup(kind).arguments(arguments).port(port).start()
    }

    /// Returns a builder for a server with other settings.
    #[must_use]
    pub const fn setup(kind: ServerVersion) -> Setup {
        Setup {
            kind,
            arguments: Vec::new(),
            keep_data: false,
            port: None,
            tls: false,
            is_sentinel: false,
            files: Vec::new(),
        }
    }

    /// Returns the kind of the server.
    #[must_use]
    pub const fn kind(&self) -> ServerVersion {
        self.setup.kind
    }

    /// Returns the version from the manifest.
    #[must_use]
    pub fn version(&self) -> &str {
        &self.entry.version
    }

    /// Returns the TCP address. A restart does not change it.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.port).into()
    }

    /// The port of [`Self::addr`].
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Returns the URL of [`Self::addr`], without TLS parameters.
    #[must_use]
    pub fn url(&self) -> String {
        let scheme = match self.setup.tls {
            true => "rediss",
            false => "redis",
        };
        format!("{scheme}://127.0.0.1:{}/", self.port)
    }

    /// Returns the path of the Unix socket.
    #[must_use]
    pub fn socket_path(&self) -> PathBuf {
        self.folder.path().join("s")
    }

    /// Returns the folder of the server.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.folder.path()
    }

    /// Returns the content of the log file.
    #[must_use]
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir().join("log")).unwrap_or_default()
    }

    /// Connects an independent client over the Unix socket.
    ///
    /// # Errors
    /// If the server does not answer.
    pub fn client(&self) -> Result<Client, Failure> {
        Ok(Client::connect_unix(&self.socket_path())?)
    }

    /// Records all commands from now on.
    ///
    /// # Errors
    /// If the server does not answer.
    pub fn monitor(&self) -> Result<Monitor, Failure> {
        Monitor::start(self.client()?)
    }

    /// Kills the server with `SIGKILL`.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Suspends the server. Its sockets stay open, and its TTLs keep running.
    ///
    /// # Errors
    /// If the server is not running.
    pub fn freeze(&self) -> Result<(), Failure> {
        self.signal(Signal::STOP)
    }

    /// Resumes a frozen server.
    ///
    /// # Errors
    /// If the server is not running.
    pub fn thaw(&self) -> Result<(), Failure> {
        self.signal(Signal::CONT)
    }

    /// Kills the server and restarts it on the same port, without any data.
    ///
    /// # Errors
    /// If the server does not start.
    pub fn restart_empty(&mut self) -> Result<(), Failure> {
        self.kill();
        for entry in fs::read_dir(self.dir())? {
            let path = entry?.path();
            if path.is_dir() {
                fs::remove_dir_all(path)?;
            } else {
                fs::remove_file(path)?;
            }
        }
        self.setup.write_files(self.dir())?;
        self.run(&[])
    }

    /// Kills the server and restarts it on the same port, with all acknowledged writes.
    ///
    /// # Errors
    /// If the server does not start, or was not set up to keep its data.
    pub fn restart_with_data(&mut self) -> Result<(), Failure> {
        if !self.setup.keep_data {
            return Err("this server was not started to keep its data".into());
        }
        self.kill();
        self.run(&[])
    }

    /// Kills the server and restarts it with additional arguments, on the same port and with the same files. Returns at its first reply,
    /// even if that is an error.
    ///
    /// # Errors
    /// If the server does not start.
    pub fn rerun(&mut self, arguments: &[&str]) -> Result<(), Failure> {
        self.kill();
        self.spawn(arguments)?;
        self.wait_for(|_| true)
    }

    /// Returns whether acknowledged writes survive a kill.
    #[must_use]
    pub const fn keeps_data(&self) -> bool {
        self.setup.keep_data
    }

    /// Returns the process ID, if the server is running.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Process::pid)
    }

    fn signal(&self, signal: Signal) -> Result<(), Failure> {
        let process = self.process.as_ref().ok_or("the server is not running")?;
        Ok(process.signal(signal)?)
    }

    fn run(&mut self, arguments: &[&str]) -> Result<(), Failure> {
        self.spawn(arguments)?;
        // Other errors, such as `NOAUTH` or `MASTERDOWN`, mean that the server has started.
        self.wait_for(|reply| !reply.is_error("LOADING"))
    }

    fn spawn(&mut self, extra_arguments: &[&str]) -> Result<(), Failure> {
        let (program, prefix) = self.entry.argv.split_first().ok_or("an empty argv")?;
        let folder = self.dir();
        let text = |path: PathBuf| path.to_string_lossy().into_owned();
        let (port, other) = match self.setup.tls {
            true => ("--tls-port", "--port"),
            false => ("--port", "--tls-port"),
        };
        let append = if self.setup.keep_data { "yes" } else { "no" };
        let mut arguments: Vec<String> = prefix.to_vec();
        if self.setup.is_sentinel {
            arguments.extend(["sentinel.conf", "--sentinel"].map(str::to_owned));
        }
        arguments.extend(
            [
                (port, self.port.to_string()),
                (other, "0".to_owned()),
                ("--bind", "127.0.0.1".to_owned()),
                ("--unixsocket", text(self.socket_path())),
                ("--dir", text(folder.to_owned())),
                ("--logfile", text(folder.join("log"))),
                ("--save", String::new()),
                ("--appendonly", append.to_owned()),
                // The server writes to the file before it replies, so a kill loses nothing. Without `fsync`, a busy disk causes no delay.
                ("--appendfsync", "no".to_owned()),
                ("--enable-debug-command", "local".to_owned()),
            ]
            .into_iter()
            .flat_map(|(name, value)| [name.to_owned(), value]),
        );
        arguments.extend(self.setup.arguments.iter().cloned());
        arguments.extend(extra_arguments.iter().map(|&argument| argument.to_owned()));
        fs::remove_file(self.socket_path()).ok();
        fs::remove_file(folder.join("log")).ok();
        self.process = Some(Process::start(program, &arguments, folder)?);
        Ok(())
    }

    /// Sends `PING` until `is_ready` accepts the reply.
    fn wait_for(&mut self, is_ready: impl Fn(&crate::Reply) -> bool) -> Result<(), Failure> {
        let until = Instant::now() + START_TIMEOUT;
        loop {
            if let Ok(mut client) = self.client()
                && client.cmd(&["PING"]).is_ok_and(|reply| is_ready(&reply))
            {
                return Ok(());
            }
            let ended = self.process.as_mut().and_then(Process::ended);
            if ended.is_some() || Instant::now() >= until {
                let log = self.log();
                let taken = log.contains("Address already in use");
                self.kill();
                let status =
                    ended.map_or("does not answer".to_owned(), |status| status.to_string());
                let error = format!("{} {}: {status}\n{log}", self.kind(), self.version());
                return Err(Box::new(io::Error::new(
                    match taken {
                        true => io::ErrorKind::AddrInUse,
                        false => io::ErrorKind::Other,
                    },
                    error,
                )));
            }
            thread::sleep(Duration::from_millis(3));
        }
    }
}

impl Setup {
    /// Adds arguments to the command line.
    #[must_use]
    pub fn arguments(mut self, arguments: &[&str]) -> Self {
        self.arguments
            .extend(arguments.iter().map(|&argument| argument.to_owned()));
        self
    }

    /// Makes acknowledged writes survive a kill.
    #[must_use]
    pub const fn keep_data(mut self) -> Self {
        self.keep_data = true;
        self
    }

    /// Sets the port. Default: any free port.
    #[must_use]
    pub const fn port(mut self, port: u16) -> Self {
        self.port = Some(port);
        self
    }

    /// Adds a file that is written to the server's folder before each start without data.
    #[must_use]
    pub fn file(mut self, name: &str, text: &str) -> Self {
        self.files.push((name.to_owned(), text.to_owned()));
        self
    }

    /// Starts a Sentinel that watches no server.
    #[must_use]
    pub fn sentinel(mut self) -> Self {
        self.is_sentinel = true;
        self.file("sentinel.conf", "")
    }

    /// Makes the TCP port accept only TLS. The server presents `certificate` and trusts `authority`.
    ///
    /// `client_auth` says whether clients need a certificate: `yes`, `no` or `optional`.
    #[must_use]
    pub fn tls(
        mut self,
        certificate: &CertifiedKey,
        authority: &Authority,
        client_auth: &str,
    ) -> Self {
        self.tls = true;
        self.file("server.pem", &certificate.certificate)
            .file("server.key", &certificate.key)
            .file("ca.pem", authority.pem())
            .arguments(&["--tls-cert-file", "server.pem"])
            .arguments(&["--tls-key-file", "server.key"])
            .arguments(&["--tls-ca-cert-file", "ca.pem"])
            .arguments(&["--tls-auth-clients", client_auth])
    }

    /// Starts the server.
    ///
    /// # Errors
    /// If the server is not installed or does not start.
    pub fn start(self) -> Result<Server, Failure> {
        let entry = entry(self.kind)?;
        let mut attempts = 0;
        loop {
            let folder = Folder::new()?;
            self.write_files(folder.path())?;
            let mut server = Server {
                entry: entry.clone(),
                port: match self.port {
                    Some(port) => port,
                    None => free_port()?,
                },
                setup: self.clone(),
                process: None,
                folder,
            };
            attempts += 1;
            match server.run(&[]) {
                Ok(()) => return Ok(server),
                // Another process has taken the port in the meantime.
                Err(error)
                    if self.port.is_none()
                        && attempts < 20
                        && error
                            .downcast_ref::<io::Error>()
                            .is_some_and(|error| error.kind() == io::ErrorKind::AddrInUse) => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn write_files(&self, folder: &Path) -> io::Result<()> {
        for (name, text) in &self.files {
            fs::write(folder.join(name), text)?;
        }
        Ok(())
    }
}

/// Returns a loopback port that is free now.
///
/// The port is below the range for outgoing connections, so it stays free while a server is down.
///
/// # Errors
/// If no free port is found.
pub fn free_port() -> io::Result<u16> {
    let random = RandomState::new();
    for attempt in 0..1000_u64 {
        let mut hasher = random.build_hasher();
        hasher.write_u64(attempt);
        let port = 10_240 + u16::try_from(hasher.finish() % 20_000).unwrap_or_default();
        if TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok() {
            return Ok(port);
        }
    }
    Err(io::Error::other("no free port"))
}

fn entry(kind: ServerVersion) -> Result<InstalledServer, Failure> {
    let manifest = Manifest::load_default().unwrap_or_default();
    let entry = manifest.find(kind).cloned();
    entry.ok_or_else(|| {
        format!(
            "no {} is known: run `cargo xtask servers`, or set {} to the servers you have",
            kind.wanted(),
            crate::installed::KINDS_VARIABLE
        )
        .into()
    })
}
