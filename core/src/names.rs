//! The format of keys and tokens on the server.
//!
//! `docs/internals/wire.md` has the full specification. The key of a lock is the prefix followed by the lock
//! name. In the name, `%`, `{` and `}` are percent-escaped, so the key contains no braces.
//!
//! Helper keys store additional data, such as the lock's queue. The name of a helper key contains
//! the lock's key in braces, so that Redis Cluster puts both keys into the same hash slot.
//!
//! A token has the form `tn1:KIND:TIME:LABEL.SECRET.ATTEMPT`, where `SECRET` is the random part. If
//! the key of a lock contains a value of any other form, another program wrote that value.
//!
//! ```
//! use tenure_core::names::{Names, Token};
//!
//! let names = Names::new("lock:", "web-1:4711")?;
//! let mut key = Vec::new();
//! names.write_key(b"order:{42}", &mut key)?;
//! assert_eq!(key, b"lock:order:%7B42%7D");
//!
//! let token = Token::new(names.label(), 1_700_000_000_000, &[0xab; 16], 3);
//! assert_eq!(token.label(), "web-1:4711");
//! // Only the label of a token is printed, never its secret.
//! assert_eq!(format!("{token:?}"), "Token(web-1:4711)");
//! assert_eq!(Token::label_of(token.as_bytes()), Some("web-1:4711"));
//! # Ok::<(), tenure_core::error::ConfigError>(())
//! ```

mod token;

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt::Write as _;

use crate::config::{MAX_LABEL_LENGTH, MAX_NAME_LENGTH, MAX_PREFIX_LENGTH};
use crate::error::ConfigError;
use token::TOKEN_PREFIX;
pub use token::{ParsedToken, Token, TokenKind};

/// The maximum length of an error message from a server, in bytes. Longer messages are truncated.
const MAX_ERROR_MESSAGE_LEN: usize = 400;

/// Converts lock names to keys, and stores the label that the client puts into its tokens.
#[derive(Clone, Debug)]
pub struct Names {
    prefix: Box<str>,
    label: Box<str>,
    uses_plain_keys: bool,
}

impl Names {
    /// Creates a converter for keys with this prefix and tokens with this label.
    ///
    /// The label tells a human reader which client holds a lock. Everyone who can read the key can
    /// see the label. Bytes that are not printable ASCII are percent-escaped.
    ///
    /// # Errors
    /// [`ConfigError::Prefix`] if the prefix contains a brace or has more than 256 bytes.
    /// [`ConfigError::Label`] if the label has more than 128 bytes after escaping.
    pub fn new(prefix: &str, label: &str) -> Result<Names, ConfigError> {
        if prefix.len() > MAX_PREFIX_LENGTH || prefix.contains(['{', '}']) {
            return Err(ConfigError::Prefix { len: prefix.len() });
        }
        let label = escape(label.as_bytes(), usize::MAX);
        if label.len() > MAX_LABEL_LENGTH {
            return Err(ConfigError::Label { len: label.len() });
        }
        Ok(Names {
            prefix: prefix.into(),
            label: label.into_boxed_str(),
            uses_plain_keys: false,
        })
    }

    /// Turns off the escaping of lock names. A key is then the prefix followed by the unchanged
    /// name, as in other lock libraries.
    #[must_use]
    pub fn plain_keys(mut self) -> Names {
        self.uses_plain_keys = true;
        self
    }

    /// Returns the escaped label.
    pub fn label(&self) -> &str {
        &self.label
    }

    /// Converts a lock name to its key, and overwrites the buffer `key` with the result.
    ///
    /// # Errors
    /// [`ConfigError::Name`] if the name is empty or has more than 1,024 bytes.
    pub fn write_key(&self, name: &[u8], key: &mut Vec<u8>) -> Result<(), ConfigError> {
        if name.is_empty() || name.len() > MAX_NAME_LENGTH {
            return Err(ConfigError::Name { len: name.len() });
        }
        key.clear();
        key.reserve_exact(self.prefix.len() + name.len());
        key.extend_from_slice(self.prefix.as_bytes());
        let is_special = |byte: &u8| matches!(byte, b'%' | b'{' | b'}');
        // It is faster to check all bytes than to stop at the first special byte.
        let has_special = name.iter().fold(false, |found, b| found | is_special(b));
        if self.uses_plain_keys || !has_special {
            key.extend_from_slice(name);
            return Ok(());
        }
        for byte in name {
            match byte {
                b'%' => key.extend_from_slice(b"%25"),
                b'{' => key.extend_from_slice(b"%7B"),
                b'}' => key.extend_from_slice(b"%7D"),
                other => key.push(*other),
            }
        }
        Ok(())
    }

    /// Converts a key back to the name of its lock. Returns `None` if `key` is not the key of a
    /// lock, for example if it is a helper key.
    ///
    /// ```
    /// use tenure_core::names::Names;
    ///
    /// let names = Names::new("lock:", "me")?;
    /// assert_eq!(names.name_of(b"lock:order:%7B42%7D").as_deref(), Some(&b"order:{42}"[..]));
    /// assert_eq!(names.name_of(&names.helper_key(b"lock:a", "forced")), None);
    /// # Ok::<(), tenure_core::error::ConfigError>(())
    /// ```
    pub fn name_of(&self, key: &[u8]) -> Option<Vec<u8>> {
        let escaped = key.strip_prefix(self.prefix.as_bytes())?;
        if self.uses_plain_keys && self.is_helper_key(escaped) {
            return None;
        }
        let name = if self.uses_plain_keys {
            escaped.to_vec()
        } else {
            unescape(escaped)?
        };
        (1..=MAX_NAME_LENGTH).contains(&name.len()).then_some(name)
    }

    /// Returns the key prefix of all locks whose names begin with `start`. An empty `start` matches
    /// every name. Unrelated keys can have the same prefix, so check each matching key with
    /// [`name_of`](Names::name_of).
    ///
    /// # Errors
    /// [`ConfigError::Name`] if `start` has more than 1,024 bytes.
    pub fn key_prefix(&self, start: &[u8]) -> Result<Vec<u8>, ConfigError> {
        let mut key = self.prefix.as_bytes().to_vec();
        if !start.is_empty() {
            self.write_key(start, &mut key)?;
        }
        Ok(key)
    }

    /// Returns the pattern for a scan of the locks whose keys begin with `start`.
    pub(crate) fn scan_pattern(&self, start: &[u8]) -> Vec<u8> {
        let mut pattern = glob_pattern(start);
        // A page has few locks if helper keys fill it, and there is one for each result.
        if start == self.prefix.as_bytes() && !self.uses_plain_keys {
            pattern.pop();
            pattern.extend_from_slice(b"[^{]*");
        }
        pattern
    }

    /// Returns whether a key is a helper key, which stores additional data for a lock.
    /// `after_prefix` is the key without the prefix.
    ///
    /// This check is needed only with [`plain_keys`](Names::plain_keys). Without that option,
    /// braces in lock names are escaped, so the key of a lock never looks like a helper key.
    fn is_helper_key(&self, after_prefix: &[u8]) -> bool {
        let after_brace = after_prefix.strip_prefix(b"{").unwrap_or_default();
        let Some(rest) = after_brace.strip_prefix(self.prefix.as_bytes()) else {
            return false;
        };
        let mut suffixes = (0..rest.len()).filter_map(|at| rest[at..].strip_prefix(b"}:"));
        suffixes.any(|suffix| {
            let is_known = |known: &&str| known.as_bytes() == suffix;
            suffix.starts_with(DATA_SUFFIX.as_bytes()) || HELPER_KEY_SUFFIXES.iter().any(is_known)
        })
    }

    /// Returns the key `PREFIX{KEY}:SUFFIX`, which stores additional data for the lock with this
    /// `key`. Unless [`plain_keys`](Names::plain_keys) is set, both keys have the same hash slot,
    /// and the returned key never collides with the key of a lock.
    pub fn helper_key(&self, key: &[u8], suffix: &str) -> Vec<u8> {
        self.helper_key_parts(key, suffix).concat()
    }

    /// Returns the key `PREFIX{KEY}:data:DATA`, for data that is written under the lock `name`. It is
    /// in the slot of that lock, and no other lock or prefix has it.
    ///
    /// # Errors
    /// [`ConfigError::Name`] if `name` is not valid.
    pub fn data_key(&self, name: &[u8], data: &[u8]) -> Result<Vec<u8>, ConfigError> {
        let mut key = Vec::new();
        self.write_key(name, &mut key)?;
        let mut data_key = self.helper_key(&key, DATA_SUFFIX);
        data_key.extend_from_slice(data);
        Ok(data_key)
    }

    /// Returns the parts of a [helper key](Names::helper_key).
    pub(crate) fn helper_key_parts<'a>(&'a self, key: &'a [u8], suffix: &'a str) -> [&'a [u8]; 5] {
        [self.prefix.as_bytes(), b"{", key, b"}:", suffix.as_bytes()]
    }
}

/// The suffix of the helper key that records who released the lock by force.
pub const FORCE_RELEASE_SUFFIX: &str = "forced";
/// The suffix of the helper key that stores the last fence.
pub const FENCE_SUFFIX: &str = "fence";
/// The suffix of the helper key that stores the waiters, sorted by the time at which they joined
/// the queue.
pub const QUEUE_SUFFIX: &str = "queue";
/// The suffix of the helper key that stores the waiters, sorted by the expiry times of their queue
/// entries.
pub const WAITER_LEASES_SUFFIX: &str = "alive";
/// The suffix of the helper key that stores the result of work that runs once.
pub const RESULT_SUFFIX: &str = "result";
/// The start of the suffix of a [data key](Names::data_key).
const DATA_SUFFIX: &str = "data:";
const HELPER_KEY_SUFFIXES: [&str; 5] = [
    RESULT_SUFFIX,
    FORCE_RELEASE_SUFFIX,
    FENCE_SUFFIX,
    QUEUE_SUFFIX,
    WAITER_LEASES_SUFFIX,
];

/// Returns a glob pattern for all keys that begin with `start`.
pub(crate) fn glob_pattern(start: &[u8]) -> Vec<u8> {
    let mut pattern = Vec::with_capacity(start.len() + 1);
    for byte in start {
        if matches!(byte, b'*' | b'?' | b'[' | b']' | b'\\') {
            pattern.push(b'\\');
        }
        pattern.push(*byte);
    }
    pattern.push(b'*');
    pattern
}

/// A wildcard that stands for all holders of a shared lock. When a lock is released by force, the
/// store records which token was removed. If all holders of a shared lock were removed, the store
/// records this value instead.
pub const ALL_HOLDERS: &[u8] = b"*";

/// Returns the label of the client that removed `token` by force. `marker` is the store's record of
/// a forced release, in the form `LABEL.TOKEN`. Returns `None` if the marker contains a different
/// token.
pub(crate) fn force_released_by<'a>(marker: &'a [u8], token: &[u8]) -> Option<&'a str> {
    let label = marker.strip_suffix(token)?.strip_suffix(b".")?;
    let label = core::str::from_utf8(label).ok()?;
    is_valid_label(label).then_some(label)
}

/// Returns the first `max_len` bytes as printable ASCII. Spaces, `%` and all bytes that are not
/// printable ASCII are percent-escaped.
///
/// Everything that comes from a server or from the caller is escaped in this way before it is
/// printed.
///
/// ```
/// use tenure_core::names::escape;
/// assert_eq!(escape(b"a b\x1b[31m%", 100), "a%20b%1B[31m%25");
/// assert_eq!(escape(b"abcdef", 3), "abc...");
/// ```
pub fn escape(bytes: &[u8], max_len: usize) -> String {
    escape_with(bytes, max_len, |b| b.is_ascii_graphic() && b != b'%')
}

/// Returns the first 400 bytes of an error reply as printable text. Works like [`escape`], but does
/// not escape spaces or `%`.
///
/// An "unknown command" error repeats the command's arguments. This function removes them, because
/// they can include a token or a password.
///
/// ```
/// use tenure_core::names::escape_text;
/// let reply = b"ERR unknown command 'AUTH', with args beginning with: 'hunter2'";
/// assert_eq!(escape_text(reply), "ERR unknown command 'AUTH',...");
/// ```
pub fn escape_text(text: &[u8]) -> String {
    // The error may quote a token or the arguments of the command. Both can be confidential, so cut
    // the text off before either appears.
    let is_secret = |rest: &[u8]| rest.starts_with(b" with args") || rest.starts_with(TOKEN_PREFIX);
    let max_len = text.len().min(MAX_ERROR_MESSAGE_LEN);
    let secret_start = (0..max_len).find(|&start| is_secret(&text[start..]));
    let end = secret_start.unwrap_or(max_len);
    escape_with(text, end, |b| b.is_ascii_graphic() || b == b' ')
}

/// Decodes a percent-escaped lock name. Returns `None` if the name is not escaped correctly.
fn unescape(escaped: &[u8]) -> Option<Vec<u8>> {
    let mut name = Vec::with_capacity(escaped.len());
    let mut rest = escaped;
    while let Some((byte, remaining)) = rest.split_first() {
        let (unescaped_byte, remaining) = match (byte, remaining) {
            (b'%', [b'2', b'5', remaining @ ..]) => (b'%', remaining),
            (b'%', [b'7', b'B', remaining @ ..]) => (b'{', remaining),
            (b'%', [b'7', b'D', remaining @ ..]) => (b'}', remaining),
            (b'%' | b'{' | b'}', _) => return None,
            (other, remaining) => (*other, remaining),
        };
        name.push(unescaped_byte);
        rest = remaining;
    }
    Some(name)
}

fn escape_with(bytes: &[u8], max_len: usize, is_shown: impl Fn(u8) -> bool) -> String {
    let kept_bytes = &bytes[..bytes.len().min(max_len)];
    let mut out = String::with_capacity(kept_bytes.len());
    for byte in kept_bytes {
        if is_shown(*byte) {
            out.push(char::from(*byte));
        } else {
            let _ = write!(out, "%{byte:02X}");
        }
    }
    if kept_bytes.len() < bytes.len() {
        out.push_str("...");
    }
    out
}

/// Truncates a label to the length that [`Names::new`] accepts. This is useful for labels that
/// contain a long host name.
pub fn shorten_label(label: &str) -> String {
    let mut label = String::from(label);
    while escape(label.as_bytes(), usize::MAX).len() > MAX_LABEL_LENGTH {
        label.pop();
    }
    label
}

fn is_valid_label(label: &str) -> bool {
    label.len() <= MAX_LABEL_LENGTH && label.bytes().all(|b| b.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_names_share_a_key() {
        let names = Names::new("lock:", "me").unwrap();
        let mut keys = std::collections::BTreeSet::new();
        let (mut key, lock_names) = (
            Vec::new(),
            ["a", "{a}", "%7Ba%7D", "a}", "}a", "a%", "a%25"],
        );
        for name in lock_names {
            names.write_key(name.as_bytes(), &mut key).unwrap();
            assert!(!key.iter().any(|b| matches!(b, b'{' | b'}')));
            keys.insert(key.clone());
        }
        assert_eq!(keys.len(), lock_names.len());
    }

    #[test]
    fn only_lock_keys_are_decoded_to_names() {
        let names = Names::new("lock:", "me").unwrap();
        let mut key = Vec::new();
        for name in ["a", "{a}", "%7Ba%7D", "a*?[x]\\", "\0\u{ff}"] {
            names.write_key(name.as_bytes(), &mut key).unwrap();
            assert_eq!(names.name_of(&key).as_deref(), Some(name.as_bytes()));
            assert_eq!(names.name_of(&names.helper_key(&key, "forced")), None);
        }
        for other in [
            "lock:", "lock:a%", "lock:a%2", "lock:%7b", "lock:{a", "other:a",
        ] {
            assert_eq!(names.name_of(other.as_bytes()), None, "{other}");
        }
        let too_long = [&b"lock:"[..], &[b'x'; MAX_NAME_LENGTH + 1]].concat();
        assert_eq!(names.name_of(&too_long), None);
        let names_with_plain_keys = Names::new("lock:", "me").unwrap().plain_keys();
        assert_eq!(
            names_with_plain_keys.name_of(b"lock:{a}%"),
            Some(b"{a}%".to_vec())
        );
        assert_eq!(names_with_plain_keys.name_of(b"lock:{lock:a}:forced"), None);
    }

    #[test]
    fn special_characters_in_scan_patterns_are_escaped() {
        let names = Names::new("a*b:", "me").unwrap();
        let pattern = |start: &[u8]| names.key_prefix(start).map(|start| glob_pattern(&start));
        assert_eq!(pattern(b"").unwrap(), br"a\*b:*");
        assert_eq!(pattern(br"[x]?\{").unwrap(), br"a\*b:\[x\]\?\\%7B*");
        assert!(pattern(&[b'x'; MAX_NAME_LENGTH + 1]).is_err());
    }

    #[test]
    fn invalid_name_or_prefix_or_label_is_refused() {
        let names = Names::new("lock:", "me").unwrap();
        let mut key = Vec::new();
        assert_eq!(
            names.write_key(b"", &mut key),
            Err(ConfigError::Name { len: 0 })
        );
        assert!(names.write_key(&[b'x'; MAX_NAME_LENGTH], &mut key).is_ok());
        let too_long = [b'x'; MAX_NAME_LENGTH + 1];
        assert_eq!(
            names.write_key(&too_long, &mut key),
            Err(ConfigError::Name {
                len: MAX_NAME_LENGTH + 1
            })
        );
        assert!(Names::new("lock{", "me").is_err());
        assert!(Names::new("lock:", &"l".repeat(MAX_LABEL_LENGTH + 1)).is_err());
    }
}
