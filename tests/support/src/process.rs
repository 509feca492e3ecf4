//! Starts, freezes, kills and restarts a process that never outlives its test.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Mutex;
use std::time::Duration;

pub use rustix::process::Signal;
use rustix::process::{Pid, kill_process};

use crate::{Failure, Folder, eventually, locked, wait_until};

const START_TIMEOUT: Duration = Duration::from_mins(2);

/// Waits for a line before it executes the program, so the program never runs without its watcher.
const START: &str = r#"read go && exec "$@""#;

/// Ends the program and removes its folder when the input ends, which it does with the test.
///
/// A parent-death signal is not suitable: it is sent when the *thread* that started the child ends.
const WATCH: &str = r#"trap '' INT TERM HUP; read end; kill -"$1" "$2"; kill -CONT "$2"; sleep 0.5; rm -rf -- "$3""#;

type IsReady = Box<dyn Fn(&Process) -> bool + Send + Sync>;

/// How a process is started.
pub struct Launch {
    /// Takes the arguments and the environment. By default, both outputs go to the log.
    pub command: Command,
    /// The signal that ends the process at once. Default: `SIGKILL`.
    pub kill_signal: Signal,
    folder: Folder,
}

impl Launch {
    /// Prepares to run a program in a folder, with its log in the file `log`.
    pub fn new(program: impl AsRef<OsStr>, folder: &Folder) -> Launch {
        let path = folder.path().join("log");
        let log = || {
            File::options()
                .create(true)
                .append(true)
                .open(&path)
                .unwrap()
        };
        let mut command = Command::new("/bin/sh");
        command.args(["-c", START, "sh"]).arg(program);
        command.current_dir(folder.path());
        command.stdin(Stdio::piped()).stdout(log()).stderr(log());
        // A signal to the process group of the test must reach neither the child nor its watcher.
        command.process_group(0);
        Launch {
            command,
            kill_signal: Signal::KILL,
            folder: folder.clone(),
        }
    }

    /// Starts the process. Now and after each restart, waits until `is_ready` returns `true`.
    ///
    /// # Errors
    /// If the process ends before it is ready, or takes too long. The error has its log.
    pub fn start(
        mut self,
        is_ready: impl Fn(&Process) -> bool + Send + Sync + 'static,
    ) -> Result<Process, Failure> {
        let process = Process {
            running: Mutex::new(self.spawn()?),
            is_ready: Box::new(is_ready),
            folder: self.folder.clone(),
            launch: Mutex::new(Box::new(self)),
        };
        process.wait_until_ready()?;
        Ok(process)
    }

    fn spawn(&mut self) -> Result<Running, Failure> {
        File::create(self.folder.path().join("log"))?;
        let child = self.command.spawn()?;
        let watcher = Command::new("/bin/sh")
            .args(["-c", WATCH, "sh"])
            .args([
                self.kill_signal.as_raw().to_string(),
                child.id().to_string(),
            ])
            .arg(self.folder.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()?;
        child
            .stdin
            .as_ref()
            .expect("it is piped")
            .write_all(b"go\n")?;
        Ok(Running {
            child,
            watcher,
            frozen: Vec::new(),
        })
    }
}

/// A process of a test. It is killed on drop, and by a watcher if the test itself is killed.
///
/// Every server dereferences to its process, so all of them have these methods.
pub struct Process {
    running: Mutex<Running>,
    launch: Mutex<Box<Launch>>,
    is_ready: IsReady,
    folder: Folder,
}

struct Running {
    child: Child,
    watcher: Child,
    frozen: Vec<u32>,
}

impl Process {
    /// Returns the process id.
    pub fn pid(&self) -> u32 {
        locked(&self.running).child.id()
    }

    /// Returns the folder in which the process runs.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Returns what the process has logged since its last start.
    pub fn log(&self) -> String {
        let log = fs::read(self.folder().join("log")).unwrap_or_default();
        String::from_utf8_lossy(&log).into_owned()
    }

    /// Writes a line to the input.
    pub fn tell(&self, line: &str) {
        let running = locked(&self.running);
        writeln!(running.child.stdin.as_ref().unwrap(), "{line}").unwrap();
    }

    /// Writes a line to the input, and returns the next line of the output, which must be piped.
    pub fn ask(&self, line: &str) -> String {
        let child = &mut locked(&self.running).child;
        writeln!(child.stdin.as_ref().unwrap(), "{line}").unwrap();
        let answer = BufReader::new(child.stdout.as_mut().unwrap())
            .lines()
            .next();
        answer
            .unwrap_or_else(|| panic!("no answer to {line}: {}", self.log()))
            .unwrap()
    }

    /// Closes the input.
    pub fn close_input(&self) {
        locked(&self.running).child.stdin = None;
    }

    /// Returns the exit status, if the process has ended.
    pub fn ended(&self) -> Option<ExitStatus> {
        let mut running = locked(&self.running);
        let status = running.child.try_wait().unwrap()?;
        // From now on, another process may get the id.
        let _ = running.watcher.kill();
        let _ = running.watcher.wait();
        Some(status)
    }

    /// Waits until the process ends.
    #[track_caller]
    pub fn wait(&self, within: Duration) -> ExitStatus {
        let has_ended = eventually(within, || self.ended().is_some());
        assert!(has_ended, "a process does not end\n{}", self.log());
        self.ended().unwrap()
    }

    /// Sends a signal, unless the process has ended.
    pub fn signal(&self, which: Signal) {
        if self.ended().is_none() {
            signal(self.pid(), which);
        }
    }

    /// Suspends or resumes the process and its children. Their sockets stay open.
    pub fn freeze(&self, on: bool) {
        assert!(!on || self.ended().is_none(), "the process has ended");
        let Running { child, frozen, .. } = &mut *locked(&self.running);
        if !on {
            return frozen.drain(..).for_each(|id| signal(id, Signal::CONT));
        }
        // The parent is first, so that it starts no further child.
        suspend(child.id());
        frozen.push(child.id());
        frozen.extend(children(child.id()).inspect(|id| suspend(*id)));
    }

    /// Ends the process at once, as in a crash. Its folder stays.
    pub fn kill(&self) {
        self.signal(locked(&self.launch).kill_signal);
        self.freeze(false);
        let _ = locked(&self.running).child.wait();
        self.ended();
    }

    /// Kills the process if it runs, starts it again, and waits until it is ready.
    pub fn restart(&self) {
        self.restart_with(&[]);
    }

    /// Restarts the process, from now on with these further arguments.
    pub fn restart_with(&self, arguments: &[&str]) {
        self.kill();
        let mut launch = locked(&self.launch);
        launch.command.args(arguments);
        *locked(&self.running) = launch.spawn().unwrap();
        drop(launch);
        self.wait_until_ready().unwrap();
    }

    fn wait_until_ready(&self) -> Result<(), Failure> {
        let mut is_ready = false;
        eventually(START_TIMEOUT, || {
            is_ready = (self.is_ready)(self);
            is_ready || self.ended().is_some()
        });
        match self.ended() {
            _ if is_ready => Ok(()),
            Some(status) => Err(format!("no start: {status}\n{}", self.log()).into()),
            None => Err(format!("no start in time\n{}", self.log()).into()),
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

impl std::fmt::Debug for Process {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "process {}", self.pid())
    }
}

/// Sends a signal to the process with this id, if it still exists.
pub fn signal(id: u32, which: Signal) {
    let _ = kill_process(Pid::from_raw(id.cast_signed()).unwrap(), which);
}

fn suspend(id: u32) {
    signal(id, Signal::STOP);
    // A thread stops only when it is next scheduled. A child that has just exited stays a zombie.
    wait_until("a process is suspended", || {
        let mut threads = stats(format!("/proc/{id}/task"));
        threads.all(|(_, stat)| stat.starts_with(['T', 'Z']))
    });
}

fn children(parent: u32) -> impl Iterator<Item = u32> {
    let parent = parent.to_string();
    let all = stats("/proc".to_owned());
    all.filter_map(move |(id, stat)| (stat.split(' ').nth(1)? == parent).then_some(id))
}

/// Returns the id of each process or thread in a folder, and its `stat` line from the state on.
fn stats(folder: String) -> impl Iterator<Item = (u32, String)> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter_map(|entry| {
        let id = entry.file_name().to_str()?.parse().ok()?;
        let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
        Some((id, stat.rsplit_once(") ")?.1.to_owned()))
    })
}
