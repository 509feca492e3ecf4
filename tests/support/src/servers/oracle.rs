//! Starts a stand-in for Oracle, or uses the real server that `TENURE_TEST_ORACLE` names.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{env, thread};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

/// Holds a URL of the form `oracle://user:password@host:port/service`. The user needs the right to execute `DBMS_LOCK`.
const VARIABLE: &str = "TENURE_TEST_ORACLE";
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/stand-ins/oracle.py");

/// A server. The methods that cause faults or look inside panic on a real one.
pub struct Oracle {
    url: String,
    stand_in: Option<Mutex<StandIn>>,
}

struct StandIn {
    process: Child,
    output: BufReader<ChildStdout>,
    /// The certificate and its key, or nothing.
    tls_files: Vec<PathBuf>,
}

impl Oracle {
    /// Returns the real server if the environment names one, and otherwise starts a stand-in. All tests share the real server, so each
    /// needs names of its own.
    pub fn start() -> Oracle {
        match env::var(VARIABLE) {
            Ok(url) if !url.is_empty() => Oracle {
                url,
                stand_in: None,
            },
            _ => Oracle::start_stand_in(),
        }
    }

    /// Starts a stand-in, even if the environment names a real server.
    pub fn start_stand_in() -> Oracle {
        Oracle::start_with(Vec::new())
    }

    /// Starts a stand-in that speaks only TLS. Both files are in PEM format.
    pub fn start_stand_in_with_tls(certificate: &Path, key: &Path) -> Oracle {
        Oracle::start_with(vec![certificate.into(), key.into()])
    }

    fn start_with(tls_files: Vec<PathBuf>) -> Oracle {
        let mut stand_in = StandIn::launch(0, tls_files);
        let port = stand_in.read_line();
        Oracle {
            url: format!("oracle://tenure:secret@127.0.0.1:{port}/FREEPDB1"),
            stand_in: Some(Mutex::new(stand_in)),
        }
    }

    /// Returns whether the server is a stand-in.
    pub fn is_stand_in(&self) -> bool {
        self.stand_in.is_some()
    }

    /// Returns the URL. That of a stand-in has no parameters.
    pub fn url(&self) -> String {
        self.url.clone()
    }

    /// Returns the URL for a relay on this loopback port.
    pub fn url_at(&self, port: u16) -> String {
        let host = format!("@{}/", self.host_and_port());
        self.url.replace(&host, &format!("@127.0.0.1:{port}/"))
    }

    /// Returns the address to which a relay must forward.
    pub fn address(&self) -> SocketAddr {
        let mut addresses = self.host_and_port().to_socket_addrs().unwrap();
        addresses.next().unwrap()
    }

    /// Returns the port.
    pub fn port(&self) -> u16 {
        self.address().port()
    }

    fn host_and_port(&self) -> &str {
        let (_, rest) = self.url.split_once('@').expect("the URL has a user");
        rest.split_once('/').expect("the URL has a service").0
    }

    /// Ends all sessions and closes their connections.
    pub fn end_sessions(&self) {
        self.control("end_sessions");
    }

    /// Suspends the server. The system still accepts connections for it.
    pub fn freeze(&self) {
        let process = Pid::from_child(&self.stand_in().process);
        kill_process(process, Signal::STOP).unwrap();
        waitpid(Some(process), WaitOptions::UNTRACED).unwrap();
    }

    /// Resumes the server after [`freeze`](Oracle::freeze).
    pub fn resume(&self) {
        kill_process(Pid::from_child(&self.stand_in().process), Signal::CONT).unwrap();
    }

    /// Kills the server with `SIGKILL`.
    pub fn kill(&self) {
        self.stand_in().kill();
    }

    /// Kills the server if it runs, and starts it again on the same port.
    pub fn restart(&self) {
        let mut stand_in = self.stand_in();
        stand_in.kill();
        *stand_in = StandIn::launch(self.port(), stand_in.tls_files.clone());
        stand_in.read_line();
    }

    /// Runs a command of the class `Control` in the stand-in's script, and returns its result.
    pub fn control(&self, command: &str) -> String {
        let mut stand_in = self.stand_in();
        writeln!(stand_in.process.stdin.as_ref().unwrap(), "{command}").unwrap();
        stand_in.read_line()
    }

    /// Returns the number of `sessions` or `waiters`, or of all `allocations`, `requests` or implicit `commits` so far.
    pub fn count(&self, what: &str) -> usize {
        self.control(&format!("count {what}")).parse().unwrap()
    }

    /// Waits until a [`count`](Oracle::count) meets a condition.
    pub fn wait_for_count(&self, what: &str, condition: impl Fn(usize) -> bool) {
        let until = Instant::now() + Duration::from_secs(60);
        while !condition(self.count(what)) {
            assert!(Instant::now() < until, "{} {what}", self.count(what));
            thread::sleep(Duration::from_millis(5));
        }
    }

    fn stand_in(&self) -> MutexGuard<'_, StandIn> {
        let stand_in = self.stand_in.as_ref().expect("this needs a stand-in");
        stand_in.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl StandIn {
    /// Starts the script. It prints its port when it is ready.
    fn launch(port: u16, tls_files: Vec<PathBuf>) -> StandIn {
        let mut python = crate::installed::python::command().unwrap();
        python.args([SCRIPT, &port.to_string()]).args(&tls_files);
        python.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = python.spawn().unwrap();
        StandIn {
            output: BufReader::new(process.stdout.take().unwrap()),
            process,
            tls_files,
        }
    }

    fn read_line(&mut self) -> String {
        let mut line = String::new();
        let length = self.output.read_line(&mut line).unwrap();
        assert!(length > 0, "the stand-in for Oracle has ended");
        line.trim_end().to_owned()
    }

    fn kill(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Drop for StandIn {
    fn drop(&mut self) {
        self.kill();
    }
}
