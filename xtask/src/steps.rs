//! Runs commands one after the other and prints one line for each.

use std::env;
use std::fs::{self, File};
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use crate::workspace;

/// The maximum width of a progress line on a terminal.
const WIDTH: usize = 79;

/// The file that names the tests that the current step has repeated.
const REPEATED: &str = "repeated";

/// The steps of one run. The output of each goes to a file, and is printed if the step fails.
pub(crate) struct Steps {
    root: PathBuf,
    program: PathBuf,
    logs: PathBuf,
    began: Instant,
    failed: Vec<String>,
    passed_tests: usize,
    commit_number: usize,
}

impl Steps {
    pub(crate) fn new(root: &Path) -> Result<Self, String> {
        let logs = root.join("target/steps");
        fs::create_dir_all(&logs).map_err(|error| format!("{}: {error}", logs.display()))?;
        Ok(Self {
            root: root.to_owned(),
            program: env::current_exe().map_err(|error| error.to_string())?,
            logs,
            began: Instant::now(),
            failed: Vec::new(),
            passed_tests: 0,
            commit_number: workspace::commit_number(root)?,
        })
    }

    /// Returns a number below `count` that follows from the commit. So a commit gets the same checks on every day.
    pub(crate) fn choice(&self, count: usize) -> usize {
        self.commit_number % count
    }

    /// Runs a command in the root of the workspace, and returns whether it succeeded. `line` is split at spaces, except
    /// between single quotes.
    pub(crate) fn run(&mut self, name: &str, variables: &[(&str, &str)], line: &str) -> bool {
        let began = Instant::now();
        print!("  {name:<44}");
        io::stdout().flush().ok();
        let log = self.logs.join(format!("{}.log", name.replace(' ', "-")));
        let _ = fs::remove_file(self.logs.join(REPEATED));
        let result = self.execute(name, variables, line, &log);
        let repeated = fs::read_to_string(self.logs.join(REPEATED)).unwrap_or_default();
        let seconds = began.elapsed().as_secs_f64();
        let output = fs::read(&log).unwrap_or_default();
        let output = String::from_utf8_lossy(&output);
        self.passed_tests += passed_tests(&output);
        let why = match result {
            Ok(status) if status.success() => {
                println!("{seconds:>7.1} s");
                // A test that passes only after a retry is a defect, too.
                repeated.lines().for_each(|line| println!("    {line}"));
                return true;
            }
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        };
        let variables = variables
            .iter()
            .map(|(name, value)| format!("{name}='{value}' "));
        let command_line: String = variables.chain([line.to_owned()]).collect();
        println!("{seconds:>7.1} s  FAILED\n{repeated}");
        output
            .lines()
            .filter(|line| !line.trim_start().starts_with("PASS ["))
            .for_each(|line| println!("{line}"));
        println!("\n{name}: {why}\nrepeat it with: {}\n", command_line.trim());
        self.failed.push(name.to_owned());
        false
    }

    /// Returns the option that makes Cargo or nextest start tests through `tenure_support::retry`.
    pub(crate) fn with_retries(&self) -> String {
        let (program, report) = (&self.program, self.logs.join(REPEATED));
        format!(r#"--config 'target."cfg(unix)".runner=[{program:?},"retry",{report:?}]'"#)
    }

    fn execute(
        &self,
        name: &str,
        variables: &[(&str, &str)],
        line: &str,
        log: &Path,
    ) -> io::Result<ExitStatus> {
        let words = split(line);
        let output = File::create(log)?;
        let mut command = Command::new(&words[0]);
        // Cargo sets these variables for `cargo xtask`. Build scripts that read them would run again, and many crates would be built twice.
        for (variable, _) in env::vars_os() {
            let name = variable.to_string_lossy();
            if name.starts_with("CARGO_MANIFEST_") || name.starts_with("CARGO_PKG_") {
                command.env_remove(&variable);
            }
        }
        let mut child = command
            .args(&words[1..])
            // Each crate is built once, so the incremental cache would only cost time and gigabytes.
            .env("CARGO_INCREMENTAL", "0")
            .envs(variables.iter().copied())
            .current_dir(&self.root)
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()?;
        let began = Instant::now();
        let terminal = io::stdout().is_terminal();
        loop {
            if let Some(status) = child.try_wait()? {
                if terminal {
                    print!("\r\x1b[K  {name:<44}");
                }
                return Ok(status);
            }
            if terminal {
                let last = fs::read(log).unwrap_or_default();
                let last = String::from_utf8_lossy(&last);
                let last = last.trim_end().lines().next_back().unwrap_or_default();
                let shown = format!("  {name} {} s  {}", began.elapsed().as_secs(), last.trim());
                print!("\r\x1b[K{}", shown.chars().take(WIDTH).collect::<String>());
                io::stdout().flush()?;
            }
            thread::sleep(Duration::from_millis(100));
        }
    }

    /// Prints the time of all steps, and how many tests have passed.
    ///
    /// # Errors
    /// If a step failed.
    pub(crate) fn finish(self) -> Result<(), String> {
        println!(
            "  {:<44}{:>7.1} s",
            "in all",
            self.began.elapsed().as_secs_f64()
        );
        if self.passed_tests > 0 {
            println!("{} tests passed", self.passed_tests);
        }
        match self.failed.is_empty() {
            true => Ok(()),
            false => Err(format!("failed: {}", self.failed.join(", "))),
        }
    }
}

/// Adds up the summaries of nextest and of Cargo. nextest indents those that it only quotes.
fn passed_tests(output: &str) -> usize {
    let is_summary = |line: &&str| {
        line.starts_with("test result: ") || line.trim_start().starts_with("Summary [")
    };
    let count = |line: &str| {
        line.split_once(" passed")?
            .0
            .rsplit(' ')
            .next()?
            .parse::<usize>()
            .ok()
    };
    output.lines().filter(is_summary).filter_map(count).sum()
}

fn split(line: &str) -> Vec<String> {
    line.split('\'')
        .enumerate()
        .flat_map(|(index, part)| match index % 2 {
            0 => part.split_whitespace().map(str::to_owned).collect(),
            _ => vec![part.to_owned()],
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passed_tests_of_both_runners_are_counted_once() {
        let nextest = "    test result: FAILED. 7 passed\n  Summary [ 3.5s] 12 tests run: 11 passed (2 slow), 1 failed";
        let cargo = "test result: ok. 3 passed; 0 failed\ntest result: ok. 4 passed; 0 failed";
        assert_eq!([nextest, cargo].map(passed_tests), [11, 7]);
    }

    #[test]
    fn quoted_arguments_are_not_split() {
        assert_eq!(split("a -E 'b (c)' d"), ["a", "-E", "b (c)", "d"]);
    }
}
