//! Makes the text of a user safe to print.

use std::path::Path;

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

/// Returns whether a character can be printed without escaping. A character is printable if
/// `escape_debug` does not change it. Quotes and backslashes are also printable, although
/// `escape_debug` escapes them.
fn is_printable(c: char) -> bool {
    // Put an `a` before `c`, because `escape_debug` would escape a combining character at the start
    // of a string.
    matches!(c, '"' | '\'' | '\\') || format!("a{c}").escape_debug().count() == 2
}

/// Returns a path as a message shows it.
pub fn shown_path(path: &Path) -> String {
    escape_unprintable(path.as_os_str().as_encoded_bytes())
}
