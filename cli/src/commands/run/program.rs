//! Finds the file of the command, and explains why it does not start.

use std::env;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use super::args::RunArgs;
use super::messages::Messages;
use crate::exit::{CANNOT_RUN, ExitError, NOT_FOUND, OS_ERROR};
use crate::text::escape_unprintable;

/// How many bytes of a script's first line Linux reads.
const MAX_FIRST_LINE: u64 = 256;

/// Warns of a command that would not start later, when nobody may be watching.
pub(super) fn warn_if_missing(args: &RunArgs, messages: &Messages) {
    if let Some(program) = missing_program(args) {
        let text = format!("warning: the command `{program}` is missing, which will end this loop");
        messages.print(&text);
    }
}

/// Returns the name of the program if there is no such file.
fn missing_program(args: &RunArgs) -> Option<String> {
    let program = args.program_and_arguments().into_iter().next()?;
    let exists = candidates(&program)?.iter().any(|path| path.exists());
    (!exists).then(|| escape_unprintable(program.as_bytes()))
}

/// Returns the error for a command that did not start, with the exit status that a shell would use.
pub(super) fn explain_spawn_error(error: &io::Error, program: &OsStr, args: &RunArgs) -> ExitError {
    let shown = escape_unprintable(program.as_bytes());
    match Errno::from_io_error(error) {
        Some(Errno::AGAIN | Errno::NOMEM | Errno::MFILE | Errno::NFILE) => ExitError::new(
            OS_ERROR,
            "no-process",
            format!("cannot start a process: {error}"),
        ),
        Some(Errno::NOEXEC) => ExitError::new(
            CANNOT_RUN,
            "cannot-run",
            format!("{shown}: {error}; a script must start with a line such as #!/bin/sh"),
        ),
        _ if error.kind() == ErrorKind::NotFound => {
            // The system reports a missing interpreter as a missing program.
            let mut files = candidates(program).into_iter().flatten();
            let text = match files.find(|path| path.is_file()) {
                Some(file) => format!("command `{shown}` exists, but {}", what_is_missing(&file)),
                // The user may have forgotten the lock's name: `tenure run make all` runs the
                // command `all` under the lock `make`.
                None => {
                    let name = escape_unprintable(args.name.as_bytes());
                    let advice = if Path::new(program).is_file() {
                        "; for the file in this directory, put ./ before its name"
                    } else if shown.contains([' ', '=', '|', '&', ';', '<', '>']) {
                        "; to run a line in a shell, use -c 'LINE'"
                    } else {
                        ""
                    };
                    format!("command `{shown}` was not found (the lock is `{name}`){advice}")
                }
            };
            ExitError::new(NOT_FOUND, "not-found", text)
        }
        _ => ExitError::new(CANNOT_RUN, "cannot-run", format!("{shown}: {error}")),
    }
}

/// Returns the paths that the system tries. Returns `None` if it would use its default `PATH`.
fn candidates(program: &OsStr) -> Option<Vec<PathBuf>> {
    if program.as_bytes().contains(&b'/') {
        return Some(vec![program.into()]);
    }
    let folders = env::var_os("PATH")?;
    let paths = env::split_paths(&folders).map(|folder| folder.join(program));
    Some(paths.collect())
}

fn what_is_missing(file: &Path) -> String {
    // A file that cannot be read gets the general answer.
    let mut start = Vec::new();
    let _ = File::open(file).and_then(|file| file.take(MAX_FIRST_LINE).read_to_end(&mut start));

    match interpreter(&start) {
        Some(path) if path.ends_with(b"\r") => {
            "it has Windows line ends; convert it, for example with dos2unix".to_owned()
        }
        Some(path) => format!(
            "the interpreter in its first line, `{}`, is missing or cannot start",
            escape_unprintable(path)
        ),
        None => {
            "its loader or interpreter is missing; it may be built for another system".to_owned()
        }
    }
}

/// Returns the first word after `#!`. As for the system, a carriage return is part of the word.
fn interpreter(script: &[u8]) -> Option<&[u8]> {
    let first_line = script.split(|byte| *byte == b'\n').next()?;
    let mut words = first_line
        .strip_prefix(b"#!")?
        .split(|byte| matches!(byte, b' ' | b'\t'));
    words.find(|word| !word.is_empty())
}
