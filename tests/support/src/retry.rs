//! Runs a test program, and repeats its failed tests if they only ran out of time.
//!
//! The name of a test does not count, only how it failed. Any failure that is not known to be a
//! matter of time is final. So a second holder fails the run, whichever assertion has seen it.

pub mod forge;

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use crate::process::{Signal, signal};
use crate::wait::OUT_OF_TIME;

/// If this stands anywhere in the output of a failed program, nothing is repeated.
pub(crate) const VIOLATION: &str = "VIOLATION: ";

const TRIES: usize = 3;

/// A program that takes longer is stuck.
const TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// How the failures begin that a busy machine can cause: the marked ones, and an unexpected error
/// of one of these variants. An error leaves its process only as its `Debug` form.
const MATTERS_OF_TIME: [&str; 6] = [
    OUT_OF_TIME,
    "TimedOut {",
    "Unavailable(",
    "Err(Unavailable(",
    "OutcomeUnknown(",
    "Lost(Lost { cause: Expired",
];

/// Failures that only pass on the panic of another thread, which has its own message.
const ECHOES: [&str; 3] = [
    "a scoped thread panicked",
    "Any { .. }",
    "JoinError::Panic(",
];

/// Returns whether all tests have passed. Appends a line to `report` for each repetition.
pub fn run(program: &str, arguments: &[&str], report: &Path) -> io::Result<bool> {
    match arguments.contains(&"--list") {
        true => Ok(Command::new(program).args(arguments).status()?.success()),
        false => run_at_most(TRIES, program, arguments, report),
    }
}

fn run_at_most(tries: usize, program: &str, arguments: &[&str], report: &Path) -> io::Result<bool> {
    let (has_passed, output) = run_once(program, arguments)?;
    if has_passed {
        // A name that selects no test must not turn a failure into a success.
        return Ok(tries == TRIES || output.contains(". 1 passed;"));
    }
    let Some(tests) = late_tests(&output).filter(|_| tries > 1) else {
        return Ok(false);
    };
    for (test, why) in tests {
        let mut file = File::options().create(true).append(true).open(report)?;
        file.write_all(format!("REPEATED {test}: {why:.200}\n").as_bytes())?;
        let alone = [test, "--exact", "--include-ignored", "--nocapture"];
        if !run_at_most(tries - 1, program, &alone, report)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns whether the program has succeeded, and both its outputs, which are also printed.
fn run_once(program: &str, arguments: &[&str]) -> io::Result<(bool, String)> {
    let (reader, writer) = io::pipe()?;
    let mut child = Command::new(program)
        .args(arguments)
        .stdout(writer.try_clone()?)
        .stderr(writer)
        .spawn()?;
    let (sender, lines) = mpsc::channel();
    thread::spawn(move || {
        for line in BufReader::new(reader).split(b'\n').map_while(Result::ok) {
            let line = String::from_utf8_lossy(&line).into_owned() + "\n";
            print!("{line}");
            let _ = sender.send(line);
        }
    });
    let (id, (running, end)) = (child.id(), mpsc::channel::<()>());
    thread::spawn(move || {
        if end.recv_timeout(TIMEOUT) == Err(mpsc::RecvTimeoutError::Timeout) {
            println!("the program hangs");
            signal(id, Signal::KILL);
        }
    });
    let status = child.wait()?;
    drop(running);
    if status.code().is_none() {
        println!("the program has ended with {status}");
    }
    // A process that the test has left behind can keep the pipe open.
    let lines = std::iter::from_fn(|| lines.recv_timeout(Duration::from_secs(5)).ok());
    Ok((status.success(), lines.collect()))
}

/// Returns the failed tests with their reasons, if every failure in the output is a matter of time.
fn late_tests(output: &str) -> Option<Vec<(&str, &str)>> {
    let is_late = |why: &str| MATTERS_OF_TIME.iter().any(|start| why.starts_with(start));
    let (details, summary) = output.rsplit_once("\nfailures:\n")?;
    let tests = Vec::from_iter(summary.lines().map_while(|line| line.strip_prefix("    ")));
    let is_complete = summary.contains(&format!("; {} failed;", tests.len()));
    if !is_complete || output.contains(VIOLATION) || !failures(output).all(is_late) {
        return None;
    }
    let with_reason = |test| {
        let mut sections = details.split("\n---- ");
        let own = match tests.len() {
            1 => details,
            _ => sections.find(|section| section.starts_with(&format!("{test} ")))?,
        };
        Some((test, failures(own).next()?))
    };
    tests.iter().copied().map(with_reason).collect()
}

/// Returns the first line of each panic and of each returned error, in any thread or process.
fn failures(output: &str) -> impl Iterator<Item = &str> {
    let lines = [""].into_iter().chain(output.lines()).zip(output.lines());
    let messages = lines.filter_map(|(last, line)| {
        let message = match last.contains(" panicked at ") {
            true => line,
            false => {
                line.split_once("test panicked: ")
                    .or(line.split_once("Error: "))?
                    .1
            }
        };
        let error = message.strip_prefix("called `Result::unwrap()` on an `Err` value: ");
        Some(error.unwrap_or(message).trim_start_matches('"'))
    });
    messages.filter(|message| !ECHOES.iter().any(|echo| message.starts_with(echo)))
}

/// Returns the result of a test with its own harness, in the form that the standard one prints.
pub fn verdict<E: From<String>>(result: Result<(), crate::Failure>) -> Result<(), E> {
    result.map_err(|why| format!("Error: {why:?}").into())
}
