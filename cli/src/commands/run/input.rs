//! The standard input of a command that runs more than once. A run that reads nothing can succeed.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{FileType, fstat};
use rustix::io::{ioctl_fionread, retry_on_intr};

use crate::exit::ExitError;

/// Some shells and supervisors use sockets as pipes.
pub(super) fn is_pipe(file: impl AsFd) -> bool {
    let kind = fstat(file).map(|it| FileType::from_raw_mode(it.st_mode));
    matches!(kind, Ok(FileType::Fifo | FileType::Socket))
}

/// Knows whether a pipe on standard input has had data, which only one run can read. An idle pipe
/// is fine, because supervisors leave one.
pub(super) struct PipeWatch(Arc<AtomicBool>);

impl PipeWatch {
    /// Puts another pipe between the input and the command, which could otherwise read late data
    /// unseen.
    pub(super) fn start() -> io::Result<PipeWatch> {
        let has_data = |pipe: &File| ioctl_fionread(pipe).is_ok_and(|count| count > 0);
        let has_had_data = Arc::new(AtomicBool::new(false));
        if is_pipe(io::stdin()) {
            let mut input = File::from(io::stdin().as_fd().try_clone_to_owned()?);
            has_had_data.store(has_data(&input), Ordering::SeqCst);
            let (reader, mut writer) = io::pipe()?;
            nix::unistd::dup2_stdin(reader)?;
            let has_had_data = Arc::clone(&has_had_data);
            let relay = move || loop {
                retry_on_intr(|| poll(&mut [PollFd::new(&input, PollFlags::IN)], None))?;
                has_had_data.fetch_or(has_data(&input), Ordering::SeqCst);
                match io::copy(&mut input, &mut writer) {
                    // The writer of the pipe may have made it non-blocking.
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    ended => break ended,
                }
            };
            let thread = thread::Builder::new().name("tenure-input".to_owned());
            thread.spawn(relay)?;
        }
        Ok(PipeWatch(has_had_data))
    }

    pub(super) fn check(&self) -> Result<(), ExitError> {
        match self.0.load(Ordering::SeqCst) {
            false => Ok(()),
            true => Err(ExitError::usage(
                "standard input is a pipe with data, which only one run could read; move the \
                 pipeline into the job, as in -- bash -o pipefail -c 'LINE', or add < FILE, or \
                 < /dev/null if the job needs no input",
            )),
        }
    }
}

/// Seeks in standard input, if that is a file, and returns the new position.
pub(super) fn seek_input(to: SeekFrom) -> Option<u64> {
    let mut input = File::from(io::stdin().as_fd().try_clone_to_owned().ok()?);
    input.metadata().ok().filter(|it| it.is_file())?;
    input.seek(to).ok()
}

/// Goes back to the start of standard input, which must be a file. The caller of `tenure` may share
/// the position, so the file is opened anew where that is possible.
pub(super) fn rewind_input() {
    let flags = fcntl(io::stdin(), FcntlArg::F_GETFL).map(OFlag::from_bits_truncate);
    let is_writable = flags.is_ok_and(|flags| flags.contains(OFlag::O_RDWR));
    let mut options = File::options();
    if let Ok(file) = options
        .read(true)
        .write(is_writable)
        .open("/proc/self/fd/0")
    {
        let _ = nix::unistd::dup2_stdin(file);
    }
    seek_input(SeekFrom::Start(0));
}
