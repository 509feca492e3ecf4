//! Writes `tests/conformance/README.md`.

fn main() -> std::io::Result<()> {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/README.md");
    std::fs::write(path, tenure_conformance::page::page())
}
