//! Runs a server that ends with its test, and reserves its ports.

use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::servers::postgres::{LONG, signal, wait_until};

/// A script that runs the server until its input has a line or is closed. The input closes even if the test process is killed.
const GUARD: &str = r#"trap "" INT TERM; folder=$1; shift; env -i "$@" </dev/null >"$folder/log" 2>&1 & server=$!; echo $server
read -r end; kill -KILL $server; wait $server; [ "$end" = stay ] || rm -rf "$folder""#;

/// A server with an empty environment and a folder of its own.
pub(crate) struct Guarded {
    program: PathBuf,
    flags: Vec<String>,
    /// The script, and the process id of the server.
    process: Mutex<Option<(Child, u32)>>,
    folder: TempDir,
}

/// Creates a folder, if possible in memory. There, a busy disk cannot stall the server.
pub(crate) fn folder() -> TempDir {
    let mut builder = tempfile::Builder::new();
    builder.prefix("tenure-server");
    let folder = builder.tempdir_in("/dev/shm");
    folder.or_else(|_| builder.tempdir()).unwrap()
}

impl Guarded {
    pub(crate) fn start(program: PathBuf, flags: Vec<String>, folder: TempDir) -> Guarded {
        let server = Guarded {
            program,
            flags,
            process: Mutex::new(None),
            folder,
        };
        server.restart();
        server
    }

    pub(crate) fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Kills the server if it runs, and starts it again.
    pub(crate) fn restart(&self) {
        self.kill();
        let _ = fs::remove_file(self.folder().join("log"));
        let mut guard = Command::new("/bin/sh")
            .args(["-c", GUARD, "sh"])
            .args([self.folder(), &self.program])
            .args(&self.flags)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut output = BufReader::new(guard.stdout.take().unwrap());
        let mut id = String::new();
        output.read_line(&mut id).unwrap();
        *self.process.lock().unwrap() = Some((guard, id.trim().parse().unwrap()));
    }

    /// Returns what the server has logged since its last start.
    pub(crate) fn log(&self) -> String {
        let log = fs::read(self.folder().join("log")).unwrap_or_default();
        String::from_utf8_lossy(&log).into_owned()
    }

    pub(crate) fn wait_for_log(&self, text: &str) {
        let until = Instant::now() + 4 * LONG;
        while !self.log().contains(text) {
            assert!(Instant::now() < until, "no {text:?} in:\n{}", self.log());
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Kills the server with `SIGKILL`, and keeps its folder.
    pub(crate) fn kill(&self) {
        let mut process = self.process.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((mut guard, _)) = process.take() {
            let _ = guard.stdin.take().unwrap().write_all(b"stay\n");
            let _ = guard.wait();
        }
    }

    pub(crate) fn id(&self) -> u32 {
        self.process.lock().unwrap().as_ref().unwrap().1
    }

    /// Suspends or resumes the server.
    pub(crate) fn freeze(&self, on: bool) {
        let threads = format!("/proc/{}/task", self.id());
        signal(if on { "-STOP" } else { "-CONT" }, &[self.id().to_string()]);
        if on {
            // A thread stops only when it is next scheduled.
            wait_until("the server is suspended", || {
                let threads = fs::read_dir(&threads).into_iter().flatten().flatten();
                let stats = threads.map(|thread| fs::read_to_string(thread.path().join("stat")));
                stats.flatten().all(|stat| stat.contains(") T "))
            });
        }
    }
}

impl Drop for Guarded {
    fn drop(&mut self) {
        self.kill();
    }
}

/// A TCP port that stays free while its server is down.
///
/// It is below the ports that the system assigns. Other tests skip it, because the UDP port with the same number is taken.
pub(crate) struct Port {
    pub(crate) address: SocketAddr,
    _claim: UdpSocket,
}

impl Port {
    pub(crate) fn reserve() -> Port {
        let try_one = |attempt: u32| {
            let number = 12_000 + RandomState::new().hash_one(attempt) % 20_000;
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, number as u16));
            let _claim = UdpSocket::bind(address).ok()?;
            TcpListener::bind(address).ok()?;
            Some(Port { address, _claim })
        };
        (0..1_000).find_map(try_one).expect("no port is free")
    }
}
