//! A child process that never outlives the test, however the test ends.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio, id};
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::process::{Pid, Signal, kill_process};

/// A process started by a test. Dropping it kills the process.
///
/// If the test process is killed, no `Drop` runs. A watcher then kills the child and removes its folder. The watcher is a shell that waits
/// for the end of a pipe from the test process.
///
/// A parent-death signal is not suitable: it is sent when the *thread* that started the child ends, and tests run on threads.
#[derive(Debug)]
pub struct Process {
    child: Child,
    watcher: Child,
}

impl Process {
    /// Starts a program in a folder, which is removed if the test process is killed.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn start(program: &str, arguments: &[String], folder: &Path) -> io::Result<Self> {
        // The child waits for a line before it executes the program, so the program never runs without its watcher.
        let mut child = Command::new("sh")
            .args(["-c", "read go && exec \"$@\" </dev/null", "sh", program])
            .args(arguments)
            .current_dir(folder)
            .env("LC_ALL", "C")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            // A signal to the process group of the test must reach neither the child nor its watcher.
            .process_group(0)
            .spawn()?;
        let watched = Command::new("sh")
            .args([
                "-c",
                "trap '' INT TERM HUP; read word; kill -9 \"$1\"; sleep 0.1; rm -rf -- \"$2\"",
                "sh",
                &child.id().to_string(),
            ])
            .arg(folder)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn();
        let watcher = match watched {
            Ok(watcher) => watcher,
            Err(error) => {
                child.kill().and_then(|()| child.wait()).ok();
                return Err(error);
            }
        };
        let mut process = Self { child, watcher };
        let mut input = process.child.stdin.take().expect("it is piped");
        input.write_all(b"go\n")?;
        Ok(process)
    }

    /// Returns the process ID.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the exit status, if the process has ended.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Sends a signal to the process.
    ///
    /// # Errors
    /// If the process no longer exists.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        let pid = i32::try_from(self.pid()).ok().and_then(Pid::from_raw);
        let pid = pid.ok_or_else(|| io::Error::other("no such process id"))?;
        Ok(kill_process(pid, signal)?)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Kill the watcher first. After the child is reaped, another process may get its ID.
        self.watcher.kill().ok();
        self.watcher.wait().ok();
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

/// A new folder, removed on drop.
#[derive(Debug)]
pub struct Folder(PathBuf);

impl Folder {
    /// Creates a folder. Its name is short, because the path of a Unix socket has a length limit.
    ///
    /// # Errors
    /// If it cannot be created.
    pub fn new() -> io::Result<Self> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        loop {
            let number = NEXT.fetch_add(1, Ordering::Relaxed);
            let path = std::env::temp_dir().join(format!("tenure-{}-{number}", id()));
            match fs::create_dir(&path) {
                Ok(()) => return Ok(Self(path)),
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the path of the folder.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        fs::remove_dir_all(&self.0).ok();
    }
}
