//! Tokens: the values that clients store in the key of a lock.

use core::fmt;

use super::is_valid_label;
use crate::config::MAX_LABEL_LENGTH;
use crate::decimal;

/// The kinds of tokens. The value of each kind is the letter that stands for it in a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[repr(u8)]
pub enum TokenKind {
    /// The lock is held, and its holder has no fence.
    Unfenced = b'p',
    /// The lock is held, and its holder has a fence.
    Fenced = b'f',
    /// The lock is fair, and the store has set it aside for the next waiter in line. That waiter
    /// has not acquired the lock yet.
    Reserved = b'w',
    /// The lock was released, but the key stays taken until the minimum hold time ends.
    MinHoldPlaceholder = b'c',
}

/// The maximum length of a token, `tn1:KIND:TIME:LABEL.SECRET.ATTEMPT`. `TIME` has up to 20 digits,
/// `SECRET` has 32, and `ATTEMPT` has up to 10.
const MAX_TOKEN_LENGTH: usize = 4 + 2 + 20 + 1 + MAX_LABEL_LENGTH + 1 + 32 + 1 + 10;
pub(super) const TOKEN_PREFIX: &[u8] = b"tn1:";
const SECRET_DIGITS: usize = 32;

/// The number of bytes before the timestamp in a token: the prefix, the kind and a colon.
const TIMESTAMP_OFFSET: usize = TOKEN_PREFIX.len() + 2;
/// The maximum number of digits in a token's timestamp.
const MAX_TIME_DIGITS: usize = 20;
/// The maximum number of bytes that are written after a token's label: a dot, the token's random
/// part, a dot, and the attempt number.
const MAX_LEN_AFTER_LABEL: usize = 1 + SECRET_DIGITS + 1 + decimal::BUFFER_LEN;
/// The buffer size of a [`Token`]. The buffer has spare bytes at the end, because `decimal::write`
/// writes eight digits at a time.
const BUFFER_LEN: usize =
    TIMESTAMP_OFFSET + MAX_TIME_DIGITS + 1 + MAX_LABEL_LENGTH + MAX_LEN_AFTER_LABEL;

/// The value that a client stores in the key of a lock to acquire the lock. The `Debug` output
/// shows only the label.
#[derive(Clone)]
pub struct Token {
    bytes: [u8; BUFFER_LEN],
    len: u8,
}

impl PartialEq for Token {
    fn eq(&self, other: &Token) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl Eq for Token {}

impl Token {
    /// Creates the token for one attempt of a request. `secret` identifies the request.
    ///
    /// `label` comes from [`Names::label`](super::Names::label). `requested_at_ms` is the Unix time
    /// of the request. This time is for display only.
    pub fn new(label: &str, requested_at_ms: u64, secret: &[u8; 16], attempt: u32) -> Token {
        Token::with_kind(TokenKind::Unfenced, label, requested_at_ms, secret, attempt)
    }

    /// Returns a token of this kind. Truncates `label` to the maximum length that
    /// [`Names`](super::Names) allows.
    ///
    /// ```
    /// use tenure_core::names::{TokenKind, Token};
    ///
    /// for kind in [
    ///     TokenKind::Unfenced,
    ///     TokenKind::Fenced,
    ///     TokenKind::Reserved,
    ///     TokenKind::MinHoldPlaceholder,
    /// ] {
    ///     let token = Token::with_kind(kind, "me", 1_700_000_000_000, &[0xab; 16], 3);
    ///     assert_eq!(Token::parse(token.as_bytes()).unwrap().kind, kind);
    /// }
    /// ```
    pub fn with_kind(
        kind: TokenKind,
        label: &str,
        requested_at_ms: u64,
        secret: &[u8; 16],
        attempt: u32,
    ) -> Token {
        let mut token = Token::empty();
        token.write(kind, label, requested_at_ms, secret, attempt);
        token
    }

    /// Returns an empty buffer for [`write`](Token::write).
    #[cfg_attr(not(target_os = "none"), inline(always))]
    pub(crate) fn empty() -> Token {
        let bytes = [0; BUFFER_LEN];
        Token { bytes, len: 0 }
    }

    /// Like [`with_kind`](Token::with_kind), but writes the token in place, which saves a copy.
    pub(crate) fn write(
        &mut self,
        kind: TokenKind,
        label: &str,
        at_ms: u64,
        secret: &[u8; 16],
        attempt: u32,
    ) {
        const HAS_ROOM: &str = "the buffer has room for the longest token";
        let (head, after_head) = self.bytes.split_at_mut(TIMESTAMP_OFFSET);
        head[..TOKEN_PREFIX.len()].copy_from_slice(TOKEN_PREFIX);
        head[TOKEN_PREFIX.len()..].copy_from_slice(&[kind as u8, b':']);
        let time_buffer = after_head.first_chunk_mut().expect(HAS_ROOM);
        let time_len = decimal::write(at_ms, time_buffer);
        after_head[time_len] = b':';
        let label_bytes = &label.as_bytes()[..label.len().min(MAX_LABEL_LENGTH)];
        let start = time_len + 1;
        let end = start + label_bytes.len();
        after_head[start..end].copy_from_slice(label_bytes);
        let tail: &mut [u8; MAX_LEN_AFTER_LABEL] =
            after_head[end..].first_chunk_mut().expect(HAS_ROOM);
        tail[0] = b'.';
        tail[1..=SECRET_DIGITS].copy_from_slice(&hex(secret));
        tail[1 + SECRET_DIGITS] = b'.';
        let attempt_buffer = tail.last_chunk_mut().expect(HAS_ROOM);
        let attempt_len = decimal::write(attempt.into(), attempt_buffer);
        self.len = (TIMESTAMP_OFFSET + end + 1 + SECRET_DIGITS + 1 + attempt_len) as u8;
    }

    /// Parses a token from a server. Returns `None` if another program wrote the value. Such a
    /// value can be secret, so do not show it.
    ///
    /// ```
    /// use tenure_core::names::Token;
    ///
    /// let token = Token::new("me", 1_700_000_000_000, &[0xab; 16], 3);
    /// assert_eq!(
    ///     Token::parse(token.as_bytes()).unwrap().requested_at_ms,
    ///     Some(1_700_000_000_000)
    /// );
    /// assert!(Token::parse(b"somebody else's").is_none());
    /// ```
    pub fn parse(token: &[u8]) -> Option<ParsedToken<'_>> {
        use TokenKind::{Fenced, MinHoldPlaceholder, Reserved, Unfenced};
        if token.len() > MAX_TOKEN_LENGTH {
            return None;
        }
        // Splitting text instead of bytes would cost firmware 1 KB of flash.
        let mut fields = token.strip_prefix(TOKEN_PREFIX)?.splitn(3, |b| *b == b':');
        let letter = fields.next()?;
        let mut kinds = [Unfenced, Fenced, Reserved, MinHoldPlaceholder].into_iter();
        let kind = kinds.find(|kind| [*kind as u8] == letter)?;
        let time = fields.next()?;
        let mut from_the_end = fields.next()?.rsplitn(3, |b| *b == b'.');
        let mut attempt = from_the_end.next()?;
        // Ignore the suffix that a waiter for a shared lock adds to its token on Redis: a space,
        // followed by the maximum number of holders.
        if kind == Reserved {
            attempt = attempt.split(|b| *b == b' ').next()?;
        }
        let secret = from_the_end.next()?;
        let label = core::str::from_utf8(from_the_end.next()?).ok()?;
        let is_number = |text: &[u8]| !text.is_empty() && text.iter().all(u8::is_ascii_digit);
        let is_hex = secret.len() == SECRET_DIGITS && secret.iter().all(u8::is_ascii_hexdigit);
        if !is_number(time) || !is_number(attempt) || !is_hex || !is_valid_label(label) {
            return None;
        }
        Some(ParsedToken {
            kind,
            requested_at_ms: decimal::parse(time).filter(|time| *time > 0),
            label,
            attempt: decimal::parse(attempt)?,
        })
    }

    /// Returns the bytes that are written to the server. Anyone who knows these bytes can release
    /// the lock, so do not show them.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.len)]
    }

    /// Returns the label of the client that wrote the token.
    pub fn label(&self) -> &str {
        Token::label_of(self.as_bytes()).unwrap_or_default()
    }

    /// Returns the label in `token`, a value that was read from a server. Returns `None` if a
    /// program other than Tenure wrote the value. Such a value may be confidential, so do not show
    /// it.
    pub fn label_of(token: &[u8]) -> Option<&str> {
        Token::parse(token).map(|parsed| parsed.label)
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token({})", self.label())
    }
}

/// The fields of a token, except for the random part, which must stay secret.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct ParsedToken<'a> {
    /// The kind of the token.
    pub kind: TokenKind,
    /// The Unix time in milliseconds at which the lock was requested. This time is for display
    /// only. `None` if the time is unknown (stored as 0 in the token).
    pub requested_at_ms: Option<u64>,
    /// The label of the client that wrote the token.
    pub label: &'a str,
    /// The number of the attempt that wrote the token.
    pub attempt: u32,
}

/// Converts the random bytes of a token to hexadecimal digits. These bytes must stay secret. The
/// code has no branches and no table lookups, so that its running time does not reveal them.
#[cfg_attr(not(target_os = "none"), inline(always))]
fn hex(secret: &[u8; 16]) -> [u8; SECRET_DIGITS] {
    let mut digits = [0; SECRET_DIGITS];
    for (pair, byte) in digits.as_chunks_mut::<2>().0.iter_mut().zip(secret) {
        let byte = u16::from(*byte);
        // Computes the two hexadecimal digits of `byte` at once. Each digit uses one byte of the
        // result.
        let half_bytes = (byte >> 4 | byte << 8) & 0x0f0f;
        let letter_flags = (half_bytes + 0x0606) >> 4 & 0x0101;
        let ascii = half_bytes + 0x3030 + letter_flags * u16::from(b'a' - b'9' - 1);
        pair.copy_from_slice(&ascii.to_le_bytes());
    }
    digits
}

#[cfg(test)]
mod tests {
    use std::format;

    use super::*;
    use crate::names::Names;

    #[test]
    fn token_shows_its_label_but_not_its_secret() {
        let names = Names::new("", "host:1\n%").unwrap();
        let token = Token::new(names.label(), u64::MAX, &[0x5f; 16], u32::MAX);
        assert_eq!(token.label(), "host:1%0A%25");
        assert_eq!(Token::label_of(token.as_bytes()), Some("host:1%0A%25"));
        assert_eq!(Token::parse(token.as_bytes()).unwrap().attempt, u32::MAX);
        assert!(!format!("{token:?}").contains("5f5f"));
    }

    #[test]
    fn longest_token_has_the_maximum_length() {
        let label = "l".repeat(MAX_LABEL_LENGTH);
        let token = Token::new(&label, u64::MAX, &[0; 16], u32::MAX);
        assert_eq!(token.as_bytes().len(), MAX_TOKEN_LENGTH);
        assert_eq!(Token::label_of(token.as_bytes()), Some(label.as_str()));
    }

    #[test]
    fn malformed_tokens_have_no_label() {
        let hex = "0123456789abcdef0123456789abcdef";
        for foreign in [
            hex.as_bytes(),
            b"",
            b"tn1:",
            b"tn1:p:1:me.short.1",
            format!("tn1:x:1:me.{hex}.1").as_bytes(),
            format!("tn1:p::me.{hex}.1").as_bytes(),
            format!("tn1:p:1:m e.{hex}.1").as_bytes(),
            format!("tn1:p:1:me.{hex}.99999999999").as_bytes(),
        ] {
            assert_eq!(Token::label_of(foreign), None);
        }
    }
}
