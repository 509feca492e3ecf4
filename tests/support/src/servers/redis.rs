//! Redis and Valkey, started by the test that uses them.

pub mod client;
pub mod cluster;
pub mod fake;
pub mod faults;
pub mod model;
pub mod monitor;
mod replica;
pub mod ruvio;
pub mod sentinels;
pub mod tenure;

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::installed::{InstalledServer, Manifest, ServerVersion};
use crate::process::{Launch, Process};
use crate::{Authority, CertifiedKey, Client, Failure, Folder, Monitor, Reply, free_address};

const SOCKET: &str = "s";

/// A real server on a TCP port of the loopback and on a Unix socket, in a folder of its own.
///
/// It is killed and its folder removed on drop.
#[derive(Debug)]
pub struct Server {
    entry: InstalledServer,
    setup: Setup,
    port: u16,
    process: Process,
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

    /// Starts a server that keeps every acknowledged write when it is killed, for
    /// [`Self::restart_with_data`].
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
        self.folder.path().join(SOCKET)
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

    /// Kills the server and restarts it on the same port, without any data.
    ///
    /// # Errors
    /// If the server does not start.
    pub fn restart_empty(&mut self) -> Result<(), Failure> {
        self.kill();
        for entry in fs::read_dir(self.folder())? {
            let path = entry?.path();
            if path.is_dir() {
                fs::remove_dir_all(path)?;
            } else {
                fs::remove_file(path)?;
            }
        }
        self.setup.write_files(self.folder())?;
        self.run(&[], has_loaded)
    }

    /// Kills the server and restarts it on the same port, with all acknowledged writes.
    ///
    /// # Errors
    /// If the server does not start, or was not set up to keep its data.
    pub fn restart_with_data(&mut self) -> Result<(), Failure> {
        if !self.setup.keep_data {
            return Err("this server was not started to keep its data".into());
        }
        self.run(&[], has_loaded)
    }

    /// Kills the server and restarts it with additional arguments, on the same port and with the
    /// same files. Returns at its first reply, even if that is an error.
    ///
    /// # Errors
    /// If the server does not start.
    pub fn rerun(&mut self, arguments: &[&str]) -> Result<(), Failure> {
        self.run(arguments, |_| true)
    }

    /// Returns whether acknowledged writes survive a kill.
    #[must_use]
    pub const fn keeps_data(&self) -> bool {
        self.setup.keep_data
    }

    fn run(&mut self, arguments: &[&str], is_ready: fn(&Reply) -> bool) -> Result<(), Failure> {
        self.kill();
        let setup = self.setup.clone().arguments(arguments);
        self.process = setup.launch(&self.entry, self.port, &self.folder, is_ready)?;
        Ok(())
    }
}

impl Deref for Server {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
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

    /// Starts the server from the file `redis.conf`, which alone decides how it keeps its data.
    #[must_use]
    pub fn config_file(self, text: &str) -> Self {
        self.file(CONFIG_FILE, text)
    }

    /// Starts a Sentinel that watches no server.
    #[must_use]
    pub fn sentinel(mut self) -> Self {
        self.is_sentinel = true;
        self.file("sentinel.conf", "")
    }

    /// Makes the TCP port accept only TLS. The server presents `certificate` and trusts
    /// `authority`.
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
        let folder = Folder::new()?;
        self.write_files(folder.path())?;
        let port = self.port.unwrap_or_else(|| free_address().port());
        Ok(Server {
            process: self.launch(&entry, port, &folder, has_loaded)?,
            entry,
            port,
            setup: self,
            folder,
        })
    }

    /// Starts the process, and sends `PING` until `is_ready` accepts the reply.
    fn launch(
        &self,
        entry: &InstalledServer,
        number: u16,
        folder: &Folder,
        is_ready: fn(&Reply) -> bool,
    ) -> Result<Process, Failure> {
        let (program, prefix) = entry.argv.split_first().ok_or("an empty argv")?;
        let text = |path: PathBuf| path.to_string_lossy().into_owned();
        let (port, other) = match self.tls {
            true => ("--tls-port", "--port"),
            false => ("--port", "--tls-port"),
        };
        let append = if self.keep_data { "yes" } else { "no" };
        let mut arguments: Vec<String> = prefix.to_vec();
        if self.is_sentinel {
            arguments.extend(["sentinel.conf", "--sentinel"].map(str::to_owned));
        }
        if self.files.iter().any(|(name, _)| name == CONFIG_FILE) {
            arguments.push(CONFIG_FILE.to_owned());
        } else {
            arguments.extend(["--save", "", "--appendonly", append].map(str::to_owned));
        }
        arguments.extend(
            [
                (port, number.to_string()),
                (other, "0".to_owned()),
                ("--bind", "127.0.0.1".to_owned()),
                ("--unixsocket", text(folder.path().join(SOCKET))),
                ("--dir", text(folder.path().to_owned())),
                // The server writes to the file before it replies, so a kill loses nothing. Without
                // `fsync`, a busy disk causes no delay.
                ("--appendfsync", "no".to_owned()),
                ("--enable-debug-command", "local".to_owned()),
            ]
            .into_iter()
            .flat_map(|(name, value)| [name.to_owned(), value]),
        );
        // The default for the cluster bus is among the ports that outgoing connections take.
        let has = |flag| self.arguments.iter().any(|it| it == flag);
        if has("--cluster-enabled") && !has("--cluster-port") {
            let bus_port = free_address().port().to_string();
            arguments.extend(["--cluster-port".to_owned(), bus_port]);
        }
        arguments.extend(self.arguments.iter().cloned());
        let mut launch = Launch::new(program, folder);
        launch.command.args(arguments).env("LC_ALL", "C");
        launch.start(move |process| {
            let client = Client::connect_unix(&process.folder().join(SOCKET));
            client.is_ok_and(|mut it| it.cmd(&["PING"]).is_ok_and(|reply| is_ready(&reply)))
        })
    }

    fn write_files(&self, folder: &Path) -> io::Result<()> {
        for (name, text) in &self.files {
            fs::write(folder.join(name), text)?;
        }
        Ok(())
    }
}

const CONFIG_FILE: &str = "redis.conf";

/// Other errors, such as `NOAUTH` or `MASTERDOWN`, mean that the server has started.
fn has_loaded(reply: &Reply) -> bool {
    !reply.is_error("LOADING")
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
