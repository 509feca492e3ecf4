//! [`ErrorText`]: the words that go with a failure.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::ops::Deref;

use crate::names::escape_text;

const SEPARATOR: &str = "; ";

/// The message of a server, a store or the operating system about a failure.
///
/// It dereferences to the whole message. A store can put advice before the problem, which
/// [`advice`](ErrorText::advice) and [`problem`](ErrorText::problem) return separately. The
/// constructors [escape](escape_text) their input. Only the message about a failed attempt to open
/// a file or a database can contain other characters than ASCII.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ErrorText {
    whole: Box<str>,
    /// Zero if there is no advice.
    problem_start: usize,
}

impl ErrorText {
    /// Creates a text from what the user can do, and what has happened.
    pub fn new(advice: Option<&str>, problem: &str) -> ErrorText {
        let advice = advice.map(|advice| escape_text(advice.as_bytes()));
        ErrorText::unescaped(advice.as_deref(), &escape_text(problem.as_bytes()))
    }

    pub(crate) fn unescaped(advice: Option<&str>, problem: &str) -> ErrorText {
        let whole: Box<str> = match advice {
            Some(advice) => (String::from(advice) + SEPARATOR + problem).into(),
            None => problem.into(),
        };
        let problem_start = whole.len() - problem.len();
        ErrorText {
            whole,
            problem_start,
        }
    }

    /// Returns what the user can do, if the store has said so.
    pub fn advice(&self) -> Option<&str> {
        let end = self.problem_start.checked_sub(SEPARATOR.len())?;
        Some(&self.whole[..end])
    }

    /// Returns the message without the advice.
    pub fn problem(&self) -> &str {
        &self.whole[self.problem_start..]
    }

    pub(crate) fn non_empty(self) -> Option<ErrorText> {
        (!self.is_empty()).then_some(self)
    }
}

impl From<&[u8]> for ErrorText {
    fn from(text: &[u8]) -> ErrorText {
        ErrorText {
            whole: escape_text(text).into(),
            problem_start: 0,
        }
    }
}

impl<const N: usize> From<&[u8; N]> for ErrorText {
    fn from(text: &[u8; N]) -> ErrorText {
        text.as_slice().into()
    }
}

impl From<&Vec<u8>> for ErrorText {
    fn from(text: &Vec<u8>) -> ErrorText {
        text.as_slice().into()
    }
}

impl From<&str> for ErrorText {
    fn from(text: &str) -> ErrorText {
        text.as_bytes().into()
    }
}

impl From<String> for ErrorText {
    fn from(text: String) -> ErrorText {
        text.as_bytes().into()
    }
}

impl Deref for ErrorText {
    type Target = str;

    fn deref(&self) -> &str {
        &self.whole
    }
}

impl fmt::Display for ErrorText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self)
    }
}

impl fmt::Debug for ErrorText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.whole, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_stay_apart_whatever_they_contain() {
        let text = ErrorText::new(Some("wait; then fix \u{e9}"), "a; b says: c\n");
        assert_eq!(text.advice(), Some("wait; then fix %C3%A9"));
        assert_eq!(text.problem(), "a; b says: c%0A");
        assert_eq!(&*text, "wait; then fix %C3%A9; a; b says: c%0A");

        let text = ErrorText::from("a; b");
        assert_eq!((text.advice(), text.problem()), (None, "a; b"));
    }
}
