//! Prints results on standard output: text, tables, colours and JSON.

use std::env;
use std::fmt::Write as _;
use std::io::{self, ErrorKind, IsTerminal as _, Write as _};

use anstyle::AnsiColor;
use clap::ValueEnum;
use serde_json::Value;
use signal_hook::consts::SIGPIPE;
use unicode_width::UnicodeWidthStr as _;

use crate::exit::{CANNOT_WRITE, ExitError, ProcessExit};
use crate::secret_arguments::{hide_passwords, hide_secret_names};
use crate::text::{cut_to_width, pad_to_width};

/// A column shrinks no further than this, which is the width of a fence.
const MIN_SHRUNK_WIDTH: usize = 16;

/// The option that turns colours on or off.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct ColorArgs {
    /// Use colours: auto, always or never
    #[arg(
        long,
        value_enum,
        default_value_t,
        value_name = "WHEN",
        hide_possible_values = true
    )]
    color: Color,
}

/// Whether to use colours.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum Color {
    /// Use colours on a terminal that supports them, unless NO_COLOR is set
    #[default]
    Auto,
    /// Use colours everywhere, also in a pipe
    Always,
    /// Use no colours
    Never,
}

/// The style of a text on a terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Style {
    Plain,
    Bold,
    Faint,
    Good,
    Warning,
    Bad,
}

/// A table. Each column is as wide as its widest cell.
#[derive(Default)]
pub(crate) struct TextTable {
    rows: Vec<(Style, Vec<String>)>,
}

/// Writes text to standard output. If the reader has closed the pipe, this process is terminated by
/// SIGPIPE, like most Unix programs.
///
/// # Errors
/// Fails if the text cannot be written.
pub(crate) fn print(text: &str) -> Result<(), ExitError> {
    let (mut out, text) = (io::stdout().lock(), hide_secret_names(text));
    let write_result = out.write_all(text.as_bytes()).and_then(|()| out.flush());
    match write_result {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => {
            ProcessExit::Signal(SIGPIPE).exit_process()
        }
        write_result => write_result.map_err(|error| {
            let text = format!("cannot write the output: {error}");
            ExitError::new(CANNOT_WRITE, "no-output", text)
        }),
    }
}

/// Writes a message for people to standard error.
pub(crate) fn print_message(text: &str) {
    print_to_stderr(&format!("tenure: {}\n", hide_passwords(text)));
}

/// Unlike `eprint!`, this does not panic if the text cannot be written, as on a full disk.
pub(crate) fn print_to_stderr(text: &str) {
    let _ = io::stderr().write_all(text.as_bytes());
}

/// Returns whether a user can answer a question. A script is not asked, so that it does not block.
pub(crate) fn can_ask() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks the user on the terminal, and returns whether the answer is `yes`.
pub(crate) fn confirm(question: &str) -> bool {
    print_to_stderr(question);
    let mut line = String::new();
    io::stdin().read_line(&mut line).is_ok() && line.trim() == "yes"
}

/// Writes a JSON document on one line.
///
/// # Errors
/// Fails if the document cannot be written.
pub(crate) fn print_json(value: &Value) -> Result<(), ExitError> {
    print(&format!("{}\n", json_line(value)))
}

/// Formats a value as one line of JSON. Escapes control characters, because they could change the
/// settings of a terminal.
pub(crate) fn json_line(value: &Value) -> String {
    let mut line = String::new();
    for c in value.to_string().chars() {
        if c.is_control() {
            // In compact JSON, a control character can only be inside a string, where a `\u` escape
            // is valid. Four digits are enough, because all control characters are below U+0100.
            let _ = write!(line, "\\u{:04x}", u32::from(c));
        } else {
            line.push(c);
        }
    }
    line
}

impl ColorArgs {
    /// Returns whether to use colours on standard output.
    pub(crate) fn is_enabled(self) -> bool {
        let is_set = |name: &str| env::var_os(name).is_some_and(|value| !value.is_empty());
        let is_dumb_terminal = env::var_os("TERM").is_some_and(|value| value == "dumb");
        match self.color {
            Color::Always => true,
            Color::Never => false,
            Color::Auto => io::stdout().is_terminal() && !is_set("NO_COLOR") && !is_dumb_terminal,
        }
    }
}

impl Style {
    /// Returns the text in this style, or unchanged if `colored` is false.
    pub(crate) fn paint(self, text: &str, colored: bool) -> String {
        let style = match self {
            _ if !colored => anstyle::Style::new(),
            Style::Plain => anstyle::Style::new(),
            Style::Bold => anstyle::Style::new().bold(),
            Style::Faint => anstyle::Style::new().dimmed(),
            Style::Good => AnsiColor::Green.on_default(),
            Style::Warning => AnsiColor::Yellow.on_default(),
            Style::Bad => AnsiColor::Red.on_default(),
        };
        format!("{style}{text}{style:#}")
    }
}

impl TextTable {
    pub(crate) fn add_row<T: Into<String>>(
        &mut self,
        style: Style,
        cells: impl IntoIterator<Item = T>,
    ) {
        let cells = cells.into_iter().map(Into::into).collect();
        self.rows.push((style, cells));
    }

    /// Returns the lines of the table. If `max_width` is set, the widest columns shrink first, and
    /// lines that are still longer are cut.
    pub(crate) fn render(&self, colored: bool, max_width: Option<usize>) -> String {
        let mut widths: Vec<usize> = Vec::new();
        for (_, cells) in &self.rows {
            widths.resize(widths.len().max(cells.len()), 0);
            for (width, cell) in widths.iter_mut().zip(cells) {
                *width = cell.width().max(*width);
            }
        }
        let needed: usize = widths.iter().filter(|it| **it > 0).map(|it| it + 2).sum();
        for _ in max_width.unwrap_or(usize::MAX)..needed.saturating_sub(2) {
            match widths.iter_mut().max() {
                Some(widest) if *widest > MIN_SHRUNK_WIDTH => *widest -= 1,
                _ => break,
            }
        }
        let mut text = String::new();
        for (style, cells) in &self.rows {
            let cells = cells.iter().zip(&widths);
            let line: Vec<String> = cells
                .map(|(cell, width)| pad_to_width(&shorten(cell, *width), *width))
                .collect();
            let line = line.join("  ");
            let line = cut_to_width(&line, max_width.unwrap_or(usize::MAX));
            text += &style.paint(line.trim_end(), colored);
            text.push('\n');
        }
        text
    }
}

/// Leaves out the middle of a cell that is too wide, because names and labels differ at both ends.
fn shorten(cell: &str, width: usize) -> String {
    if cell.width() <= width {
        return cell.to_owned();
    }
    let reversed = |text: &str| String::from_iter(text.chars().rev());
    let end = reversed(&cut_to_width(&reversed(cell), width / 2 - 1));
    format!("{}..{end}", cut_to_width(cell, width.div_ceil(2) - 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_columns_are_aligned_without_trailing_spaces() {
        let mut table = TextTable::default();
        table.add_row(Style::Bold, ["NAME", "HOLDER", ""]);
        table.add_row(Style::Plain, ["a", "web-1:4711", "odd"]);
        assert_eq!(
            table.render(false, None),
            "NAME  HOLDER\na     web-1:4711  odd\n"
        );
        assert_eq!(
            table.render(true, None).lines().next(),
            Some("\x1b[1mNAME  HOLDER\x1b[0m")
        );
        assert_eq!(table.render(false, Some(8)), "NAME  HO\na     we\n");
    }

    #[test]
    fn long_names_leave_room_for_the_times() {
        let mut table = TextTable::default();
        let (name, pod) = (
            "billing:invoices:nightly:eu-central-1",
            "billing-worker-7d9c6b5f4d-x2x9q:1",
        );
        table.add_row(Style::Plain, [name, pod, "3 min", "27 s", ""]);
        assert_eq!(
            table.render(false, Some(51)),
            "billing:..entral-1  billing-..-x2x9q:1  3 min  27 s\n"
        );
    }

    #[test]
    fn json_has_no_control_characters() {
        let line = json_line(&serde_json::json!({"name": "a\u{9b}\u{7f}\n\""}));
        assert_eq!(line, r#"{"name":"a\u009b\u007f\n\""}"#);
        let value: Value = serde_json::from_str(&line).unwrap();
        assert_eq!(value["name"], "a\u{9b}\u{7f}\n\"");
    }
}
