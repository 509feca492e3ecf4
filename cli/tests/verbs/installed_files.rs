//! Tests of the manual pages and shell completions that packages install.

use std::process::Command;

use crate::harness::{output_of, tenure};

fn output(words: &[&str]) -> String {
    let (status, out, err) = output_of(&mut tenure(words));
    assert_eq!((status, &*err), (0, ""), "{words:?}");
    out
}

/// Returns the text of one section of a manual page.
fn section<'a>(page: &'a str, name: &str) -> &'a str {
    let (_, after_heading) = page.split_once(&format!("\n.SH {name}\n")).expect(name);
    after_heading.split("\n.SH ").next().unwrap()
}

#[test]
fn manual_pages_have_the_usual_sections() {
    for subcommand in [
        "", "run", "status", "list", "release", "wait", "watch", "doctor", "schema", "bench",
    ] {
        let words = ["man", subcommand];
        let words = words.iter().filter(|word| !word.is_empty());
        let page = output(&words.copied().collect::<Vec<_>>());
        for (name, content) in [
            ("\"EXIT STATUS\"", "64"),
            ("ENVIRONMENT", "TENURE_STORE"),
            ("FILES", "/etc/tenure/store"),
            ("EXAMPLES", "tenure "),
        ] {
            assert!(
                section(&page, name).contains(content),
                "{name} of {subcommand:?}"
            );
        }
        assert!(!page.contains("EXTRA"), "{subcommand:?}");
    }
}

#[test]
fn manual_page_lists_every_documented_exit_status() {
    let page = output(&["man", "run"]);
    let statuses = section(&page, "\"EXIT STATUS\"");
    let document = include_str!("../../../docs/run.md");
    let (_, table) = document.split_once("| status | meaning |").unwrap();
    let rows = table
        .lines()
        .skip(1)
        .take_while(|line| line.starts_with('|'));
    let cells = rows.filter_map(|row| row.split('|').nth(1));
    let numbers = cells.flat_map(|cell| cell.split(',')).map(str::trim);
    let numbers: Vec<&str> = numbers.filter(|text| text.parse::<u8>().is_ok()).collect();
    assert!(numbers.len() > 8, "{numbers:?}");
    for number in numbers {
        assert!(statuses.contains(&format!("\\fB{number}\\fR")), "{number}");
    }
}

#[test]
fn bash_completes_the_command_after_the_double_dash() {
    let script = output(&["completions", "bash"]);
    // Calls the completion function as Bash does: with all words, and with the index of the word at
    // the cursor.
    let complete = |words: &str| {
        let call = format!(
            "{script}\nCOMP_WORDS=({words}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))
            call=$(complete -p tenure); call=${{call#*-F }}
            ${{call%% *}} tenure \"${{COMP_WORDS[-1]}}\" \"${{COMP_WORDS[-2]}}\"
            printf '%s\\n' \"${{COMPREPLY[@]}}\""
        );
        let output = Command::new("bash").args(["--norc", "-c", &call]).output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    assert!(
        complete("tenure run a -- base")
            .lines()
            .any(|word| word == "basename")
    );
    assert!(
        complete("tenure run a --wa")
            .lines()
            .any(|word| word == "--wait")
    );
    assert_eq!(complete("tenure stat"), "status\n");
    // Not every machine has fish and zsh, so the test only checks that their scripts contain the
    // right line.
    assert!(output(&["completions", "fish"]).contains("(complete -C (__fish_tenure_command))"));
    assert!(output(&["completions", "zsh"]).contains(":::command -- "));
}
