//! Starts a stand-in for SQL Server: `stand-ins/sql_server.py`.
//!
//! If the variable `TENURE_TEST_SQLSERVER` holds the URL of a real server, that program only relays to it. So tests can end sessions and
//! freeze the server in both cases. All tests then share one database, so each should use names of its own.

use std::env;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Stdio};
use std::sync::Mutex;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use tempfile::TempDir;
use tenure_blocking::Config;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/stand-ins/sql_server.py");

/// A server on a free port of 127.0.0.1.
///
/// The stand-in has the user `tenure` with the password `secret`, and the databases `tenure`, `other` and `secondary`. The last one is
/// read-only.
pub struct SqlServer {
    process: Mutex<Process>,
    folder: TempDir,
    options: Vec<String>,
    port: u16,
    /// The user and the password, as a URL has them.
    login: String,
    database: String,
}

struct Process {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl SqlServer {
    /// Starts the stand-in, or a relay to the real server.
    pub fn start() -> SqlServer {
        let Ok(url) = env::var("TENURE_TEST_SQLSERVER") else {
            return SqlServer::stand_in(&[]);
        };
        let config = Config::from_url(&url).unwrap();
        let url = config.database().unwrap();
        let setting = |name| {
            let value = url.setting(name);
            value.unwrap_or_else(|| panic!("TENURE_TEST_SQLSERVER names no {name}"))
        };
        let encoded = |name| String::from_iter(setting(name).bytes().map(encode));
        let mut server = SqlServer::stand_in(&["--relay", setting("host"), setting("port")]);
        server.login = format!("{}:{}", encoded("user"), encoded("password"));
        server.database = encoded("database");
        server
    }

    /// Starts the stand-in with options of its script, even if there is a real server.
    pub fn stand_in(options: &[&str]) -> SqlServer {
        let folder = tempfile::tempdir().unwrap();
        let options: Vec<String> = options.iter().map(|option| (*option).to_owned()).collect();
        let (process, port) = Process::start(folder.path(), 0, &options);
        SqlServer {
            process: Mutex::new(process),
            folder,
            options,
            port,
            login: "tenure:secret".to_owned(),
            database: "tenure".to_owned(),
        }
    }

    /// Returns the port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the URL. It has a parameter, so add others with `&`.
    pub fn url(&self) -> String {
        self.url_at(self.port)
    }

    /// Returns the URL for a relay on another port of 127.0.0.1.
    pub fn url_at(&self, port: u16) -> String {
        let (login, database) = (&self.login, &self.database);
        format!("sqlserver://{login}@127.0.0.1:{port}/{database}?tls=encrypt-only")
    }

    /// Returns the PEM files with the stand-in's certificate and its key. The certificate is valid for `localhost` and 127.0.0.1.
    pub fn certificate(&self) -> [PathBuf; 2] {
        ["certificate.pem", "key.pem"].map(|name| self.folder.path().join(name))
    }

    /// Ends the sessions of all clients.
    pub fn end_sessions(&self) {
        self.command("end");
    }

    /// Returns the number of open connections.
    pub fn connections(&self) -> usize {
        self.command("connections").parse().unwrap()
    }

    /// Makes the stand-in release a lock in the database `tenure`. Its holder keeps its session.
    pub fn forget(&self, name: &str) {
        self.command(&format!("forget {name}"));
    }

    /// Makes the stand-in's next `sp_getapplock` lock nothing, and return `status`. Before that, it raises `error`, if there is one.
    pub fn fail_next_lock(&self, status: i32, error: Option<u32>) {
        self.command(&format!("fail {status} {}", error.unwrap_or(0)));
    }

    /// Suspends the server. Connections stay open, and new ones get no reply.
    pub fn freeze(&self) {
        let pid = self.signal(Signal::STOP);
        waitpid(Some(pid), WaitOptions::UNTRACED).unwrap();
    }

    /// Lets the server continue after [`freeze`](SqlServer::freeze).
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Kills the server with `SIGKILL`.
    pub fn kill(&self) {
        self.process.lock().unwrap().kill();
    }

    /// Kills the server if it is running, and starts it again on the same port.
    pub fn restart(&self) {
        let mut process = self.process.lock().unwrap();
        process.kill();
        *process = Process::start(self.folder.path(), self.port, &self.options).0;
    }

    fn signal(&self, signal: Signal) -> Pid {
        let pid = Pid::from_child(&self.process.lock().unwrap().child);
        kill_process(pid, signal).unwrap();
        pid
    }

    fn command(&self, line: &str) -> String {
        let mut process = self.process.lock().unwrap();
        writeln!(process.child.stdin.as_mut().unwrap(), "{line}").unwrap();
        process.read_line()
    }
}

impl Process {
    /// Returns the process and its port, once it listens.
    fn start(folder: &Path, port: u16, options: &[String]) -> (Process, u16) {
        let mut python = crate::installed::python::command().unwrap();
        python.arg(SCRIPT).arg(folder).arg(port.to_string());
        python.args(options).stdin(Stdio::piped());
        let mut child = python.stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let mut process = Process { child, output };
        let port = process.read_line().parse().unwrap();
        (process, port)
    }

    fn read_line(&mut self) -> String {
        let mut line = String::new();
        self.output.read_line(&mut line).unwrap();
        assert!(!line.is_empty(), "the stand-in for SQL Server has ended");
        line.trim_end().to_owned()
    }

    fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

fn encode(byte: u8) -> String {
    format!("%{byte:02X}")
}
