//! Tests of the help texts.

use tenure_support::Folder;

use crate::harness::{answer_of, output_of, tenure};
use crate::snapshots;

/// All subcommands. The empty string stands for `tenure` itself.
const SUBCOMMANDS: [&str; 15] = [
    "",
    "run",
    "lead",
    "schedule",
    "status",
    "list",
    "release",
    "forget",
    "wait",
    "watch",
    "doctor",
    "schema",
    "bench",
    "completions",
    "man",
];

/// Runs a subcommand with an option that prints help, and returns the help text.
fn help(subcommand: &str, option: &str) -> String {
    let arguments = subcommand.split(' ').chain([option]);
    let arguments: Vec<&str> = arguments.filter(|word| !word.is_empty()).collect();
    let mut command = tenure(&arguments);
    // Help texts must not contain values from the environment.
    command.env("TENURE_STORE", "redis://me:s3cret@db1/");
    command.env("TENURE_TOKEN", "s3cret");
    let (status, out, err) = output_of(&mut command);
    assert_eq!((status, &*err), (0, ""), "{arguments:?}");
    assert!(!out.contains("s3cret"), "{out}");
    out
}

#[test]
fn help_texts_match_their_snapshots() {
    for subcommand in SUBCOMMANDS {
        let name = match subcommand {
            "" => "tenure",
            subcommand => subcommand,
        };
        snapshots::assert_equals_file(
            &format!("snapshots/{name}.txt"),
            &help(subcommand, "--help"),
        );
    }
    snapshots::assert_equals_file("snapshots/help-run.txt", &help("help run", ""));
}

#[test]
fn every_help_text_fits_a_screen_and_begins_with_an_example() {
    for subcommand in SUBCOMMANDS {
        let text = help(subcommand, "--help");
        assert_eq!(text, help(subcommand, "-h"));
        let example = format!("Example: tenure {subcommand}");
        assert!(text.starts_with(example.trim_end()), "{text}");
        assert!(text.lines().count() <= 24, "{text}");
        let widest = text.lines().map(str::len).max();
        assert!(widest <= Some(80), "{text}");
    }
}

#[test]
fn help_tests_cover_every_subcommand() {
    let text = help("", "--help");
    let (_, after_heading) = text.split_once("Commands:\n").unwrap();
    let subcommands = after_heading.lines().take_while(|line| !line.is_empty());
    // A line with more than two spaces at the start continues a description.
    let subcommands = subcommands.filter(|line| !line.starts_with("   "));
    let subcommands = subcommands.map(|line| line.split_whitespace().next().unwrap());
    // The argument parser adds `help`, which has no help text of its own.
    let subcommands = subcommands.filter(|subcommand| *subcommand != "help");
    assert_eq!(subcommands.collect::<Vec<_>>(), SUBCOMMANDS[1..]);
}

#[test]
fn long_help_contains_every_option_of_a_subcommand() {
    for subcommand in SUBCOMMANDS {
        let long_help = help(&format!("help {subcommand}"), "");
        assert!(
            long_help.starts_with(&format!("Example: tenure {subcommand}")),
            "{long_help}"
        );
        for option in help(subcommand, "--help").split_whitespace() {
            assert!(
                !option.starts_with("--") || long_help.contains(option),
                "{option}: {long_help}"
            );
        }
    }
    let long_help = help("help run", "");
    assert!(long_help.contains("--lost-exit-code") && long_help.contains("--pass-store"));
}

#[test]
fn long_help_and_manual_page_put_every_option_under_a_heading() {
    for (subcommand, groups) in [
        ("run", "Lock Command Store Schedule Output"),
        ("lead", "Lock Command Store Output"),
        ("schedule", "Lock Command Store Schedule Output"),
    ] {
        let text = help(&format!("help {subcommand}"), "");
        let headings = text
            .lines()
            .filter_map(|line| line.strip_suffix(" options:"));
        assert_eq!(Vec::from_iter(headings).join(" "), groups, "{text}");
        // An option without a heading would be listed under this one.
        assert!(!text.contains("\nOptions:"), "{text}");

        let page = help(&format!("man {subcommand}"), "");
        for group in groups.split(' ') {
            let heading = format!("\n.SH \"{} OPTIONS\"\n", group.to_uppercase());
            assert!(page.contains(&heading), "{group}: {page}");
        }
    }
}

#[test]
fn misspelled_subcommand_is_a_usage_error_with_a_suggestion() {
    let (status, out, err) = output_of(&mut tenure(&["staus", "a"]));
    assert_eq!((status, &*out), (64, ""));
    assert!(err.contains("status"), "{err}");
}

#[test]
fn long_help_of_lead_lists_fenced() {
    let text = help("help lead", "");
    let is_fenced = |line: &str| line.trim_start().starts_with("--fenced");
    assert!(text.lines().any(is_fenced), "{text}");
}

#[test]
fn command_that_is_not_found_gets_a_hint() {
    let folder = Folder::in_memory().unwrap();
    std::fs::write(folder.path().join("job.sh"), "#!/bin/sh\n").unwrap();
    for (program, end) in [
        ("job.sh", "put ./ before its name"),
        ("true && true", "use -c 'LINE'"),
        ("true|true", "use -c 'LINE'"),
        ("FOO=1", "use -c 'LINE'"),
        ("no-such-command", "(the lock is `a`)"),
    ] {
        let mut command = tenure(&["run", "a", "--store", "sqlite:locks.db", "--", program]);
        command
            .current_dir(folder.path())
            .env("PATH", "/usr/bin:/bin");
        let (status, _, err) = answer_of(&mut command);
        assert_eq!(status, 127, "{err}");
        assert!(err.lines().any(|line| line.ends_with(end)), "{err}");
    }
}

#[test]
fn help_shows_the_whole_path_of_a_store_file_that_is_missing() {
    let mut help = tenure(&["run", "--help"]);
    let (_, out, _) = output_of(help.env("TENURE_STORE_FILE", "a;b"));
    assert!(out.contains("none; a;b"), "{out}");
}
