//! Follows `docs/first-job.md` as a reader does, and compares what the terminals show with the
//! page.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::UNIX_EPOCH;

use tenure_support::Folder;
use tenure_support::wait::LONG;

use crate::harness::open_terminal;

const PAGE: &str = include_str!("../../../docs/first-job.md");
/// The process ID of the first holder on the page.
const HOLDER: &str = "4711";
const STATE_FOLDER: &str = "/home/me/.local/state";

/// A command of the page, and the lines below it.
struct Step {
    command: &'static str,
    output: Vec<&'static str>,
}

fn steps() -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for block in PAGE.split("```").skip(1).step_by(2) {
        for line in block.strip_prefix("console\n").expect(block).lines() {
            match line.strip_prefix("$ ") {
                Some(command) => steps.push(Step {
                    command,
                    output: Vec::new(),
                }),
                None => steps.last_mut().unwrap().output.push(line),
            }
        }
    }
    steps
}

/// A shell command on a terminal of its own.
struct Terminal {
    shell: Child,
    screen: BufReader<File>,
}

impl Terminal {
    fn start(command: &str, state_folder: &Path, time_zone: &str) -> Terminal {
        let programs = Path::new(env!("CARGO_BIN_EXE_tenure")).parent().unwrap();
        let (screen, program_side) = open_terminal();
        let shell = Command::new("sh")
            .args(["-c", command])
            .env_clear()
            .env("PATH", format!("{}:/usr/bin:/bin", programs.display()))
            .env("TENURE_CONFIG_DIR", state_folder)
            .env("XDG_STATE_HOME", state_folder)
            .env("TZ", time_zone)
            .env("NO_COLOR", "1")
            .stdin(Stdio::null())
            .stdout(program_side.try_clone().unwrap())
            .stderr(program_side)
            .spawn()
            .unwrap();
        Terminal {
            shell,
            screen: BufReader::new(screen),
        }
    }

    /// Returns the lines as they appear. They end when all processes have closed the terminal.
    fn lines(&mut self) -> impl Iterator<Item = String> {
        (&mut self.screen).lines().map_while(Result::ok)
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.shell.kill();
        let _ = self.shell.wait();
    }
}

/// Replaces the times, durations and holders in a line, and the spaces that align them.
fn without_times_and_names(line: &str) -> String {
    let mut words: Vec<&str> = Vec::new();
    for word in line.split_whitespace() {
        let after_colon = word.split_once(':').map_or("", |(_, rest)| rest);
        if ["ms", "s", "min"].contains(&word.trim_end_matches([',', ';'])) {
            words.pop();
            words.push("DURATION");
        } else if after_colon.parse::<u32>().is_ok() {
            words.push("HOLDER");
        } else if after_colon.ends_with('Z') {
            words.push("TIME");
        } else {
            words.push(word);
        }
    }
    words.join(" ")
}

#[test]
fn terminals_show_what_the_page_says() {
    let folder = Folder::new().unwrap();
    // The day must not end between the two runs with `--once-per 1d`.
    let is_late = UNIX_EPOCH.elapsed().unwrap().as_secs() / 3600 % 24 == 23;
    let time_zone = if is_late { "Etc/GMT-9" } else { "UTC" };
    let start = |command: &str| Terminal::start(command, folder.path(), time_zone);
    let steps = steps();
    assert_eq!(steps.len(), 10);

    let mut first = start(&format!("exec {}", steps[0].command));
    assert_eq!(Vec::from_iter(first.lines().take(1)), steps[0].output);
    let holder = first.shell.id().to_string();

    for Step { command, output } in &steps[1..] {
        let mut second = start(&command.replace(HOLDER, &holder));
        let shown = second.lines().map(|line| {
            without_times_and_names(&line.replace(folder.path().to_str().unwrap(), STATE_FOLDER))
        });
        let mut shown = Vec::from_iter(shown);
        let expected = output.iter().take_while(|line| **line != "...");
        let expected = Vec::from_iter(expected.map(|line| without_times_and_names(line)));
        if expected.len() < output.len() {
            shown.truncate(expected.len());
        }
        assert_eq!(shown, expected, "{command}");
        assert!(second.shell.wait().unwrap().success(), "{command}");
    }

    assert_eq!(first.shell.wait().unwrap().signal(), Some(9));
    // These lines end only if the first job has ended too.
    let (sender, next_line) = mpsc::channel();
    thread::spawn(move || sender.send(first.lines().next()));
    assert_eq!(next_line.recv_timeout(LONG), Ok(None));
}
