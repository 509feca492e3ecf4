//! The guard process, which kills the command if `tenure` itself is killed.
//!
//! The guard process creates a process group, which the command joins later. This lets `tenure` move the group to the foreground of the
//! terminal before the command starts. The command can then read input at once. While the guard process lives, the system cannot reuse the
//! group's ID.
//!
//! The guard process reads from a pipe. Only `tenure` has the other end of this pipe, so the pipe closes when `tenure` dies for any reason.
//! The guard process then kills its group, including itself. After a normal run, `tenure` kills the guard process.

use std::env;
#[cfg(target_os = "linux")]
use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read as _, Write as _};
#[cfg(target_os = "linux")]
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use rustix::process::{Pid, Signal, kill_current_process_group, kill_process};

const GUARD_PROCESS_NAME: &str = "tenure-guard";

/// A handle to the guard process.
pub(super) struct GuardProcess {
    child: Child,
    /// Whether the guard process has ended and was reaped. After that, the system may reuse its process ID.
    is_reaped: bool,
}

impl GuardProcess {
    /// Starts the guard process in a new process group. Waits until the guard process has set itself up to ignore signals.
    pub(super) fn start() -> io::Result<GuardProcess> {
        let mut child = Command::new(executable_path()?)
            .arg0(GUARD_PROCESS_NAME)
            .arg(GUARD_PROCESS_NAME)
            .env_clear()
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()?;
        let ready = child.stdout.take().map(|mut out| out.read_exact(&mut [0]));
        let guard_process = GuardProcess {
            child,
            is_reaped: false,
        };
        match ready {
            Some(Ok(())) => Ok(guard_process),
            _ => {
                guard_process.kill();
                Err(io::Error::other("the guard process did not start"))
            }
        }
    }

    /// Returns the ID of the guard process, which is also the ID of its group.
    pub(super) fn id(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Tells the guard process to kill `process` when `tenure` dies, even if `process` is not in the guard's process group.
    pub(super) fn register_process_to_kill(&mut self, process: Pid) -> io::Result<()> {
        let pipe = self.child.stdin.as_mut();
        let pipe = pipe.ok_or(io::ErrorKind::BrokenPipe)?;
        writeln!(pipe, "{}", process.as_raw_nonzero())
    }

    /// Records that the guard process has ended and was reaped.
    pub(super) fn mark_as_reaped(&mut self) {
        self.is_reaped = true;
    }

    /// Kills the guard process, unless it has already ended.
    pub(super) fn kill(mut self) {
        if !self.is_reaped {
            let _ = kill_process(self.id(), Signal::KILL);
            let _ = self.child.wait();
        }
    }
}

/// Returns the path of this program's executable.
fn executable_path() -> io::Result<PathBuf> {
    // This link leads to the running program, even if its file was replaced by a newer version.
    let link = Path::new("/proc/self/exe");
    if link.exists() {
        return Ok(link.to_owned());
    }
    // Without /proc, ask the kernel for the path that was used to start this program.
    #[cfg(target_os = "linux")]
    {
        let path = OsStr::from_bytes(rustix::param::linux_execfn().to_bytes());
        std::path::absolute(path)
    }
    #[cfg(not(target_os = "linux"))]
    env::current_exe()
}

/// If this process was started as the guard process, calls [`guard_process_main`] and exits. Otherwise returns at once.
pub(crate) fn run_if_guard_process() {
    let mut arguments = env::args_os();
    if arguments
        .next()
        .is_some_and(|argument| argument == GUARD_PROCESS_NAME)
        && arguments
            .next()
            .is_some_and(|argument| argument == GUARD_PROCESS_NAME)
    {
        guard_process_main();
        std::process::exit(0);
    }
}

/// Waits until `tenure` has died, and then kills the command.
fn guard_process_main() {
    close_inherited_files();
    ignore_signals();
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::set_name(c"tenure-guard");
    let mut out = io::stdout();
    if out.write_all(b"!").and_then(|()| out.flush()).is_err() {
        return;
    }
    let mut line = String::new();
    let _ = io::stdin().read_line(&mut line);
    let process = line.trim().parse().ok().and_then(Pid::from_raw);
    let process = process.map(WatchedProcess::new);
    // Block until `tenure` dies, which closes the pipe.
    let _ = io::stdin().read_to_end(&mut Vec::new());
    if let Some(process) = process {
        process.kill();
    }
    let _ = kill_current_process_group(Signal::KILL);
}

/// A handle to the process of the user's command. If `tenure` dies, this handle is used to kill the command, even if the command has left
/// its process group.
///
/// On Linux, this type stores a pidfd instead of a process ID, because the system can reuse a process ID for another process.
#[cfg(target_os = "linux")]
struct WatchedProcess(Option<std::os::fd::OwnedFd>);

#[cfg(not(target_os = "linux"))]
struct WatchedProcess(Pid);

#[cfg(target_os = "linux")]
impl WatchedProcess {
    fn new(process: Pid) -> WatchedProcess {
        WatchedProcess(
            rustix::process::pidfd_open(process, rustix::process::PidfdFlags::empty()).ok(),
        )
    }

    fn kill(self) {
        if let Some(process) = self.0 {
            let _ = rustix::process::pidfd_send_signal(process, Signal::KILL);
        }
    }
}

#[cfg(not(target_os = "linux"))]
impl WatchedProcess {
    fn new(process: Pid) -> WatchedProcess {
        WatchedProcess(process)
    }

    fn kill(self) {
        let _ = kill_process(self.0, Signal::KILL);
    }
}

/// Closes all inherited file descriptors except the standard streams. Otherwise the guard process could keep a pipe open, and the program
/// that reads from the pipe would not see end-of-file.
fn close_inherited_files() {
    let Ok(entries) = fs::read_dir("/dev/fd") else {
        return;
    };
    let descriptors = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let descriptors: Vec<i32> = descriptors.filter(|descriptor| *descriptor > 2).collect();
    for descriptor in descriptors {
        // Ignore errors: the list includes the descriptor that `read_dir` used, which is already closed.
        let _ = nix::unistd::close(descriptor);
    }
}

/// Ignores all signals that a process can ignore. `tenure` sends signals to the command's whole process group, and the guard process must
/// survive them.
fn ignore_signals() {
    for signal in 1..32 {
        if !signal_hook::consts::FORBIDDEN.contains(&signal) {
            let _ = signal_hook::flag::register(signal, Arc::new(AtomicBool::new(false)));
        }
    }
}
