//! Turns a `.lua` or `.sql` file into the text for a server, at compile time.
//!
//! - Comments and indentation are removed. They cost no flash and no traffic, and neither they nor
//!   the kind of line ending change the hash of the text.
//! - A line `--#include FILE` is replaced by that file.
//! - A word in capitals is replaced if the call of the macro gives it a value.
//!
//! A comment begins with `-- `. A string stays on one line and has no backslash. Block comments and
//! long strings do not compile. SQL's dollar quotes and `#` comments are not recognized, and
//! `-- #include` is only a comment.

/// Returns the text of a file in a directory next to the calling module. The brackets list the
/// files that it may include.
#[doc(hidden)]
#[macro_export]
macro_rules! __server_code {
    ($language:ident, $folder:literal, $file:literal, [$($fragment:literal),*] $(, $word:ident = $value:expr)*) => {{
        const SOURCE: $crate::internal::Source = $crate::internal::Source {
            language: $crate::internal::Language::$language,
            text: include_str!(concat!($folder, $file)),
            replacements: &[
                $((concat!("--#include ", $fragment), include_str!(concat!($folder, $fragment))),)*
                $((stringify!($word), $value),)*
            ],
        };
        // The compiler evaluates constants slowly, so there is one pass, into a large buffer. Only
        // the copy becomes part of the program.
        const BUFFER: $crate::internal::Compact<16_384> = SOURCE.compact();
        const BYTES: [u8; BUFFER.length] = *BUFFER.bytes.first_chunk().unwrap();
        const TEXT: &str = match ::core::str::from_utf8(&BYTES) {
            Ok(text) => text,
            Err(_) => unreachable!(),
        };
        TEXT
    }};
}

/// Decides what remains of white space.
#[derive(Clone, Copy, Debug)]
pub enum Language {
    /// One line, without spaces around commas and most operators, because firmware contains it.
    Lua,
    /// The lines and the spaces within them remain, because people read them in the server's log.
    Sql,
}

/// A file, and what to insert into it.
#[derive(Debug)]
pub struct Source {
    /// The language of the file.
    pub language: Language,
    /// The contents of the file.
    pub text: &'static str,
    /// Each `--#include` line or word in capitals, and the code that replaces it.
    pub replacements: &'static [(&'static str, &'static str)],
}

/// The text for the server.
#[derive(Debug)]
pub struct Compact<const N: usize> {
    /// The text, followed by zeros.
    pub bytes: [u8; N],
    /// The length of the text.
    pub length: usize,
    last: u8,
    /// The space or line break that stands for all white space since the last byte.
    gap: Option<u8>,
}

impl Source {
    /// Returns the text for the server.
    ///
    /// # Panics
    /// If the file includes an unknown fragment, or has a comment or string of an unsupported kind,
    /// or if the text is longer than `N` bytes.
    pub const fn compact<const N: usize>(&self) -> Compact<N> {
        let mut output = Compact {
            bytes: [0; N],
            length: 0,
            last: 0,
            gap: None,
        };
        self.write(self.text, &mut output);
        output
    }

    const fn write<const N: usize>(&self, text: &str, output: &mut Compact<N>) {
        let mut rest = text.as_bytes();
        while !rest.is_empty() {
            let piece;
            (piece, rest) = rest.split_at(first_piece_length(rest));
            match (piece, self.replacement(piece)) {
                (_, Some(code)) => self.write(code, output),
                ([b'-', b'-'] | [b'-', b'-', b' ', ..], _) => {}
                ([b'-', b'-', ..], _) => panic!("an unknown fragment, or no space after `--`"),
                ([b'\n'], _) => output.gap = Some(b'\n'),
                ([b' ' | b'\t' | b'\r', ..], _) if output.gap.is_some() => {}
                ([b' ' | b'\t' | b'\r', ..], _) => output.gap = Some(b' '),
                _ => output.push_code(piece, self.language),
            }
        }
    }

    const fn replacement(&self, piece: &[u8]) -> Option<&'static str> {
        let mut rest = self.replacements;
        while let ([b'A'..=b'Z' | b'-', ..], [(name, code), others @ ..]) = (piece, rest) {
            if are_equal(name.as_bytes(), piece) {
                return Some(code);
            }
            rest = others;
        }
        None
    }
}

impl<const N: usize> Compact<N> {
    const fn push_code(&mut self, mut code: &[u8], language: Language) {
        match (self.gap.take(), language) {
            (None, _) => {}
            _ if self.length == 0 => {}
            (_, Language::Lua) if needs_no_space(self.last) || needs_no_space(code[0]) => {}
            (_, Language::Lua) => self.push(b' '),
            (Some(gap), Language::Sql) => self.push(gap),
        }
        while let [byte, rest @ ..] = code {
            self.push(*byte);
            code = rest;
        }
    }

    const fn push(&mut self, byte: u8) {
        self.bytes[self.length] = byte;
        self.length += 1;
        self.last = byte;
    }
}

/// Returns the length of the comment, string, word, spaces or other byte at the start of the text.
const fn first_piece_length(text: &[u8]) -> usize {
    let length = text.len();
    let mut end = 1;
    match text {
        [b' ', ..] => {
            while end < length && text[end] == b' ' {
                end += 1;
            }
        }
        [b'-', b'-', ..] => {
            while end < length && !matches!(text[end], b'\r' | b'\n') {
                end += 1;
            }
        }
        [quote @ (b'\'' | b'"'), ..] => {
            while text[end] != *quote {
                assert!(!matches!(text[end], b'\\' | b'\n'), "an unsupported string");
                end += 1;
            }
            end += 1;
        }
        [b'/', b'*', ..] | [b'[', b'[' | b'=', ..] | [128..=255, ..] => {
            panic!("a block comment, a long string, or code that is not ASCII")
        }
        [first, ..] if is_in_word(*first) => {
            while end < length && is_in_word(text[end]) {
                end += 1;
            }
        }
        _ => {}
    }
    end
}

const fn is_in_word(byte: u8) -> bool {
    matches!(byte, b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_')
}

/// `-` and `.` are missing on purpose: `a - -b` and `1 .. a` need their spaces.
const fn needs_no_space(byte: u8) -> bool {
    matches!(byte, b',' | b'=' | b'~' | b'<' | b'>' | b'+' | b'*' | b'/')
}

const fn are_equal(left: &[u8], right: &[u8]) -> bool {
    let length = left.len();
    if length != right.len() {
        return false;
    }
    let mut at = 0;
    while at < length && left[at] == right[at] {
        at += 1;
    }
    at == length
}

#[cfg(test)]
mod tests {
    use std::panic::catch_unwind;
    use std::string::String;

    use super::*;

    fn compact(language: Language, text: &str) -> String {
        let source = Source {
            language,
            text: String::from(text).leak(),
            replacements: &[("--#include a", "-- a\nf(KEY)\n"), ("KEY", "KEYS[1]")],
        };
        let output = source.compact::<100>();
        String::from_utf8_lossy(&output.bytes[..output.length]).into()
    }

    #[test]
    fn only_code_remains_with_either_line_ending() {
        let text = "-- it's\n--\n\nx = 1 - -2 -- KEY\n  --#include a\n\tg('--  KEY', KEYS)\n";
        for text in [text, &text.replace('\n', "\r\n")] {
            let lua = "x=1 - -2 f(KEYS[1]) g('--  KEY',KEYS)";
            assert_eq!(compact(Language::Lua, text), lua);
            let sql = "x = 1 - -2\nf(KEYS[1])\ng('--  KEY', KEYS)";
            assert_eq!(compact(Language::Sql, text), sql);
        }
    }

    #[test]
    fn what_could_be_misread_is_refused() {
        let comments = ["--#include b", "--[[ a ]]", "1--1", "/* a */"];
        let strings = ["[[a]]", "'a\\'b'", "'a\nb'", "'a", "\u{feff}a"];
        for text in comments.into_iter().chain(strings) {
            let result = catch_unwind(|| compact(Language::Lua, text));
            assert!(result.is_err(), "{text}");
        }
    }
}
