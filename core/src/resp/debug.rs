//! The `Debug` output of replies. The output is short, and special characters are escaped. The content of bulk strings is not shown,
//! because it can be secret.

use core::cell::Cell;
use core::fmt;

use super::read::{Items, Value};

/// The maximum number of values that are shown for a reply, including nested values.
const MAX_VALUES: usize = 32;
/// The output shows at most this many bytes of a text.
const MAX_BYTES: usize = 64;

impl fmt::Debug for Value<'_> {
    /// Shows statuses and numbers. For a string, shows only the length. For an error, shows only the first word, because the rest may quote
    /// secret arguments of the command.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        show_value(*self, f, &Cell::new(MAX_VALUES))
    }
}

impl fmt::Debug for Items<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        show_items("[", *self, "]", f, &Cell::new(MAX_VALUES))
    }
}

fn show_value(
    value: Value<'_>,
    f: &mut fmt::Formatter<'_>,
    values_left: &Cell<usize>,
) -> fmt::Result {
    match value {
        Value::Simple(text) => write!(f, "Simple(\"{}\")", EscapedText(text)),
        Value::Error(text) => show_error("Error", text, f),
        Value::Int(number) => write!(f, "Int({number})"),
        Value::Bulk(bytes) => write!(f, "Bulk({} bytes)", bytes.len()),
        Value::Null => f.write_str("Null"),
        Value::Bool(truth) => write!(f, "Bool({truth})"),
        Value::Double(number) => write!(f, "Double({number:?})"),
        Value::BigNumber(digits) => write!(f, "BigNumber({})", EscapedText(digits)),
        Value::BulkError(text) => show_error("BulkError", text, f),
        Value::Verbatim { format, text } => write!(
            f,
            "Verbatim({}, {} bytes)",
            format.escape_ascii(),
            text.len()
        ),
        Value::Array(items) => show_items("Array[", items, "]", f, values_left),
        Value::Set(items) => show_items("Set[", items, "]", f, values_left),
        Value::Push(items) => show_items("Push[", items, "]", f, values_left),
        Value::Map(items) => show_items("Map{", items, "}", f, values_left),
    }
}

/// Shows values between two brackets. If `closing_bracket` is a brace, the values belong to a map, and are shown as `key: value`.
fn show_items(
    opening_text: &str,
    items: Items<'_>,
    closing_bracket: &str,
    f: &mut fmt::Formatter<'_>,
    values_left: &Cell<usize>,
) -> fmt::Result {
    f.write_str(opening_text)?;
    for (index, value) in items.iter().enumerate() {
        f.write_str(match index {
            0 => "",
            _ if closing_bracket == "}" && index % 2 == 1 => ": ",
            _ => ", ",
        })?;
        if values_left.get() == 0 {
            write!(f, "... {} more", items.len() - index)?;
            break;
        }
        values_left.set(values_left.get() - 1);
        show_value(value, f, values_left)?;
    }
    f.write_str(closing_bracket)
}

struct EscapedText<'a>(&'a [u8]);

impl fmt::Display for EscapedText<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(shown) = self.0.get(..MAX_BYTES) else {
            return write!(f, "{}", self.0.escape_ascii());
        };
        write!(f, "{}", shown.escape_ascii())?;
        match self.0.len() - MAX_BYTES {
            0 => Ok(()),
            more => write!(f, "... {more} more bytes"),
        }
    }
}

/// Shows the first word of an error, and the length of the whole text.
fn show_error(kind: &str, text: &[u8], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let word = text.split(|&byte| byte == b' ').next().unwrap_or_default();
    write!(f, "{kind}(\"{}\", {} bytes)", EscapedText(word), text.len())
}
