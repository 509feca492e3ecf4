//! Writes messages and events, and formats times, durations and JSON.

use std::io::{self, Write};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::{Duration, SystemTime};

use nix::sys::signal::{SigSet, Signal};
use serde_json::Value;
use tenure_client::internal::timestamp;

use crate::interrupt::with_signals_blocked;
use crate::print::json_line;

/// Writes lines on a separate thread, so that a slow reader does not block the caller.
#[derive(Clone)]
pub(crate) struct LineWriter {
    commands: Sender<WriterCommand>,
}

/// A message to the thread of a [`LineWriter`].
enum WriterCommand {
    Write(String),
    /// Asks the thread to reply with the first write error, or with `Ok` if all earlier lines were
    /// written.
    ReportResult(Sender<Result<(), io::Error>>),
}

/// One JSON object on one line. Unlike a `Value`, it keeps the order of its fields.
pub(crate) struct JsonObject(Vec<String>);

/// Displays a time in the format of RFC 3339, in UTC. `{:#}` includes milliseconds.
pub(crate) struct Timestamp(pub(crate) SystemTime);

impl LineWriter {
    pub(crate) fn start(out: impl Write + Send + 'static) -> io::Result<LineWriter> {
        let (commands, received) = channel();
        let thread = thread::Builder::new().name("tenure-lines".to_owned());
        with_signals_blocked(|| thread.spawn(move || execute_commands(out, &received)))?;
        Ok(LineWriter { commands })
    }

    pub(crate) fn write_line(&self, line: impl Into<String>) {
        // `send` fails only if the writer thread has ended. The error can be ignored here, because
        // `flush` fails in that case too.
        let _ = self.commands.send(WriterCommand::Write(line.into()));
    }

    /// Waits until all lines are written, or until the timeout ends.
    ///
    /// # Errors
    /// Returns the first write error that no call has returned yet, or `TimedOut` if the lines are
    /// not written in time.
    pub(crate) fn flush(&self, timeout: Duration) -> io::Result<()> {
        let (sender, result) = channel();
        let _ = self.commands.send(WriterCommand::ReportResult(sender));
        match result.recv_timeout(timeout) {
            Ok(result) => result,
            Err(RecvTimeoutError::Timeout) => Err(io::ErrorKind::TimedOut.into()),
            Err(RecvTimeoutError::Disconnected) => Err(io::ErrorKind::BrokenPipe.into()),
        }
    }
}

/// Executes the commands of a [`LineWriter`] until the writer is dropped.
fn execute_commands(mut out: impl Write, commands: &Receiver<WriterCommand>) {
    // Block SIGTTOU. Otherwise, with `stty tostop`, writing to the terminal from the background
    // would suspend this process.
    let _ = SigSet::from(Signal::SIGTTOU).thread_block();
    let mut first_error: Option<io::Error> = None;
    let mut unwritten = Vec::new();
    for command in commands {
        match command {
            WriterCommand::Write(mut line) => {
                line.push('\n');
                let result = write_line(&mut out, line.as_bytes(), &mut unwritten);
                first_error = first_error.or(result.err());
            }
            WriterCommand::ReportResult(sender) => {
                let result = match &first_error {
                    Some(error) => Err(error.kind().into()),
                    None => Ok(()),
                };
                // If the caller has timed out, the next one gets the error.
                if sender.send(result).is_ok() {
                    first_error = None;
                }
            }
        }
    }
}

/// A full disk can take part of a line. The rest is kept in `unwritten`, and comes before the next
/// line, so that readers get only whole lines.
fn write_line(out: &mut impl Write, line: &[u8], unwritten: &mut Vec<u8>) -> io::Result<()> {
    drain(out, unwritten)?;
    // Write the whole line in one call, so that it is not interleaved with the output of other
    // processes.
    unwritten.extend_from_slice(line);
    let result = drain(out, unwritten);
    if unwritten.len() == line.len() {
        unwritten.clear();
    }
    result.and_then(|()| out.flush())
}

/// Like `write_all`, but removes what was written from `bytes`.
fn drain(out: &mut impl Write, bytes: &mut Vec<u8>) -> io::Result<()> {
    while !bytes.is_empty() {
        match out.write(bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(count) => drop(bytes.drain(..count)),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

impl JsonObject {
    pub(crate) fn new() -> JsonObject {
        JsonObject(Vec::new())
    }

    pub(crate) fn with(mut self, key: &str, value: impl Into<Value>) -> JsonObject {
        self.0
            .push(format!("{}:{}", Value::from(key), json_line(&value.into())));
        self
    }

    pub(crate) fn finish(self) -> String {
        format!("{{{}}}", self.0.join(","))
    }
}

impl std::fmt::Display for Timestamp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let digits = if f.alternate() { 3 } else { 0 };
        write!(f, "{:.digits$}", timestamp(self.0))
    }
}

/// Formats a duration for people: one whole number and one unit, rounded down.
pub(crate) fn format_duration(duration: Duration) -> String {
    let secs = duration.as_secs();
    match secs {
        0 => format!("{} ms", duration.as_millis()),
        1..=119 => format!("{secs} s"),
        120..=7_199 => format!("{} min", secs / 60),
        7_200..=172_799 => format!("{} h", secs / 3_600),
        _ => format!("{} days", secs / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn line_that_a_full_disk_has_cut_is_completed_before_the_next() {
        let mut unwritten = Vec::new();
        let mut disk = [0; 6];
        let mut room = &mut disk[..];
        write_line(&mut room, b"one\n", &mut unwritten).unwrap();
        write_line(&mut room, b"two\n", &mut unwritten).unwrap_err();
        write_line(&mut room, b"three\n", &mut unwritten).unwrap_err();

        let mut disk = disk.to_vec();
        write_line(&mut disk, b"four\n", &mut unwritten).unwrap();
        assert_eq!(disk, b"one\ntwo\nfour\n");
    }

    #[test]
    fn json_object_is_written_on_one_line() {
        let line = JsonObject::new()
            .with("name", "a\"b\\c\nd\u{7f}é")
            .with("n", 7_u8)
            .with("stale", true)
            .finish();
        let value: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!(value["name"], "a\"b\\c\nd\u{7f}é");
        assert_eq!((&value["n"], &value["stale"]), (&7.into(), &true.into()));
        assert!(!line.contains('\n'));
        assert_eq!(JsonObject::new().finish(), "{}");
    }

    #[test]
    fn machine_readable_time_is_rfc3339_with_milliseconds() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (1_796_000_000_123, "2026-11-30T00:53:20.123Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
        ] {
            let time = UNIX_EPOCH + Duration::from_millis(ms);
            assert_eq!(format!("{:#}", Timestamp(time)), text);
        }
    }

    #[test]
    fn line_writer_tolerates_a_slow_reader_and_reports_write_errors() {
        let (reader, writer) = std::io::pipe().unwrap();
        let lines = LineWriter::start(writer).unwrap();
        let long_line = "x".repeat(1 << 20);
        lines.write_line(long_line);
        lines.write_line("after");
        let error = lines.flush(Duration::from_millis(10)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        drop(reader);
        let error = lines.flush(Duration::from_secs(10)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
    }
}
