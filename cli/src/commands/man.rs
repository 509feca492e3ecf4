//! `tenure man`: prints manual pages.

use clap::Command;
use clap::builder::StyledStr;
use clap_mangen::Man;
use clap_mangen::roff::{Inline, Roff, bold, roman};

use crate::exit::{self, ExitError};
use crate::print::print;

/// Print the manual page
#[derive(Debug, clap::Args)]
#[command(before_help = "Example: tenure man | man -l -")]
#[command(max_term_width = 80)]
#[command(after_help = "With VERB, prints the page of that command, as in `tenure man run`.")]
pub(crate) struct ManArgs {
    /// Command whose page to print
    verb: Option<String>,
}

/// A term and its explanation.
type Definition = (&'static str, &'static str);

/// The exit statuses of `tenure run`.
const EXIT_STATUSES: [Definition; 14] = [
    (
        "64",
        "Usage error: an option, URL, duration or name is not valid.",
    ),
    (
        "65",
        "An earlier run with --at-most-once has not succeeded, so the command was not run.",
    ),
    (
        "69",
        "The store cannot be reached, cannot grant locks now, or is not a lock server.",
    ),
    ("70", "A bug in tenure."),
    (
        "71",
        "The system cannot start a process or a thread, or tenure may not open enough files.",
    ),
    (
        "73",
        "The file of the default store, or its directory, cannot be created.",
    ),
    ("74", "The events or the output cannot be written."),
    (
        "75",
        "Another process holds the lock. --conflict-exit-code sets another status.",
    ),
    (
        "76",
        "The lock was lost while the command ran. --lost-exit-code sets another status.",
    ),
    (
        "77",
        "Access to the store was denied: check the password and the permissions.",
    ),
    ("124", "The command was stopped because of --time-limit."),
    ("126", "The command cannot be run."),
    ("127", "The command was not found."),
    (
        "128+N",
        "The command was killed by signal N. If possible, tenure ends by the same signal.",
    ),
];

const ENVIRONMENT: [Definition; 9] = [
    ("TENURE_STORE", "URL of the store, unless --store is given."),
    (
        "TENURE_STORE_FILE",
        "A file with the URL of the store, if TENURE_STORE is not set.",
    ),
    (
        "TENURE_PASSWORD_FILE",
        "A file with the password of the store.",
    ),
    (
        "TENURE_PASSWORD_COMMAND",
        "A shell command that prints the password of the store.",
    ),
    (
        "TENURE_CONFIG_DIR",
        "The directory with the file `store`. Default: /etc/tenure.",
    ),
    (
        "XDG_STATE_HOME",
        "The directory of the default store. Default: ~/.local/state.",
    ),
    (
        "NO_COLOR",
        "If it is set and not empty, tenure uses no colours.",
    ),
    (
        "TZ",
        "The time zone of --once-per, unless --time-zone is given. Default: /etc/localtime, or \
         else UTC.",
    ),
    (
        "SHELL",
        "The shell for the option -c of run, lead and schedule. Default: /bin/sh.",
    ),
];

/// The environment variables that `tenure run` sets for the command.
const VARIABLES_SET_FOR_COMMAND: [Definition; 7] = [
    ("TENURE_NAME", "Set for the command: the name of the lock."),
    (
        "TENURE_LEASE_MS",
        "Set for the command: the lease in milliseconds.",
    ),
    (
        "TENURE_PERIOD_START",
        "Set for the command with --once-per: the start of its period, such as \
         2027-01-04T02:30:00+01:00.",
    ),
    (
        "TENURE_PERIOD_END",
        "Set for the command with --once-per: the end of its period.",
    ),
    (
        "TENURE_FENCE",
        "Set for the command with --fenced: the fencing token.",
    ),
    (
        "TENURE_TOKEN",
        "Set for the command: the owner token, which `tenure release` accepts.",
    ),
    (
        "TENURE_HELD",
        "Set for the command: the locks it runs under, so that an inner run does not wait for its \
         own lock.",
    ),
];

const FILES: [Definition; 2] = [
    (
        "/etc/tenure/store",
        "The URL of the store for the whole machine, on one line. Lines that start with # are \
         comments.",
    ),
    (
        "~/.local/state/tenure/locks.db",
        "The default store: locks between the processes of this user on this machine.",
    ),
];

const EXAMPLES: [Definition; 5] = [
    (
        "tenure run backup -- ./backup.sh",
        "Runs a script, unless it is already running.",
    ),
    (
        "tenure run import --wait 10m -- ./import",
        "Waits up to 10 minutes for the lock.",
    ),
    (
        "tenure run sync -E 0 -- ./sync",
        "In a crontab: if another host holds the lock, prints nothing and succeeds.",
    ),
    (
        "tenure run report -E 0 --once-per 1d --wait 1h -- ./report",
        "In a crontab on several hosts: runs once a day. If the run fails, the next host tries.",
    ),
    ("tenure status backup", "Shows who holds the lock."),
];

pub(crate) fn man(args: &ManArgs, mut tenure: Command) -> Result<u8, ExitError> {
    tenure.build();
    let command = match &args.verb {
        // The page lists the other pages, and none is installed for `help`.
        None => tenure.mut_subcommand("help", |help| help.hide(true)),
        Some(verb) => {
            // The call of `build` above has set the title of each subcommand's manual page, such as
            // `tenure-run`.
            let subcommand = tenure.find_subcommand(verb).cloned();
            subcommand.ok_or_else(|| {
                ExitError::usage(format!("there is no command `{}`", verb.escape_debug()))
            })?
        }
    };
    print(&render_page(command).map_err(|error| {
        ExitError::new(
            exit::CANNOT_WRITE,
            "no-output",
            format!("cannot create the manual page: {error}"),
        )
    })?)?;
    Ok(exit::SUCCESS)
}

fn render_page(command: Command) -> std::io::Result<String> {
    let takes_a_command = matches!(command.get_name(), "run" | "lead" | "schedule");
    let command_name = command.get_name().to_owned();
    let is_main_page = command.has_subcommands();
    let has_store_option = command.get_arguments().any(|arg| arg.get_id() == "store");
    let to_text = |text: Option<&StyledStr>| text.map_or_default(ToString::to_string);
    let example = to_text(command.get_before_help());
    let notes = to_text(command.get_after_long_help().or(command.get_after_help()));
    let (notes, exit_statuses) = notes.split_once("Exit status: ").unwrap_or((&notes, ""));
    // The manual page also describes the options that the short help leaves out.
    let man = Man::new(command.mut_args(|arg| arg.hide_short_help(false)));

    let mut page = Vec::new();
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    man.render_description_section(&mut page)?;
    Roff::new()
        .control("PP", [])
        .text([join_lines(notes)])
        .to_writer(&mut page)?;
    man.render_options_section(&mut page)?;
    if is_main_page {
        man.render_subcommands_section(&mut page)?;
    }

    let mut last_sections = Roff::new();
    last_sections.control("SH", ["EXIT STATUS"]);
    if takes_a_command || is_main_page {
        last_sections.text([roman("The exit status of the command, or:")]);
        add_entries(&mut last_sections, &EXIT_STATUSES);
    } else if exit_statuses.is_empty() {
        last_sections.text([roman("0, or 64 for a usage error.")]);
    } else {
        last_sections.text([join_lines(exit_statuses)]);
    }

    if has_store_option || is_main_page {
        last_sections.control("SH", ["ENVIRONMENT"]);
        add_entries(&mut last_sections, &ENVIRONMENT);
        if takes_a_command {
            add_entries(&mut last_sections, &VARIABLES_SET_FOR_COMMAND);
        }
        last_sections.control("SH", ["FILES"]);
        add_entries(&mut last_sections, &FILES);
    }

    last_sections.control("SH", ["EXAMPLES"]);
    if command_name == "run" || is_main_page {
        add_entries(&mut last_sections, &EXAMPLES);
    } else {
        last_sections.text([bold(example.trim_start_matches("Example: "))]);
    }

    last_sections.to_writer(&mut page)?;
    Ok(String::from_utf8_lossy(&page).into_owned())
}

fn add_entries(page: &mut Roff, entries: &[Definition]) {
    for (term, meaning) in entries {
        page.control("TP", []);
        page.text([bold(*term)]).text([roman(*meaning)]);
    }
}

/// Joins the lines of a help text into one, because `man` wraps the text itself.
fn join_lines(text: &str) -> Inline {
    let words: Vec<&str> = text.split_whitespace().collect();
    roman(words.join(" "))
}
