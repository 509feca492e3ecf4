//! Writes events for other programs to a file or a file descriptor. Each line is one JSON object.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::time::SystemTime;

use rustix::io::Errno;
use tenure::once::LastRun;

use super::args::RunArgs;
use super::messages::FLUSH_TIMEOUT;
use super::outcome::RunResult;
use super::signals;
use crate::exit::{CANNOT_WRITE, ExitError};
use crate::last_run;
use crate::output::{JsonObject, LineWriter, Timestamp};
use crate::text::{escape_unprintable, unescaped_label};

/// Writes the events of a run. The first event is `acquired`, `refused` or `skipped`, unless the
/// run fails earlier. The last event is `exit`.
///
/// The format is stable: later versions only add fields.
pub(super) struct EventLog {
    lock_name: String,
    /// The path of the file or the number of the descriptor, for error messages.
    destination: String,
    /// `None` if no events were requested.
    writer: Option<LineWriter>,
}

impl EventLog {
    pub(super) fn open(args: &RunArgs) -> Result<EventLog, ExitError> {
        let file = match (&args.events, args.events_fd) {
            (Some(path), _) => Some(OpenOptions::new().append(true).create(true).open(path)),
            (None, Some(number)) => Some(file_from_inherited_descriptor(number)),
            (None, None) => None,
        };
        let destination = match (&args.events, args.events_fd) {
            (Some(path), _) => escape_unprintable(path.as_os_str().as_bytes()),
            (None, number) => format!("descriptor {}", number.unwrap_or_default()),
        };
        let file = file
            .transpose()
            .map_err(|error| event_write_error(&destination, &error))?;
        let writer = file.map(LineWriter::start).transpose();
        Ok(EventLog {
            lock_name: String::from_utf8_lossy(args.name.as_bytes()).into_owned(),
            writer: writer.map_err(ExitError::no_thread)?,
            destination,
        })
    }

    pub(super) fn report(&self, event: &str, fields: impl FnOnce(JsonObject) -> JsonObject) {
        let Some(writer) = &self.writer else {
            return;
        };
        let object = JsonObject::new()
            .with("event", event)
            .with("at", format!("{:#}", Timestamp(SystemTime::now())))
            .with("name", &*self.lock_name);
        writer.write_line(fields(object).finish());
    }

    /// Fails if an earlier event could not be written. Ignores a timeout, which only means that the
    /// reader of the events is slow.
    pub(super) fn check_for_write_errors(&self) -> Result<(), ExitError> {
        match self.flush() {
            Err(error) if error.kind() != io::ErrorKind::TimedOut => {
                Err(event_write_error(&self.destination, &error))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn flush(&self) -> io::Result<()> {
        self.writer
            .as_ref()
            .map_or(Ok(()), |writer| writer.flush(FLUSH_TIMEOUT))
    }

    pub(super) fn report_exit(&self, result: &RunResult) {
        self.report("exit", |object| {
            let object = object
                .with("status", result.process_exit.status())
                .with("reason", result.reason);
            match result.process_exit.signal() {
                None => object,
                Some(signal) => object.with("signal", signals::short_name(signal)),
            }
        });
    }

    /// Reports the run whose record has kept the command from running in its period.
    pub(super) fn report_skip(&self, run: &LastRun) {
        self.report("skipped", |object| {
            let object = object.with("succeeded", run.succeeded);
            let object = match &run.label {
                Some(label) => object.with("ran_by", unescaped_label(label)),
                None => object,
            };
            last_run::times(run).fold(object, |object, (key, time)| object.with(key, time))
        });
    }
}

/// Duplicates the file descriptor from `--events-fd`. Closes the original, unless it is a standard
/// stream.
///
/// Unlike the original descriptor, the duplicate is not inherited by the command. This prevents the
/// command from keeping the event pipe open after `tenure` has exited.
fn file_from_inherited_descriptor(number: i32) -> io::Result<File> {
    let file = match copy_descriptor(number) {
        Ok(duplicate) => duplicate,
        Err(Errno::BADF) => return Err(Errno::BADF.into()),
        // Some systems and sandboxes do not allow `copy_descriptor`. Open `/dev/fd/N` instead,
        // which works for everything except sockets.
        Err(_) => OpenOptions::new()
            .append(true)
            .open(format!("/dev/fd/{number}"))?,
    };
    if number > 2 {
        nix::unistd::close(number)?;
    }
    Ok(file)
}

#[cfg(target_os = "linux")]
fn copy_descriptor(number: i32) -> Result<File, Errno> {
    use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};

    let this_process = pidfd_open(getpid(), PidfdFlags::empty())?;
    pidfd_getfd(this_process, number, PidfdGetfdFlags::empty()).map(File::from)
}

#[cfg(not(target_os = "linux"))]
fn copy_descriptor(_: i32) -> Result<File, Errno> {
    Err(Errno::NOSYS)
}

fn event_write_error(destination: &str, error: &io::Error) -> ExitError {
    ExitError::new(
        CANNOT_WRITE,
        "no-events",
        format!("cannot write events to {destination}: {error}"),
    )
}
