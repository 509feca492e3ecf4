//! Escapes values that are inserted into the names of locks.

use std::fmt::{self, Display, Write};

/// Escapes a value for use as one part of a lock name.
///
/// Percent-encodes `:`, `%`, `{`, `}` and ASCII control characters. So if a `:` separates the parts
/// of a name, different values give different names.
///
/// The attributes `#[locked]` and `#[once]`, and `LockLayer` of `tenure-http`, escape their
/// placeholders in the same way. Use this function to build the same name yourself:
///
/// ```
/// # use tenure_client as tenure;
/// let (tenant, user) = ("eu:north", 42);
///
/// // The name that the template "profile:{tenant}:{user}" gives.
/// let name = format!("profile:{}:{}", tenure::escape(tenant), tenure::escape(&user));
/// assert_eq!(name, "profile:eu%3Anorth:42");
/// ```
pub fn escape<T: Display + ?Sized>(value: &T) -> String {
    Escaped(&value).to_string()
}

/// Displays a value as [`escape`] returns it.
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
            let unescaped = part.trim_suffix(must_escape);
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
