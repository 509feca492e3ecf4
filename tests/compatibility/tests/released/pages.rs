//! Turns the Rust blocks of a page into a program.

use std::path::Path;

/// The code around a block that is marked with `ignore`.
struct Fragment {
    page: &'static str,
    /// How the block begins.
    start: &'static str,
    /// The code before and after the block. It is `None` if the block needs a crate that this
    /// workspace lacks. `cargo xtask verify packages` builds applications with those crates.
    around: Option<(&'static str, &'static str)>,
}

/// Ends the `async` block that the code before a fragment has opened.
const END_OF_ASYNC: &str = "anyhow::Ok(()) };";

const FRAGMENTS: &[Fragment] = &[
    Fragment {
        page: "docs/event-loops.md",
        start: "fn main()",
        around: Some((
            "use std::{error::Error, process::ExitCode, time::Duration};
            use tenure_client::Config;
            use tenure_core::{EventKind, LeaseConfig, Options, Step, Tick, Wait};
            use tenure_event_loops::{TcpHost, arguments};",
            "",
        )),
    },
    Fragment {
        page: "docs/event-loops.md",
        start: "let fenced",
        around: Some((
            "use tenure_core::{EventKind, LeaseConfig, Options, Step, Wait};
            let host = tenure_event_loops::TcpHost::new(String::new())?;
            let mut driver = given::<tenure_client::Config>().step_driver(host)?;
            let (lease, cursor, is_due, is_stopping): (LeaseConfig, u64, bool, bool) = given();",
            "Ok::<_, Box<dyn std::error::Error>>(())",
        )),
    },
    Fragment {
        page: "docs/http.md",
        start: "// Features `postgres` and `sqlx` of tenure.",
        around: Some((
            "use std::time::Duration;
            use axum::{Router, routing::post};
            use tenure_http::{IdempotencyKey, IdempotencyLayer};
            #[derive(Clone)] struct User(String);
            async fn pay(_: IdempotencyKey) {}
            async fn insert_payment(_: &mut sqlx::PgTransaction<'_>) -> sqlx::Result<String> { given() }
            let (pool, key): (sqlx::PgPool, IdempotencyKey) = given();
            async {",
            "anyhow::Ok::<Router>(app) };",
        )),
    },
    Fragment {
        page: "docs/once.md",
        start: "// Features `postgres` and `sqlx`.",
        around: Some((
            "let (pool, keep): (sqlx::PgPool, std::time::Duration) = given(); async {",
            END_OF_ASYNC,
        )),
    },
    Fragment {
        page: "docs/session-locks.md",
        start: "let locks =",
        around: Some(("async {", END_OF_ASYNC)),
    },
    Fragment {
        page: "docs/session-locks.md",
        start: "let transaction =",
        around: Some((
            "let mut client: tokio_postgres::Client = given(); async {",
            END_OF_ASYNC,
        )),
    },
    Fragment {
        page: "docs/session-locks.md",
        start: "let options =",
        around: Some((
            "use std::time::Duration;
            use tenure::postgres::transaction::lock_with;
            use tenure::{TransactionLockOptions, telemetry};
            let transaction: tokio_postgres::Transaction<'_> = given();
            async {",
            END_OF_ASYNC,
        )),
    },
    // sqlx 0.8
    Fragment {
        page: "stores/mysql/src/transaction/any.rs",
        start: "use sqlx",
        around: None,
    },
    Fragment {
        page: "stores/postgres/src/transaction/any.rs",
        start: "use sqlx",
        around: None,
    },
];

/// Returns a program with one function for each Rust block of a page, or `None` if it has none.
///
/// The page of a Rust file is its `//!` comment. The code keeps its line numbers, so that the
/// compiler's messages point into the page.
pub(crate) fn program(page: &Path, text: &str) -> Option<String> {
    let is_rust_file = page.extension().is_some_and(|extension| extension == "rs");
    let mut lines = text.lines().map(|line| match line.strip_prefix("//!") {
        Some(comment) if is_rust_file => comment.trim_prefix(' '),
        None if is_rust_file => "",
        _ => line,
    });
    let mut program = Vec::new();
    while let Some(line) = lines.next() {
        let Some(tags) = line.trim_start().strip_prefix("```") else {
            program.push(String::new());
            continue;
        };
        let block = lines.by_ref().take_while(|line| line.trim() != "```");
        let block = Vec::from_iter(block.map(reveal));
        let tags = Vec::from_iter(tags.split(','));
        let around = if !matches!(tags[0], "" | "rust" | "no_run" | "ignore") {
            None
        } else if tags.contains(&"ignore") {
            fragment(page, block[0]).around
        } else {
            Some(("", ""))
        };
        let Some((before, after)) = around else {
            program.resize(program.len() + block.len() + 2, String::new());
            continue;
        };
        // In a closure, a block can end with `Ok::<_, Error>(())`, as in a documentation test.
        let (number, before) = (program.len() + 1, before.replace('\n', " "));
        program.push(format!("fn line_{number}() {{ let _ = || {{ {before}"));
        program.extend(block.into_iter().map(String::from));
        program.push(format!("{after} }}; }}"));
    }
    let program = program.join("\n");
    let has_code = !program.trim().is_empty();
    has_code.then(|| program + "\nfn given<T>() -> T { unimplemented!() }\n")
}

/// Returns the code of a line, which rustdoc may hide, or for which a comment stands.
fn reveal(line: &str) -> &str {
    match line.trim_start() {
        "#" => "",
        "// As above." => "_ => {}",
        code => code.strip_prefix("# ").unwrap_or(line),
    }
}

fn fragment(page: &Path, first_line: &str) -> &'static Fragment {
    FRAGMENTS
        .iter()
        .find(|it| page == it.page && first_line.starts_with(it.start))
        .unwrap_or_else(|| panic!("`FRAGMENTS` lacks the block {first_line:?} of {page:?}"))
}

#[test]
fn program_has_the_rust_blocks_of_a_page_on_their_lines() {
    let page = "//! Text.\n//! ```sh\n//! ls\n//! ```\n//! ```no_run\n//! # hidden();\n//! shown();\n//! ```\nmod code;";
    let expected = "\n\n\n\nfn line_5() { let _ = || { \nhidden();\nshown();\n }; }\n\nfn given";
    let program = program(Path::new("lib.rs"), page).unwrap();
    assert!(program.starts_with(expected), "{program}");
}
