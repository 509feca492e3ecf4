//! Compares output with the expected text in files. To update the files, set `TENURE_REWRITE=1` and
//! run the tests on one thread.

use std::fs;
use std::path::{Path, PathBuf};

const UPDATE_VARIABLE: &str = "TENURE_REWRITE";

/// Compares `text` with a file in this crate's folder `tests`.
pub(crate) fn assert_equals_file(path: &str, text: &str) {
    let path = crate_folder().join("tests").join(path);
    if is_update_requested() {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
    }
    let expected = fs::read_to_string(&path).unwrap_or_default();
    assert_eq!(expected, text, "{} differs from the output", path.display());
}

/// Compares `text` with the block that follows `<!-- name -->` in a document in the folder `docs`.
pub(crate) fn assert_equals_block(document: &str, name: &str, text: &str) {
    let path = crate_folder().join("../docs").join(document);
    let expected = fs::read_to_string(&path).unwrap();
    let marker = format!("<!-- {name} -->\n```text\n");
    let (before, after_marker) = expected.split_once(&marker).expect(&marker);
    let (block, after) = after_marker.split_once("```\n").expect(&marker);
    if is_update_requested() {
        fs::write(&path, format!("{before}{marker}{text}```\n{after}")).unwrap();
    } else {
        assert_eq!(
            block, text,
            "the block {name} in {document} differs from the output"
        );
    }
}

fn is_update_requested() -> bool {
    std::env::var_os(UPDATE_VARIABLE).is_some_and(|value| !value.is_empty())
}

fn crate_folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).to_owned()
}
