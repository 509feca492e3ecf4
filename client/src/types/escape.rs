//! Escapes values that are inserted into the names of locks.

use std::fmt::{self, Display, Write};

/// Escapes a value that is inserted into a lock name, so that it cannot be mistaken for another
/// part of the name. `:`, `%`, `{`, `}` and ASCII control characters are percent-encoded.
///
/// Both `tenure-http` and the attribute `#[tenure::locked]` use this type, so they build the same
/// lock name from the same values.
pub struct Escaped<'a>(pub &'a dyn Display);

impl Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(EscapingWriter(f), "{}", self.0)
    }
}

/// A writer that escapes everything written to it.
struct EscapingWriter<'a, 'b>(&'a mut fmt::Formatter<'b>);

impl Write for EscapingWriter<'_, '_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for part in text.split_inclusive(must_escape) {
            let unescaped = part.strip_suffix(must_escape).unwrap_or(part);
            self.0.write_str(unescaped)?;
            for byte in part[unescaped.len()..].bytes() {
                write!(self.0, "%{byte:02X}")?;
            }
        }
        Ok(())
    }
}

fn must_escape(char: char) -> bool {
    matches!(char, ':' | '%' | '{' | '}') || char.is_ascii_control()
}
