//! Defines and parses the command line.

use std::ffi::{OsStr, OsString};
use std::sync::LazyLock;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, Command, CommandFactory as _, FromArgMatches as _, Parser};

use crate::commands::bench::BenchArgs;
use crate::commands::completions::CompletionsArgs;
use crate::commands::doctor::DoctorArgs;
use crate::commands::forget::ForgetArgs;
use crate::commands::list::ListArgs;
use crate::commands::man::ManArgs;
use crate::commands::release::ReleaseArgs;
use crate::commands::run::args::{
    RunArgs, ScheduleArgs, error_for_once_options, error_for_unsupported_lead_option, for_schedule,
    with_heading,
};
use crate::commands::schema::SchemaArgs;
use crate::commands::status::StatusArgs;
use crate::commands::wait::WaitArgs;
use crate::commands::watch::WatchArgs;

/// What `--version` prints after the name. `-V` prints only its first line.
static LONG_VERSION: LazyLock<String> = LazyLock::new(|| {
    let stores = [
        ("redis, valkey", true),
        ("sqlite", cfg!(feature = "sqlite")),
        ("postgres", cfg!(feature = "postgres")),
        ("mysql, mariadb", cfg!(feature = "mysql")),
        ("sqlserver", cfg!(feature = "sqlserver")),
        ("oracle", cfg!(feature = "oracle")),
        ("etcd", cfg!(feature = "etcd")),
        ("kubernetes", cfg!(feature = "kubernetes")),
    ];
    let built_in = Vec::from_iter(stores.iter().filter(|it| it.1).map(|it| it.0));
    format!(
        "{}\nstores: {}",
        env!("CARGO_PKG_VERSION"),
        built_in.join(", ")
    )
});

/// Run commands under a distributed lock.
#[derive(Debug, Parser)]
#[command(name = "tenure", version, long_version = LONG_VERSION.as_str(), max_term_width = 80)]
#[command(before_help = "Example: tenure run nightly-report --wait 30s -- ./report.sh")]
#[command(help_template = "{before-help}{about}\n{usage-heading} {usage}\n{all-args}")]
pub(crate) struct Args {
    #[command(subcommand)]
    pub(crate) subcommand: Subcommand,

    /// The value of `--store`, whichever subcommand has it.
    #[arg(skip)]
    pub(crate) store: Option<String>,
    /// The names of locks, of any subcommand.
    #[arg(skip)]
    pub(crate) names: Vec<String>,
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Subcommand {
    Run(Box<RunArgs>),
    /// Leader election: run a command on one host; others stand by
    #[command(before_help = "Example: tenure lead scheduler -- ./scheduler")]
    #[command(override_usage = "tenure lead NAME [OPTIONS] [--] COMMAND [ARGS]...")]
    #[command(
        after_help = "Waits without limit until this host leads. If the lock is lost, tenure ends \
            the command, and starts it again when this host leads again. When the command exits \
            by itself, the next host leads. Exit status: that of the command; 69 store \
            unavailable, 77 access denied, 64 usage error. All options: tenure help lead"
    )]
    #[command(mut_arg("wait", |arg| arg.hide(true)), mut_arg("conflict_exit_code", |arg| arg.hide(true)))]
    #[command(mut_arg("wait_overdue", |arg| arg.hide(true)), mut_arg("drain", |arg| arg.hide(true)))]
    #[command(mut_arg("lost_exit_code", |arg| arg.hide(true)))]
    #[command(mut_arg("fenced", |arg| arg.hide_short_help(true).help("Refuse a store without fencing tokens")))]
    #[command(mut_arg("shared", |arg| arg.hide(true)), mut_arg("limit", |arg| arg.hide(true)))]
    #[command(mut_arg("once", |arg| arg.hide(true)), mut_arg("once_per", |arg| arg.hide(true)))]
    #[command(mut_arg("time_zone", |arg| arg.hide(true)), mut_arg("at_most_once", |arg| arg.hide(true)))]
    #[command(mut_arg("min_hold", |arg| arg.hide_short_help(false)))]
    #[command(mut_arg("grace", |arg| arg.hide_short_help(false)))]
    #[command(mut_arg("time_limit", |arg| arg.hide_short_help(true)))]
    Lead(Box<RunArgs>),
    /// Like cron: run a command once per period, on one of many hosts
    #[command(
        before_help = "Example: tenure schedule job --once-per '30 2 * * *' --start-within 1h -- ./job"
    )]
    #[command(
        override_usage = "tenure schedule NAME --once-per PERIOD [OPTIONS] [--] COMMAND [ARGS]..."
    )]
    #[command(
        after_help = "Runs until TERM or INT. Exit status: that of the command or the signal; 77 \
            access denied, 64 usage error. All options: tenure help schedule",
        after_long_help = None::<&str>
    )]
    #[command(mut_args(for_schedule))]
    Schedule(Box<ScheduleArgs>),
    Status(StatusArgs),
    List(ListArgs),
    Release(ReleaseArgs),
    Forget(ForgetArgs),
    Wait(WaitArgs),
    Watch(WatchArgs),
    Doctor(DoctorArgs),
    Schema(SchemaArgs),
    Bench(BenchArgs),
    Completions(CompletionsArgs),
    Man(ManArgs),
}

impl Args {
    /// Returns whether the subcommand in `arguments` accepts the option `--store`. For
    /// `tenure help run`, the subcommand is `run`.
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

    /// Parses the command line. The first argument is the name of this program.
    pub(crate) fn from_command_line(arguments: &[OsString]) -> Result<Args, clap::Error> {
        // Building the definition is a noticeable part of a short run, so both parses share it.
        let mut definition = if arguments.get(1).is_some_and(|word| word == "help") {
            Args::definition_with_headings()
        } else {
            Args::definition()
        };
        if is_lock_name_missing(&mut definition, arguments) {
            return Err(missing_name_error(&arguments[1]));
        }
        let matches = definition.try_get_matches_from_mut(arguments)?;
        let conflict = error_for_unsupported_lead_option(&matches);
        if let Some(text) = conflict.or_else(|| error_for_once_options(&matches)) {
            return Err(definition.error(ErrorKind::ArgumentConflict, text));
        }
        let args = Args::from_arg_matches(&matches);
        let mut args = args.map_err(|error| error.format(&mut definition))?;
        let options = matches.subcommand().map(|(_, options)| options);
        args.store = options.and_then(|it| it.try_get_one("store").ok()?.cloned());
        let values = |id| options?.try_get_raw(id).ok()?;
        let names = ["name", "also"].into_iter().filter_map(values).flatten();
        args.names = names.map(|it| it.to_string_lossy().into()).collect();
        let run = match &mut args.subcommand {
            Subcommand::Run(run) | Subcommand::Lead(run) => run,
            Subcommand::Schedule(schedule) => &mut schedule.run,
            _ => return Ok(args),
        };
        run.store.is_misplaced = run.has_misplaced_store(arguments);
        Ok(args)
    }

    /// Returns the definition of the command line.
    ///
    /// `-h` and `--help` both print the short help, which fits on one screen. The full list of
    /// options is in `tenure help SUBCOMMAND` and in the manual page.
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
                // The name of an advisory lock can be a negative number.
                let subcommand = subcommand.allow_negative_numbers(true);
                subcommand.disable_help_flag(true).arg(help_option())
            })
        })
    }

    /// Returns the definition for `tenure help` and the manual pages. The short help has no room
    /// for headings.
    pub(crate) fn definition_with_headings() -> Command {
        Args::definition().mut_subcommands(|subcommand| match subcommand.get_name() {
            "run" | "lead" | "schedule" => subcommand.mut_args(with_heading),
            _ => subcommand,
        })
    }
}

/// Returns whether a subcommand has no lock name before the first `--`. Without this check,
/// `tenure run -- make test` would run the command `test` under the lock `make`.
fn is_lock_name_missing(definition: &mut Command, arguments: &[OsString]) -> bool {
    if !takes_a_command(arguments) {
        return false;
    }
    let Some(dashes_at) = arguments.iter().position(|argument| argument == "--") else {
        return false;
    };
    let Err(error) = definition.try_get_matches_from_mut(&arguments[..dashes_at]) else {
        return false;
    };
    let missing_arguments = error.get(ContextKind::InvalidArg);
    error.kind() == ErrorKind::MissingRequiredArgument
        && matches!(missing_arguments, Some(ContextValue::Strings(args)) if args.iter().any(|arg| arg == "<NAME>"))
}

fn takes_a_command(arguments: &[OsString]) -> bool {
    arguments
        .get(1)
        .is_some_and(|subcommand| matches!(subcommand.to_str(), Some("run" | "lead" | "schedule")))
}

/// Returns an error saying that the subcommand needs a lock name.
fn missing_name_error(subcommand: &OsStr) -> clap::Error {
    let subcommand = subcommand.to_string_lossy();
    let mut tenure = Args::definition();
    let definition = tenure
        .find_subcommand_mut(&*subcommand)
        .expect("a known subcommand");
    let text = format!("the name of the lock comes first: tenure {subcommand} NAME -- COMMAND");
    definition.error(ErrorKind::MissingRequiredArgument, text)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::duration::WaitLimit;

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
            include_str!("../../docs/scheduled-jobs.md"),
            include_str!("../../docs/command-line.md"),
            include_str!("../../docs/run.md"),
            include_str!("../../README.md"),
        ];
        let mut checked_commands = 0;
        for line in pages.iter().flat_map(|page| page.lines()) {
            // The recipe tests run the lines with a cron expression, which is several words here.
            if line.contains("*'") || line.contains("*\"") {
                continue;
            }
            let line = line.replace([',', '[', ']', '"', '`', '(', ')'], " ");
            let words: Vec<&str> = line.split_whitespace().collect();
            let Some(program_at) = words
                .windows(2)
                .position(|words| words[1] == "run" && words[0].ends_with("tenure"))
            else {
                continue;
            };
            // Check only lines with the separator `--`, because the other lines show options
            // without a complete command.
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
