//! The `Debug` output of replies. The output is short, and special characters are escaped. The
//! content of bulk strings is not shown, because it can be secret.

use core::fmt::{self, Formatter};

use super::read::{Items, Value};

/// The maximum number of values that are shown for a reply, including nested values.
const MAX_VALUES: usize = 32;
/// The output shows at most this many bytes of a text.
const MAX_BYTES: usize = 64;

impl fmt::Debug for Value<'_> {
    /// Shows statuses and numbers. For a string, shows only the length. For an error, shows only
    /// the first word, because the rest may quote secret arguments of the command.
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        show_value(*self, f, &mut 0)
    }
}

impl fmt::Debug for Items<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        show_items("", *self, f, &mut 0)
    }
}

/// Shows a value. `shown` counts the nested values that were shown so far.
fn show_value(value: Value<'_>, f: &mut Formatter<'_>, shown: &mut usize) -> fmt::Result {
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
        Value::Verbatim { format, text } => {
            let format = format.escape_ascii();
            write!(f, "Verbatim({format}, {} bytes)", text.len())
        }
        Value::Array(items) => show_items("Array", items, f, shown),
        Value::Set(items) => show_items("Set", items, f, shown),
        Value::Push(items) => show_items("Push", items, f, shown),
        Value::Map(items) => show_items("Map", items, f, shown),
    }
}

/// Shows the elements of a map as `Map{key: value}`, and those of any other aggregate as
/// `Kind[a, b]`.
fn show_items(kind: &str, items: Items, f: &mut Formatter, shown: &mut usize) -> fmt::Result {
    let is_map = kind == "Map";
    write!(f, "{kind}{}", if is_map { '{' } else { '[' })?;
    for (index, value) in items.iter().enumerate() {
        if index > 0 {
            f.write_str(if is_map && index % 2 == 1 { ": " } else { ", " })?;
        }
        if *shown == MAX_VALUES {
            write!(f, "... {} more", items.len() - index)?;
            break;
        }
        *shown += 1;
        show_value(value, f, shown)?;
    }
    f.write_str(if is_map { "}" } else { "]" })
}

struct EscapedText<'a>(&'a [u8]);

impl fmt::Display for EscapedText<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let (shown, hidden) = self.0.split_at(self.0.len().min(MAX_BYTES));
        write!(f, "{}", shown.escape_ascii())?;
        match hidden.len() {
            0 => Ok(()),
            more => write!(f, "... {more} more bytes"),
        }
    }
}

/// Shows the first word of an error, and the length of the whole text.
fn show_error(kind: &str, text: &[u8], f: &mut Formatter<'_>) -> fmt::Result {
    let word = text.split(|&byte| byte == b' ').next().unwrap_or_default();
    write!(f, "{kind}(\"{}\", {} bytes)", EscapedText(word), text.len())
}
