//! The characters of a connection string: what surrounds it, what it must not contain, and
//! percent-encoding.

use std::str::FromStr;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

/// The maximum length of a connection string, in bytes.
const MAX_LENGTH: usize = 16 * 1024;

/// Removes what editors and shells leave around a string: a byte order mark, white space and a pair
/// of quotes.
pub(super) fn unwrap(text: &str) -> Result<&str, String> {
    if text.len() > MAX_LENGTH {
        return Err(format!(
            "the URL has {} bytes; at most {MAX_LENGTH} are allowed",
            text.len()
        ));
    }
    let text = text.trim_start_matches('\u{feff}').trim();
    let mut quotes = ['"', '\''].into_iter();
    let unquoted = quotes.find_map(|quote| text.strip_circumfix(quote, quote));
    Ok(unquoted.unwrap_or(text).trim())
}

/// Refuses characters that nobody sees. Two URLs that look the same could otherwise name different
/// locks.
pub(super) fn refuse_invisible(text: &str) -> Result<(), String> {
    let is_invisible = |c: char| {
        c.is_control()
            || c.is_whitespace() && c != ' '
            || matches!(c, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}')
    };
    match text.chars().find(|c| is_invisible(*c)) {
        Some(c) => Err(format!(
            "the URL contains the invisible character U+{:04X}; remove it, or percent-encode it",
            u32::from(c)
        )),
        None => Ok(()),
    }
}

/// Returns whether the text is a short, plain name, which is safe to show in an error message.
pub(super) fn is_short_plain_word(text: &str) -> bool {
    let is_plain = |b: u8| b.is_ascii_alphabetic() || b"_- ".contains(&b);
    !text.is_empty() && text.len() <= 32 && text.bytes().all(is_plain)
}

/// Parses a number that consists only of digits.
pub(super) fn parse_number<T: FromStr>(text: &str) -> Option<T> {
    if text.starts_with('+') {
        return None;
    }
    text.parse().ok()
}

/// Splits `host:port` or `[address]:port`. The port is optional.
pub(super) fn split_port(address: &str) -> Result<(&str, Option<u16>), String> {
    let (host, port) = match address.strip_prefix('[') {
        Some(rest) => rest
            .split_once(']')
            .ok_or("the URL has an IPv6 address without its closing bracket")?,
        None => address.split_at(address.find(':').unwrap_or(address.len())),
    };
    match port {
        "" | ":" => Ok((host, None)),
        _ if port.matches(':').count() > 1 => {
            Err("an IPv6 address in a URL must be in brackets, such as [::1]".into())
        }
        _ => Ok((
            host,
            Some(parse_port(port.strip_prefix(':').unwrap_or_default())?),
        )),
    }
}

pub(super) fn parse_port(text: &str) -> Result<u16, String> {
    let port = parse_number(text).filter(|port| *port > 0);
    port.ok_or_else(|| "the port of the URL must be from 1 to 65535".into())
}

/// Decodes percent-encoded text. `what` names this part of the URL in error messages.
pub(super) fn decode(text: &str, what: &str) -> Result<String, String> {
    let bytes = decode_leniently(text);
    // Each valid escape is two bytes longer than what it stands for.
    if bytes.len() + 2 * text.matches('%').count() != text.len() {
        return Err(format!(
            "the {what} of the URL has a `%` without two hexadecimal digits after it; write `%` as \
             %25"
        ));
    }
    String::from_utf8(bytes).map_err(|_| format!("the {what} of the URL is not UTF-8"))
}

/// Decodes percent-encoded text as database drivers do: a `%` without two hexadecimal digits stands
/// for itself.
pub(super) fn decode_leniently(text: &str) -> Vec<u8> {
    percent_decode_str(text).collect()
}

/// Percent-encodes every byte that could have a meaning in a URL.
pub(super) fn encode(bytes: &[u8]) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
    percent_encode(bytes, ESCAPED).to_string()
}
