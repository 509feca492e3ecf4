//! Defines and parses the command line.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{
    Arg, ArgAction, ArgMatches, Command, CommandFactory as _, FromArgMatches as _, Parser,
    ValueEnum,
};
use tenure::once::Period;

use crate::commands::bench::BenchArgs;
use crate::commands::completions::CompletionsArgs;
use crate::commands::doctor::DoctorArgs;
use crate::commands::list::ListArgs;
use crate::commands::man::ManArgs;
use crate::commands::release::ReleaseArgs;
use crate::commands::schema::SchemaArgs;
use crate::commands::status::StatusArgs;
use crate::commands::wait::WaitArgs;
use crate::commands::watch::WatchArgs;

/// Run commands under a distributed lock.
#[derive(Debug, Parser)]
#[command(name = "tenure", version, max_term_width = 80)]
#[command(before_help = "Example: tenure run nightly-report --wait 30s -- ./report.sh")]
pub(crate) struct Args {
    #[command(subcommand)]
    pub(crate) subcommand: Subcommand,
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Subcommand {
    Run(Box<RunArgs>),
    /// Run a command on one host at a time, while others stand by
    #[command(before_help = "Example: tenure lead scheduler -- ./scheduler")]
    #[command(override_usage = "tenure lead NAME [OPTIONS] [--] COMMAND [ARGS]...")]
    #[command(
        after_help = "Waits without limit until this host leads. If the lock is lost, tenure ends \
            the command, and starts it again when this host leads again. When the command exits \
            by itself, the next host leads. Exit status: that of the command; 69 store \
            unavailable, 77 access denied, 64 usage error. All options: tenure help lead"
    )]
    #[command(mut_arg("wait", |arg| arg.hide(true)), mut_arg("conflict_exit_code", |arg| arg.hide(true)))]
    #[command(mut_arg("lost_exit_code", |arg| arg.hide(true)), mut_arg("fenced", |arg| arg.hide(true)))]
    #[command(mut_arg("shared", |arg| arg.hide(true)), mut_arg("limit", |arg| arg.hide(true)))]
    #[command(mut_arg("once", |arg| arg.hide(true)), mut_arg("once_per", |arg| arg.hide(true)))]
    #[command(mut_arg("time_zone", |arg| arg.hide(true)), mut_arg("at_most_once", |arg| arg.hide(true)))]
    #[command(mut_arg("min_hold", |arg| arg.hide_short_help(false)))]
    Lead(Box<RunArgs>),
    Status(StatusArgs),
    List(ListArgs),
    Release(ReleaseArgs),
    Wait(WaitArgs),
    Watch(WatchArgs),
    Doctor(DoctorArgs),
    Schema(SchemaArgs),
    Bench(BenchArgs),
    Completions(CompletionsArgs),
    Man(ManArgs),
}

/// Run a command under a lock, so that only one copy runs at a time
#[derive(Debug, clap::Args)]
#[command(before_help = "Example: tenure run nightly-report --wait 30s -- ./report.sh")]
#[command(max_term_width = 80)]
#[command(override_usage = "tenure run NAME [OPTIONS] [--] COMMAND [ARGS]...")]
#[command(
    after_help = "Exit status: the command's; 75 lock held, 76 lock lost, 69 store unavailable,
77 access denied, 64 usage. DURATION: 30, 1.5s, 10m, 2h. More: tenure help run",
    after_long_help = "A DURATION is one number and one unit: 30 (seconds), 250ms, 1.5s, 10m, 2h, 1d.

Exit status: that of the command; 75 another process holds the lock, 76 the
lock was lost, 69 store unavailable, 77 access denied, 64 usage error, 71 cannot
start a process or open enough files, 73 cannot create the default store, 74
cannot write the events, 124 time limit reached, 126 cannot run the command, 127
command not found. With --once or --once-per: 0 the command has already
succeeded, 65 an earlier run with --at-most-once was interrupted."
)]
pub(crate) struct RunArgs {
    /// Name of the lock
    #[arg(hide_short_help = true)]
    pub(crate) name: OsString,

    /// Also hold this lock; can be repeated
    #[arg(hide_short_help = true, long, value_name = "NAME")]
    pub(crate) also: Vec<OsString>,

    /// Share the lock with others that use --shared
    #[arg(long, conflicts_with = "limit")]
    pub(crate) shared: bool,

    /// Let up to N processes hold the lock at once
    #[arg(long, value_name = "N", value_parser = parse_holder_limit)]
    pub(crate) limit: Option<u32>,

    /// Whether the subcommand is `tenure lead`. After losing the lock, `tenure lead` waits for it again and restarts the command.
    #[arg(skip)]
    pub(crate) is_leader_mode: bool,

    /// Command to run, without a shell
    #[arg(hide_short_help = true, required_unless_present = "shell_line", trailing_var_arg = true, value_names = ["COMMAND", "ARGS"])]
    #[arg(value_hint = clap::ValueHint::CommandWithArguments)]
    pub(crate) command: Vec<OsString>,

    /// Run LINE in a shell, in place of COMMAND
    #[arg(
        short = 'c',
        long = "command",
        value_name = "LINE",
        conflicts_with = "command"
    )]
    #[arg(value_hint = clap::ValueHint::CommandString)]
    pub(crate) shell_line: Option<OsString>,

    #[command(flatten)]
    pub(crate) store: StoreArgs,

    /// How long to wait, or `forever`
    #[arg(short, long, value_name = "DURATION", default_value = "0", value_parser = parse_wait)]
    pub(crate) wait: WaitLimit,

    /// As --wait 0, which is the default
    #[arg(short = 'n', hide = true, conflicts_with = "wait")]
    pub(crate) no_wait: bool,

    /// Lock lifetime without renewal
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    pub(crate) lease: Duration,

    /// First come, first served
    #[arg(long)]
    pub(crate) fair: bool,

    /// Do not wait if N others are already waiting (implies --fair)
    #[arg(hide_short_help = true, long, value_name = "N")]
    pub(crate) max_waiters: Option<u32>,

    /// Pass a fencing token in TENURE_FENCE
    #[arg(long)]
    pub(crate) fenced: bool,

    /// After a success, skip runs for this long
    ///
    /// The time counts from the end of the command. For a job with a schedule, use --once-per.
    #[arg(hide_short_help = true, long, value_name = "DURATION", value_parser = parse_once)]
    pub(crate) once: Option<Duration>,

    /// Succeed once per 1h, 1d, 1w (see also --once)
    ///
    /// After a success, runs are skipped until the next period of the calendar begins. Days begin at midnight, and weeks on Monday.
    #[arg(long, value_name = "PERIOD", conflicts_with = "once", value_parser = parse_period)]
    pub(crate) once_per: Option<Period>,

    /// Time zone of --once-per, such as Europe/Berlin [default: that of this host]
    #[arg(hide_short_help = true, long, value_name = "ZONE")]
    pub(crate) time_zone: Option<String>,

    /// With --once or --once-per: do not repeat a run that was interrupted
    #[arg(hide_short_help = true, long)]
    pub(crate) at_most_once: bool,

    /// Keep the lock taken for at least this long
    #[arg(hide_short_help = true, long = "at-least", value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) min_hold: Option<Duration>,

    /// Stop the command after this time, and exit with status 124
    #[arg(hide_short_help = true, long, value_name = "DURATION", value_parser = parse_time_limit)]
    pub(crate) time_limit: Option<Duration>,

    /// If lost: term, kill or ignore
    #[arg(
        long,
        value_enum,
        default_value_t,
        value_name = "HOW",
        hide_possible_values = true
    )]
    pub(crate) on_lost: OnLost,

    /// Time from TERM to KILL
    #[arg(hide_short_help = true, long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    pub(crate) grace: Duration,

    /// Also end the background processes of the command
    #[arg(hide_short_help = true, long)]
    pub(crate) end_group: bool,

    /// Run the command in the process group of tenure
    #[arg(hide_short_help = true, long)]
    pub(crate) foreground: bool,

    /// Exit status if the lock is taken
    #[arg(short = 'E', long, value_name = "N", default_value_t = crate::exit::REFUSED)]
    pub(crate) conflict_exit_code: u8,

    /// Exit status if the lock is lost
    #[arg(hide_short_help = true, long, value_name = "STATUS", default_value_t = crate::exit::LOST)]
    pub(crate) lost_exit_code: u8,

    /// Name of the holder that others see, with host:pid
    #[arg(hide_short_help = true, long)]
    pub(crate) label: Option<String>,

    /// Warn if the lock has been held for longer, even with --quiet
    #[arg(hide_short_help = true, long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) stale_after: Option<Duration>,

    /// Append events to a file, as JSON lines
    #[arg(
        hide_short_help = true,
        long,
        value_name = "FILE",
        conflicts_with = "events_fd"
    )]
    pub(crate) events: Option<PathBuf>,

    /// Write events to an open file descriptor
    #[arg(hide_short_help = true, long, value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    pub(crate) events_fd: Option<i32>,

    /// Give the command the URL of the store, in TENURE_STORE
    #[arg(hide_short_help = true, long)]
    pub(crate) pass_store: bool,

    /// Print nothing
    #[arg(short, long, conflicts_with = "verbose")]
    pub(crate) quiet: bool,

    /// Print more messages
    #[arg(hide_short_help = true, short, long)]
    pub(crate) verbose: bool,
}

/// The option that selects the store.
#[derive(Debug, clap::Args)]
pub(crate) struct StoreArgs {
    /// URL of the store [default: see below]
    ///
    /// Without this option, tenure reads the URL from TENURE_STORE, from the file that TENURE_STORE_FILE names, or from /etc/tenure/store.
    /// If none of them exists, it uses a file in your home directory, which works between processes of this machine only. Other users can
    /// see the command line with `ps`, so do not pass a URL with a password here.
    #[arg(long, value_name = "URL")]
    pub(crate) store: Option<String>,
}

/// How long to wait for the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitLimit {
    /// Make only one attempt.
    NoWait,
    For(Duration),
    Forever,
}

/// What to do with the command when its lock is lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum OnLost {
    /// Send TERM, and KILL before another process can acquire the lock
    #[default]
    Term,
    /// Send KILL at once
    Kill,
    /// Let the command finish
    Ignore,
}

impl StoreArgs {
    /// Returns whether the subcommand in `arguments` accepts the option `--store`. For `tenure help run`, the subcommand is `run`.
    pub(crate) fn has_store_option(arguments: &[OsString]) -> bool {
        let mut arguments = arguments
            .iter()
            .skip(1)
            .filter(|argument| *argument != "help");
        let subcommand = arguments.next().and_then(|argument| argument.to_str());
        let definition = Args::definition();
        let subcommand = subcommand.and_then(|subcommand| definition.find_subcommand(subcommand));
        subcommand.is_some_and(|subcommand| {
            subcommand
                .get_arguments()
                .any(|arg| arg.get_id() == "store")
        })
    }
}

impl Args {
    /// Parses the command line. The first argument is the name of this program.
    pub(crate) fn from_command_line(arguments: &[OsString]) -> Result<Args, clap::Error> {
        match is_lock_name_missing(arguments) {
            true => Err(missing_name_error(&arguments[1])),
            false => Args::parse_arguments(arguments),
        }
    }

    fn parse_arguments(arguments: &[OsString]) -> Result<Args, clap::Error> {
        let mut definition = Args::definition();
        let matches = definition.try_get_matches_from_mut(arguments)?;
        let conflict = error_for_unsupported_lead_option(&matches);
        if let Some(text) = conflict.or_else(|| error_for_once_options(&matches)) {
            return Err(definition.error(ErrorKind::ArgumentConflict, text));
        }
        Args::from_arg_matches(&matches).map_err(|error| error.format(&mut definition))
    }

    /// Returns the definition of the command line.
    ///
    /// `-h` and `--help` both print the short help, which fits on one screen. The full list of options is in `tenure help SUBCOMMAND` and
    /// in the manual page.
    pub(crate) fn definition() -> Command {
        let help_option = || {
            let option = Arg::new("help").short('h').long("help");
            option.action(ArgAction::HelpShort).help("Print help")
        };
        let tenure = Args::command().disable_help_flag(true).arg(help_option());
        let names: Vec<String> = tenure
            .get_subcommands()
            .map(|subcommand| subcommand.get_name().to_owned())
            .collect();
        names.into_iter().fold(tenure, |tenure, subcommand| {
            tenure.mut_subcommand(subcommand, |subcommand| {
                subcommand.disable_help_flag(true).arg(help_option())
            })
        })
    }
}

/// Returns whether `run` or `lead` has no lock name before the first `--`. Without this check, `tenure run -- make test` would run the
/// command `test` under the lock `make`.
fn is_lock_name_missing(arguments: &[OsString]) -> bool {
    let first_dashes = arguments.iter().position(|argument| argument == "--");
    let (Some(dashes_at), true) = (first_dashes, is_run_or_lead(arguments)) else {
        return false;
    };
    let Err(error) = Args::parse_arguments(&arguments[..dashes_at]) else {
        return false;
    };
    let missing_arguments = error.get(ContextKind::InvalidArg);
    error.kind() == ErrorKind::MissingRequiredArgument
        && matches!(missing_arguments, Some(ContextValue::Strings(args)) if args.iter().any(|arg| arg == "<NAME>"))
}

fn is_run_or_lead(arguments: &[OsString]) -> bool {
    arguments
        .get(1)
        .is_some_and(|subcommand| subcommand == "run" || subcommand == "lead")
}

/// Returns an error saying that `tenure run` or `tenure lead` needs a lock name.
fn missing_name_error(subcommand: &OsStr) -> clap::Error {
    let subcommand = subcommand.to_string_lossy();
    let mut tenure = Args::definition();
    let definition = tenure
        .find_subcommand_mut(&*subcommand)
        .expect("`run` or `lead`");
    let text = format!("the name of the lock comes first: tenure {subcommand} NAME -- COMMAND");
    definition.error(ErrorKind::MissingRequiredArgument, text)
}

/// Returns an error message if the user gave `tenure lead` an option that only `tenure run` supports.
fn error_for_unsupported_lead_option(matches: &ArgMatches) -> Option<&'static str> {
    let (_, lead_matches) = matches
        .subcommand()
        .filter(|(subcommand, _)| *subcommand == "lead")?;
    let is_given = |id: &&str| lead_matches.value_source(id) == Some(ValueSource::CommandLine);
    match ["wait", "no_wait", "shared", "limit"]
        .iter()
        .find(|id| is_given(id))?
    {
        &"wait" | &"no_wait" => {
            Some("tenure lead always waits without limit; remove --wait, or use tenure run")
        }
        _ => Some("only one host leads at a time; for --shared or --limit, use tenure run"),
    }
}

/// Returns an error message if `--once`, `--once-per` or one of their options does not fit the rest of the command line.
fn error_for_once_options(matches: &ArgMatches) -> Option<&'static str> {
    let (subcommand @ ("run" | "lead"), matches) = matches.subcommand()? else {
        return None;
    };
    let is_given = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
    let is_once = is_given("once") || is_given("once_per");
    Some(if is_once && subcommand == "lead" {
        "a leader runs again and again; for --once or --once-per, use tenure run"
    } else if is_once && (is_given("shared") || is_given("limit")) {
        "--once and --once-per need the lock for themselves; remove --shared and --limit"
    } else if is_once && is_given("min_hold") {
        "--at-least would block the retry of a failed run; --once and --once-per do not need it"
    } else if is_given("at_most_once") && !is_once {
        "--at-most-once needs --once or --once-per, which say how long a run is remembered"
    } else if is_given("time_zone") && !is_given("once_per") {
        "--time-zone applies only to --once-per"
    } else {
        return None;
    })
}

impl RunArgs {
    /// Returns these arguments with `is_leader_mode` set.
    pub(crate) fn into_lead_args(self: Box<Self>) -> RunArgs {
        RunArgs {
            is_leader_mode: true,
            ..*self
        }
    }

    /// Returns the program to run, and its arguments. As in `flock`, the variable `SHELL` selects the shell for `-c`.
    pub(crate) fn program_and_arguments(&self) -> Vec<OsString> {
        let Some(line) = &self.shell_line else {
            return self.command.clone();
        };
        let shell = std::env::var_os("SHELL").filter(|shell| !shell.is_empty());
        vec![
            shell.unwrap_or_else(|| "/bin/sh".into()),
            "-c".into(),
            line.clone(),
        ]
    }

    pub(crate) fn wait_limit(&self) -> WaitLimit {
        match self.no_wait {
            _ if self.is_leader_mode => WaitLimit::Forever,
            true => WaitLimit::NoWait,
            false => self.wait,
        }
    }

    /// Returns how many clients may hold each lock at the same time. This process counts as one of these clients.
    pub(crate) fn holder_limit(&self) -> u32 {
        self.limit.unwrap_or(if self.shared { u32::MAX } else { 1 })
    }

    /// Returns the names of all requested locks, sorted. Every `tenure run` acquires its locks in this order, which prevents deadlocks.
    pub(crate) fn sorted_names(&self) -> BTreeSet<&OsStr> {
        let names = self.also.iter().chain([&self.name]);
        names.map(OsString::as_os_str).collect()
    }
}

fn parse_holder_limit(text: &str) -> Result<u32, &'static str> {
    let limit = text.parse().ok().filter(|limit| *limit > 0);
    limit.ok_or("expected a whole number, 1 or more; for no limit, use --shared")
}

fn parse_time_limit(text: &str) -> Result<Duration, String> {
    let limit = Some(parse_duration(text)?).filter(|limit| !limit.is_zero());
    limit.ok_or_else(|| {
        "the command needs more time than 0; for no limit, remove the option".to_owned()
    })
}

fn parse_once(text: &str) -> Result<Duration, String> {
    let time = Some(parse_duration(text)?).filter(|time| !time.is_zero());
    time.ok_or_else(|| "say how long to remember a success, such as 30d".to_owned())
}

fn parse_period(text: &str) -> Result<Period, &'static str> {
    text.parse()
        .map_err(|_| "a whole number and the unit m, h, d or w, from 1m to 366d")
}

pub(crate) fn parse_wait(text: &str) -> Result<WaitLimit, String> {
    if text == "forever" {
        return Ok(WaitLimit::Forever);
    }
    let limit = parse_duration(text).map_err(|error| format!("{error}, or `forever`"))?;
    Ok(match limit.is_zero() {
        true => WaitLimit::NoWait,
        false => WaitLimit::For(limit),
    })
}

/// Parses a number with a unit. A number without a unit means seconds, as in `flock` and `timeout`.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    const EXPECTED_FORMAT: &str = "one number and one unit: 30 (seconds), 250ms, 1.5s, 10m, 2h, 1d";
    let unit_at = text.find(|c: char| !c.is_ascii_digit() && c != '.');
    let (number, unit) = text.split_at(unit_at.unwrap_or(text.len()));
    let unit = match unit {
        "ms" => 0.001,
        "" | "s" => 1.0,
        "m" => 60.0,
        "h" => 3_600.0,
        "d" => 86_400.0,
        _ => return Err(EXPECTED_FORMAT.to_owned()),
    };
    let number: f64 = number.parse().map_err(|_| EXPECTED_FORMAT.to_owned())?;
    Duration::try_from_secs_f64(number * unit).map_err(|_| "the duration is too long".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(arguments: &[&str]) -> Result<RunArgs, clap::Error> {
        let arguments = ["tenure", "run"].iter().chain(arguments);
        let arguments: Vec<OsString> = arguments.map(OsString::from).collect();
        Args::from_command_line(&arguments).map(|args| match args.subcommand {
            Subcommand::Run(args) => *args,
            other => panic!("{other:?}"),
        })
    }

    #[test]
    fn argument_definition_is_valid() {
        Args::definition().debug_assert();
    }

    #[test]
    fn duration_without_a_unit_is_in_seconds() {
        for (text, ms) in [
            ("30", 30_000),
            ("1.5", 1_500),
            ("250ms", 250),
            ("2s", 2_000),
            ("2m", 120_000),
            ("1h", 3_600_000),
            ("1d", 86_400_000),
            ("0", 0),
        ] {
            assert_eq!(
                parse_duration(text),
                Ok(Duration::from_millis(ms)),
                "{text}"
            );
        }
        for text in [
            "", "s", "-1", "1w", "1 s", "1.2.3", "forever", "1e400d", ".",
        ] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
        assert_eq!(parse_wait("forever"), Ok(WaitLimit::Forever));
        assert_eq!(parse_wait("0"), Ok(WaitLimit::NoWait));
    }

    #[test]
    fn arguments_after_the_command_are_not_parsed_as_options() {
        let args = parse(&["job", "-w", "5", "grep", "-n", "--wait", "x"]).unwrap();
        assert_eq!(args.command, ["grep", "-n", "--wait", "x"]);
        assert_eq!(args.wait_limit(), WaitLimit::For(Duration::from_secs(5)));
        let args = parse(&["job", "-n", "--", "--odd", "--"]).unwrap();
        assert_eq!(args.command, ["--odd", "--"]);
        assert_eq!(args.wait_limit(), WaitLimit::NoWait);
        let args = parse(&["-E", "0", "--fair", "job", "true"]).unwrap();
        assert_eq!((args.conflict_exit_code, args.fair), (0, true));
    }

    #[test]
    fn every_run_command_in_the_documentation_is_valid() {
        let pages = [
            include_str!("../../docs/recipes.md"),
            include_str!("../../docs/command-line.md"),
            include_str!("../../README.md"),
        ];
        let mut checked_commands = 0;
        for line in pages.iter().flat_map(|page| page.lines()) {
            let line = line.replace([',', '[', ']', '"', '`', '(', ')'], " ");
            let words: Vec<&str> = line.split_whitespace().collect();
            let Some(program_at) = words
                .windows(2)
                .position(|words| words[1] == "run" && words[0].ends_with("tenure"))
            else {
                continue;
            };
            // Check only lines with the separator `--`, because the other lines show options without a complete command.
            if words[program_at..].contains(&"--") && !line.contains("--help") {
                let parsed = parse(&words[program_at + 2..]);
                assert!(parsed.is_ok(), "{line}: {}", parsed.unwrap_err());
                checked_commands += 1;
            }
        }
        assert!(checked_commands > 10, "{checked_commands}");
    }

    #[test]
    fn exit_code_option_accepts_only_0_to_255() {
        for code in ["256", "600", "-1", "x"] {
            assert!(parse(&["job", "-E", code, "true"]).is_err(), "{code}");
            let arguments = ["job", "--lost-exit-code", code, "true"];
            assert!(parse(&arguments).is_err(), "{code}");
        }
    }
}
