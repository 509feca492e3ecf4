//! Checks that imports between the folders of `src` run one way.

use std::fs;
use std::path::{Path, PathBuf};

/// Each folder may import from those before it.
const LAYERS: [&str; 16] = [
    "os",
    "types",
    "url",
    "net",
    "credentials",
    "observers",
    "telemetry",
    "config",
    "state",
    "api",
    "backends",
    "work::periods",
    "work::results",
    "work::history",
    "work::once",
    "work::schedules",
];

/// The public modules, which export items from all folders.
const FACADES: [&str; 4] = ["engine", "internal", "once", "runtime"];

fn sources(module: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(module).into_iter().flatten();
    let files = entries
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.is_file());
    let below = files.flat_map(|file| sources(&file.with_extension("")));
    below.chain([module.with_extension("rs")]).collect()
}

#[test]
fn no_folder_imports_from_a_later_one() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for (at, layer) in LAYERS.iter().enumerate() {
        for file in sources(&src.join(layer.replace("::", "/"))) {
            let text = fs::read_to_string(&file).unwrap();
            for line in text.lines().filter(|line| !line.trim().starts_with("//")) {
                let mut later = LAYERS[at + 1..].iter().chain(&FACADES);
                let imports = |later| line.contains(&format!("crate::layers::{later}::"));
                assert!(!later.any(imports), "{}: {line}", file.display());
            }
        }
    }
}
