//! Makes the text of a user safe to print.

use std::path::Path;

use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory as _};

/// Converts bytes into one line that is safe to print on a terminal. Escapes control characters,
/// invalid UTF-8 and Unicode direction marks.
pub fn escape_unprintable(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if is_printable(c) {
                text.push(c);
            } else {
                text.extend(c.escape_debug());
            }
        }
        text += &chunk.invalid().escape_ascii().to_string();
    }
    text
}

/// Returns whether a character can be printed without escaping. `escape_debug` also escapes quotes,
/// backslashes and combining marks, without which words in many scripts are unreadable.
fn is_printable(c: char) -> bool {
    matches!(c, '"' | '\'' | '\\')
        || c.escape_debug().len() == 1
        || c.general_category_group() == GeneralCategoryGroup::Mark
}

/// Returns a path as a message shows it.
pub fn shown_path(path: &Path) -> String {
    escape_unprintable(path.as_os_str().as_encoded_bytes())
}
