//! Generates the state diagram in `docs/internals/lease-states.md` from the transition table.
//! `TENURE_REWRITE=1` updates the page.

use std::collections::BTreeMap;
use std::format;
use std::path::Path;
use std::string::{String, ToString};
use std::vec::Vec;

use super::super::table::transitions;

const PAGE: &str = "docs/internals/lease-states.md";
const BEGIN_MARKER: &str = "<!-- states -->\n";
const END_MARKER: &str = "<!-- to here -->\n";

fn generate_state_machine_docs() -> String {
    let mut section = String::from(
        "This section is generated from the transition table in `core/src/lease/table.rs`, which every lease executes. After a change, run\n\
         `TENURE_REWRITE=1 cargo test -p tenure-core --lib diagram`. An input that is not listed for a state is ignored: it can only be a late\n\
         or repeated call.\n\n\
         ```mermaid\nstateDiagram-v2\n    [*] --> Queued\n",
    );
    let mut transitions: Vec<_> = transitions::all().collect();
    transitions.sort_by_key(|(state, ..)| *state as usize);
    let mut edges: BTreeMap<(usize, usize), (String, Vec<String>)> = BTreeMap::new();
    for (state, input, rule) in &transitions {
        let (_, inputs) = edges
            .entry((*state as usize, rule.next as usize))
            .or_insert_with(|| (format!("{state:?} --> {:?}", rule.next), Vec::new()));
        inputs.push(format!("{input:?}"));
    }
    for (edge, inputs) in edges.values() {
        section += &format!("    {edge}: {}\n", inputs.join(", "));
    }
    section += "    Done --> [*]\n```\n\n<details><summary>What is done in each state</summary>\n\n\
                | state | input | what is done | next state |\n|---|---|---|---|\n";
    // If several inputs of a state have the same result, they share one row.
    let mut rows: Vec<(String, Vec<String>, String, String)> = Vec::new();
    for (state, input, rule) in transitions {
        let state_name = format!("{state:?}");
        let next = match rule.next == state {
            true => "-".to_string(),
            false => format!("{:?}", rule.next),
        };
        let actions = rule
            .actions
            .iter()
            .map(|action| camel_case_to_words(&format!("{action:?}")));
        let actions = actions.collect::<Vec<_>>().join(", ");
        let input = format!("{input:?}");
        match rows
            .iter_mut()
            .find(|row| row.0 == state_name && row.2 == actions && row.3 == next)
        {
            Some((_, inputs, ..)) => inputs.push(input),
            None => rows.push((state_name, [input].into(), actions, next)),
        }
    }
    let mut previous_state = String::new();
    for (state, inputs, actions, next) in rows {
        let state_cell = match previous_state == state {
            true => String::new(),
            false => format!("**{state}**"),
        };
        previous_state = state;
        section += &format!(
            "| {state_cell} | {} | {actions} | {next} |\n",
            inputs.join(", ")
        );
    }
    section + "\n</details>\n"
}

/// Converts a name into words: `ReportTimeout` -> `report timed out`.
fn camel_case_to_words(name: &str) -> String {
    let mut out = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !out.is_empty() {
            out.push(' ');
        }
        out.extend(letter.to_lowercase());
    }
    if out == "nothing" {
        "-".to_string()
    } else {
        out
    }
}

#[test]
fn state_diagram_in_the_docs_is_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(PAGE);
    // A published crate does not contain the `docs` folder, so there is nothing to compare.
    if Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml.orig")).exists() {
        return;
    }
    let page = std::fs::read_to_string(&path).expect(PAGE);
    // On Windows, Git can check the page out with CRLF.
    let page = page.replace("\r\n", "\n");
    let (before, rest) = page.split_once(BEGIN_MARKER).expect(BEGIN_MARKER);
    let (stored, after) = rest.split_once(END_MARKER).expect(END_MARKER);
    let section = generate_state_machine_docs();
    if std::env::var_os("TENURE_REWRITE").is_some() {
        let page = format!("{before}{BEGIN_MARKER}{section}{END_MARKER}{after}");
        std::fs::write(&path, page).expect("the docs can be written");
    } else {
        assert!(
            stored == section,
            "{PAGE} is stale: run with TENURE_REWRITE=1"
        );
    }
}
