//! The program and the test that `docs/event-loops.md` shows. Read this example first.
//!
//! `cargo run -p tenure-event-loops --bin leader -- redis://127.0.0.1`

#![forbid(unsafe_code)]

include!("program.rs");
include!("test.rs");

#[test]
fn page_shows_both_files() {
    let page = include_str!("../../../../../docs/event-loops.md");
    assert!(page.contains(include_str!("program.rs")) && page.contains(include_str!("test.rs")));
    assert!(include_str!("program.rs").lines().count() <= 40);
}
