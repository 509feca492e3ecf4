//! Starts etcd servers on the loopback interface, and runs `etcdctl` on them.

mod cluster;

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::ops::Deref;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::OnceLock;

pub use self::cluster::Cluster;
use crate::process::{Launch, Process};
use crate::wait::LONG;
use crate::{Folder, free_address, installed};

const MISSING: &str = "etcd is missing: run `cargo xtask servers sql`";

/// A member with a folder of its own.
pub struct Server {
    /// The address for clients.
    pub address: SocketAddr,
    metrics: SocketAddr,
    scheme: &'static str,
    process: Process,
}

impl Server {
    /// The server that the tests of a process share.
    pub fn shared() -> &'static Server {
        static SERVER: OnceLock<Server> = OnceLock::new();
        SERVER.get_or_init(|| Server::start(&[]))
    }

    /// Starts a cluster of one member with these flags. With `--cert-file`, clients must use TLS.
    pub fn start(flags: &[&str]) -> Server {
        let peer = free_address();
        Server::start_member(program("etcd"), peer, &[peer], 0, flags)
    }

    /// Like [`start`](Server::start), with etcd 3.5.
    pub fn start_3_5(flags: &[&str]) -> Server {
        let (etcd, peer) = (installed::etcd_3_5().expect(MISSING), free_address());
        Server::start_member(etcd, peer, &[peer], 0, flags)
    }

    /// Starts the member with this index. `peers` has the addresses at which the members reach each
    /// other.
    fn start_member(
        etcd: PathBuf,
        peer: SocketAddr,
        peers: &[SocketAddr],
        index: usize,
        flags: &[&str],
    ) -> Server {
        let folder = Folder::in_memory().unwrap();
        let has_tls = flags.iter().any(|flag| flag.starts_with("--cert-file"));
        let scheme = if has_tls { "https" } else { "http" };
        let (address, metrics) = (free_address(), free_address());
        let members = peers.iter().enumerate();
        let members = members.map(|(index, peer)| format!("member{index}=http://{peer}"));
        let own_flags = [
            format!("--name=member{index}"),
            format!("--data-dir={}", folder.path().join("data").display()),
            format!("--listen-client-urls={scheme}://{address}"),
            format!("--advertise-client-urls={scheme}://{address}"),
            format!("--listen-metrics-urls=http://{metrics}"),
            format!("--listen-peer-urls=http://{peer}"),
            format!("--initial-advertise-peer-urls=http://{}", peers[index]),
            format!("--initial-cluster={}", Vec::from_iter(members).join(",")),
        ];
        let mut launch = Launch::new(etcd, &folder);
        launch.command.env_clear().args(own_flags).args(flags);
        // Unlike a request, the log needs neither a certificate nor a password.
        let process = launch.start(|it| it.log().contains("ready to serve client requests"));
        Server {
            address,
            metrics,
            scheme,
            process: process.unwrap(),
        }
    }

    /// Returns a URL without parameters.
    pub fn url(&self) -> String {
        format!("etcd://{}", self.address)
    }

    /// Returns the command `etcdctl` for this server, with an empty environment.
    pub fn ctl_command(&self) -> Command {
        let mut command = Command::new(program("etcdctl"));
        command.env_clear().stdin(Stdio::null());
        command.arg(format!("--endpoints={}://{}", self.scheme, self.address));
        command.args(["--dial-timeout=30s", "--command-timeout=30s"]);
        command
    }

    /// Runs `etcdctl` and returns its output. Panics if it fails.
    pub fn ctl(&self, args: &[&str]) -> String {
        let output = self.ctl_command().args(args).output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "etcdctl {args:?}: {errors}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Saves a snapshot in the folder of the server.
    pub fn save_snapshot(&self) {
        let file = format!("{}/snapshot", self.folder().display());
        self.ctl(&["snapshot", "save", &file]);
    }

    /// Restarts a cluster of one member from the saved snapshot.
    pub fn restore_snapshot(&self) {
        let [file, data] =
            ["snapshot", "data"].map(|it| format!("{}/{it}", self.folder().display()));
        self.kill();
        std::fs::remove_dir_all(&data).unwrap();
        self.ctl(&["snapshot", "restore", &file, "--data-dir", &data]);
        self.restart();
    }

    /// Returns the value of a metric, such as `etcd_server_is_leader`, or `None` if the server does
    /// not report it.
    pub fn metric(&self, name: &str) -> Option<f64> {
        let read = || -> io::Result<String> {
            let mut stream = TcpStream::connect(self.metrics)?;
            stream.set_read_timeout(Some(LONG))?;
            stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
            let mut text = String::new();
            stream.read_to_string(&mut text)?;
            Ok(text)
        };
        let text = read().ok()?;
        let mut lines = text.lines();
        lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
    }
}

impl Deref for Server {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

fn program(name: &str) -> PathBuf {
    installed::etcd_program(name).expect(MISSING)
}
