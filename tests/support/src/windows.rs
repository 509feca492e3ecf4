//! Text files as Windows saves them.

/// Returns a text with CRLF: as it is, with a byte order mark, and in both kinds of UTF-16.
pub fn saved_on_windows(text: &str) -> [Vec<u8>; 4] {
    let text = text.replace('\n', "\r\n");
    let marked = format!("\u{feff}{text}");
    let utf16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect();
    let (little, big) = (utf16(u16::to_le_bytes), utf16(u16::to_be_bytes));
    [text.into(), marked.into(), little, big]
}
