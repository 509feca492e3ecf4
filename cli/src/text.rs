//! Makes names and labels readable and safe to print, and measures their width on a terminal.

use percent_encoding::percent_decode_str;
pub(crate) use tenure_client::internal::{escape_unprintable, shown_path};
use unicode_width::{UnicodeWidthChar as _, UnicodeWidthStr as _};

/// Returns the label of a holder as readable text. `escaped` is the percent-encoded label from the
/// library.
pub(crate) fn readable_label(escaped: Option<&str>) -> String {
    let label = escaped.map(unescape);
    label.map_or_else(
        || "an unknown holder".to_owned(),
        |label| escape_unprintable(&label),
    )
}

/// Returns the label of a holder without any escaping, for JSON.
pub(crate) fn unescaped_label(escaped: &str) -> String {
    String::from_utf8_lossy(&unescape(escaped)).into_owned()
}

/// Decodes an escaped label, in which `%` and two hexadecimal digits stand for one byte.
fn unescape(escaped: &str) -> Vec<u8> {
    percent_decode_str(escaped).collect()
}

/// Adds spaces to a table cell until it is `width` columns wide.
pub(crate) fn pad_to_width(cell: &str, width: usize) -> String {
    cell.to_owned() + &" ".repeat(width.saturating_sub(cell.width()))
}

/// Cuts off the end of the text if the text is wider than `width`.
pub(crate) fn cut_to_width(text: &str, width: usize) -> String {
    let mut used_width = 0;
    let fitting_chars = text.chars().take_while(|c| {
        used_width += c.width().unwrap_or(0);
        used_width <= width
    });
    fitting_chars.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unprintable_characters_are_escaped() {
        for text in ["größe 42", "it's \"a\\b\"", "注文:1", "e\u{301}", "किताबें"]
        {
            assert_eq!(escape_unprintable(text.as_bytes()), text);
        }
        for (bytes, shown) in [
            (&b"a\x1b[31m\n"[..], r"a\u{1b}[31m\n"),
            (
                "a\u{9b}31m\u{202e}b\u{200b}".as_bytes(),
                r"a\u{9b}31m\u{202e}b\u{200b}",
            ),
            (b"a\xff\xc3", r"a\xff\xc3"),
        ] {
            assert_eq!(escape_unprintable(bytes), shown);
        }
    }

    #[test]
    fn label_is_decoded_before_it_is_shown() {
        assert_eq!(
            readable_label(Some("gr%C3%B6%C3%9Fe%2050%25@web-1:7")),
            "größe 50%@web-1:7"
        );
        assert_eq!(readable_label(Some("a%1B[31m%0A")), r"a\u{1b}[31m\n");
        assert_eq!(unescaped_label("a%1B%FF"), "a\u{1b}\u{fffd}");
        assert_eq!(unescaped_label("50%x%2"), "50%x%2");
        assert_eq!(readable_label(None), "an unknown holder");
    }

    #[test]
    fn wide_characters_take_two_columns() {
        assert_eq!(pad_to_width("注文", 6), "注文  ");
        assert_eq!(cut_to_width("注文書", 5), "注文");
    }
}
