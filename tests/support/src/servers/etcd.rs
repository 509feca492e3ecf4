//! Starts etcd servers on the loopback interface, and runs `etcdctl` on them.

mod cluster;

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use crate::installed;

pub use self::cluster::Cluster;
use crate::guarded::{self, Guarded, Port};
use crate::servers::postgres::LONG;

/// A member with a folder of its own.
pub struct Server {
    /// The address for clients.
    pub address: SocketAddr,
    ports: Ports,
    scheme: &'static str,
    process: Guarded,
}

impl Server {
    /// The server that the tests of a file share.
    pub fn shared() -> &'static Server {
        static SERVER: OnceLock<Server> = OnceLock::new();
        SERVER.get_or_init(|| Server::start(&[]))
    }

    /// Starts a cluster of one member with these flags. With `--cert-file`, clients must use TLS.
    pub fn start(flags: &[&str]) -> Server {
        let ports = Ports::reserve();
        let peers = [ports.peer.address];
        let server = Server::launch_member(ports, &peers, 0, flags);
        server.wait_until_ready();
        server
    }

    /// Starts the member with this index. `peers` has the addresses at which the members reach each other.
    fn launch_member(ports: Ports, peers: &[SocketAddr], index: usize, flags: &[&str]) -> Server {
        let folder = guarded::folder();
        let has_tls = flags.iter().any(|flag| flag.starts_with("--cert-file"));
        let scheme = if has_tls { "https" } else { "http" };
        let address = ports.client.address;
        let members = peers.iter().enumerate();
        let members = members.map(|(index, peer)| format!("member{index}=http://{peer}"));
        let mut all_flags = vec![
            format!("--name=member{index}"),
            format!("--data-dir={}", folder.path().join("data").display()),
            format!("--listen-client-urls={scheme}://{address}"),
            format!("--advertise-client-urls={scheme}://{address}"),
            format!("--listen-metrics-urls=http://{}", ports.metrics.address),
            format!("--listen-peer-urls=http://{}", ports.peer.address),
            format!("--initial-advertise-peer-urls=http://{}", peers[index]),
            format!("--initial-cluster={}", Vec::from_iter(members).join(",")),
        ];
        all_flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
        Server {
            address,
            ports,
            scheme,
            process: Guarded::start(program("etcd"), all_flags, folder),
        }
    }

    fn wait_until_ready(&self) {
        // Unlike a request, the log needs neither a certificate nor a password.
        self.process.wait_for_log("ready to serve client requests");
    }

    /// Returns a URL without parameters.
    pub fn url(&self) -> String {
        format!("etcd://{}", self.address)
    }

    /// Returns the process id of the server.
    pub fn id(&self) -> u32 {
        self.process.id()
    }

    /// Returns what the server has logged since its last start.
    pub fn log(&self) -> String {
        self.process.log()
    }

    /// Kills the server with `SIGKILL`, and keeps its data.
    pub fn kill(&self) {
        self.process.kill();
    }

    /// Kills the server if it runs, starts it with the same data and ports, and waits until it is ready.
    pub fn restart(&self) {
        self.process.restart();
        self.wait_until_ready();
    }

    /// Suspends or resumes the server.
    pub fn freeze(&self, on: bool) {
        self.process.freeze(on);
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

    /// Returns the value of a metric, such as `etcd_server_is_leader`, or `None` if the server does not report it.
    pub fn metric(&self, name: &str) -> Option<f64> {
        let read = || -> io::Result<String> {
            let mut stream = TcpStream::connect(self.ports.metrics.address)?;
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

struct Ports {
    client: Port,
    peer: Port,
    metrics: Port,
}

impl Ports {
    fn reserve() -> Ports {
        Ports {
            client: Port::reserve(),
            peer: Port::reserve(),
            metrics: Port::reserve(),
        }
    }
}

fn program(name: &str) -> PathBuf {
    installed::etcd_program(name).expect("etcd is missing: run `cargo xtask servers sql`")
}
