//! What `tenure` tells the guard process. Each message is one line on a pipe.
//!
//! The bytes must not change: without `/proc`, the guard process can be a newer program.

use std::io::{self, Write as _};
use std::process::ChildStdin;
use std::time::Duration;

use rustix::process::Pid;
use signal_hook::consts::SIGINT;

use super::tree::Identity;

#[derive(Debug, PartialEq)]
pub(super) enum GuardMessage {
    /// The command has started with this ID.
    Command(Pid),
    /// The command's descendants outside its group. They replace those of an earlier message.
    ///
    /// Send this only if the job gets a signal, or must leave no process behind: from then on, the
    /// guard process spares no service.
    Descendants(Vec<Identity>),
    /// The locks are valid for this long.
    TimeLeft(Duration),
    /// Asks whether the group has got this signal. The answer is one byte, 0 or 1.
    HasGot(i32),
}

impl GuardMessage {
    /// Fails only if the guard process was killed, or if the pipe is full.
    pub(super) fn send(&self, mut pipe: &ChildStdin) -> io::Result<()> {
        // `writeln!` would write twice, and another thread's message could come in between.
        pipe.write_all((self.line() + "\n").as_bytes())
    }

    fn line(&self) -> String {
        match self {
            Self::Command(id) => id.as_raw_nonzero().to_string(),
            Self::Descendants(all) => Vec::from_iter(all.iter().map(Identity::to_string)).join(" "),
            Self::HasGot(SIGINT) => "?".to_owned(),
            Self::HasGot(signal) => format!("?{signal}"),
            Self::TimeLeft(time) => format!("+{}", time.as_micros()),
        }
    }

    pub(super) fn parse(line: &str) -> Option<GuardMessage> {
        // A list that a full pipe has cut short can come before the `+`.
        if let Some((_, micros)) = line.split_once('+') {
            return Some(Self::TimeLeft(Duration::from_micros(micros.parse().ok()?)));
        }
        if let Some(signal) = line.strip_prefix('?') {
            return Some(Self::HasGot(signal.parse().unwrap_or(SIGINT)));
        }
        if let Ok(id) = line.parse() {
            return Pid::from_raw(id).map(Self::Command);
        }
        let descendants = line.split(' ').filter_map(Identity::parse);
        Some(Self::Descendants(descendants.collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_keep_the_bytes_of_earlier_releases() {
        let descendants = ["7:1:50", "8:1:51"].map(|it| Identity::parse(it).unwrap());
        for (line, message) in [
            ("42", GuardMessage::Command(Pid::from_raw(42).unwrap())),
            (
                "7:1:50 8:1:51",
                GuardMessage::Descendants(descendants.into()),
            ),
            ("", GuardMessage::Descendants(Vec::new())),
            ("?", GuardMessage::HasGot(SIGINT)),
            ("+3000", GuardMessage::TimeLeft(Duration::from_millis(3))),
        ] {
            assert_eq!(message.line(), line);
            assert_eq!(GuardMessage::parse(line), Some(message));
        }
        assert_eq!(GuardMessage::parse("7:1+5"), GuardMessage::parse("+5"));
    }
}
