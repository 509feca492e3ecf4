//! Prints messages for people on standard error.

use std::io::{IsTerminal as _, Write as _, stderr};
use std::time::Duration;

use super::args::RunArgs;
use crate::exit::ExitError;
use crate::output::LineWriter;
use crate::secret_arguments::hide_passwords;

/// How long to wait until messages and events are written. Without a timeout, a program that reads
/// them slowly could block `tenure`.
pub(super) const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Prints messages. By default, a successful run is silent unless standard error is a terminal,
/// because cron emails any output of a job.
#[derive(Clone)]
pub(super) struct Messages {
    /// `None` if the writer thread could not be started. In that case, the calling thread prints
    /// the messages.
    writer: Option<LineWriter>,
    is_quiet: bool,
    is_verbose: bool,
}

impl Messages {
    pub(super) fn start(args: &RunArgs) -> Messages {
        Messages {
            writer: LineWriter::start(stderr()).ok(),
            is_quiet: args.quiet,
            is_verbose: !args.quiet && (args.verbose || stderr().is_terminal()),
        }
    }

    /// Returns whether [verbose messages](Messages::print_verbose) are printed.
    pub(super) fn is_verbose(&self) -> bool {
        self.is_verbose
    }

    /// Prints a message if `--verbose` is set or standard error is a terminal. Prints nothing if
    /// `--quiet` is set.
    pub(super) fn print_verbose(&self, text: &str) {
        if self.is_verbose {
            self.print_even_if_quiet(text);
        }
    }

    /// Prints a message unless `--quiet` is set.
    pub(super) fn print(&self, text: &str) {
        if !self.is_quiet {
            self.print_even_if_quiet(text);
        }
    }

    /// Prints a message even if `--quiet` is set.
    pub(super) fn print_even_if_quiet(&self, text: &str) {
        let text = hide_passwords(text);
        match &self.writer {
            Some(writer) => writer.write_line(format!("tenure: {text}")),
            None => drop(writeln!(stderr(), "tenure: {text}")),
        }
    }

    pub(super) fn print_failure(&self, failure: &ExitError) {
        self.print_even_if_quiet(&failure.text);
    }

    pub(super) fn flush(&self) {
        if let Some(writer) = &self.writer {
            // If writing to standard error fails, there is nowhere to report the failure, so ignore
            // it.
            let _ = writer.flush(FLUSH_TIMEOUT);
        }
    }
}
