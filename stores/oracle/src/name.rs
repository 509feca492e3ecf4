//! The names of locks, which are those of the .NET library `EricksonLopez.DistributedLock`.

use sha2::{Digest as _, Sha256};

/// The longest name: in UTF-16 units for the .NET library, and in bytes for the server.
const MAX_LENGTH: usize = 128;

/// Returns the name that a lock has for `DBMS_LOCK.ALLOCATE_UNIQUE`. Usually this is the name
/// itself.
///
/// If the name has more than 128 bytes, looks like a hash, is empty or is not UTF-8, its SHA-256 is
/// used instead, in upper-case hexadecimal digits. The same applies to a name that begins with
/// `ORA$`, because Oracle reserves these names for its own locks.
///
/// The result is for a database with the default character set, AL32UTF8. In a character set other
/// than UTF-8, the limit is 128 UTF-16 units, as in the .NET library.
///
/// ```
/// assert_eq!(tenure::oracle::lock_name("order:42"), "order:42");
/// assert!(tenure::oracle::lock_name("z".repeat(200)).starts_with("983A71DA81783DFB"));
/// ```
pub fn lock_name(name: impl AsRef<[u8]>) -> String {
    CharacterSet::Utf8.lock_name(name.as_ref())
}

/// The character set of a database, as far as it decides whether a name fits.
#[derive(Clone, Copy, Default)]
pub(crate) enum CharacterSet {
    #[default]
    Utf8,
    /// What Oracle calls `UTF8`. A character above U+FFFF has six bytes there.
    Cesu8,
    Other,
}

impl CharacterSet {
    /// Reads a language such as `AMERICAN_AMERICA.AL32UTF8`.
    pub(crate) fn of_language(language: &str) -> CharacterSet {
        match language.rsplit('.').next() {
            Some("AL32UTF8") => CharacterSet::Utf8,
            Some("UTF8") => CharacterSet::Cesu8,
            _ => CharacterSet::Other,
        }
    }

    /// Returns whether the name of this lock depends on the character set.
    pub(crate) fn matters_for(key: &[u8]) -> bool {
        CharacterSet::Cesu8.unchanged(key) != CharacterSet::Other.unchanged(key)
    }

    pub(crate) fn lock_name(self, key: &[u8]) -> String {
        let hash = || base16ct::upper::encode_string(&Sha256::digest(key));
        self.unchanged(key).map_or_else(hash, str::to_owned)
    }

    /// Returns the key as text, unless it needs a hash.
    fn unchanged(self, key: &[u8]) -> Option<&str> {
        let text = str::from_utf8(key).ok()?;
        let length = match self {
            CharacterSet::Utf8 => text.len(),
            CharacterSet::Cesu8 => text.len() + 2 * text.matches(|c| c > '\u{ffff}').count(),
            CharacterSet::Other => text.encode_utf16().count(),
        };
        let is_hash = key.len() == 64 && key.iter().all(u8::is_ascii_hexdigit);
        // The server treats an empty text as null.
        ((1..=MAX_LENGTH).contains(&length) && !is_hash && !text.starts_with("ORA$"))
            .then_some(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The hashes were computed from the rule in the source code of the .NET library.
    #[test]
    fn names_match_the_dotnet_library() {
        for name in ["order:42", "tenant:ü:日本", "ora$a", &"z".repeat(128)] {
            assert_eq!(lock_name(name), name);
        }
        let hashes = "
            z 129 BE5AAB1A91C510A74CF7010CF9ABA7D181268D499D81386950D365263B182203
            z 255 D8F9ABAD0F43FFE2FCE0032FD245BFC98EDBDAB8E222F7B6C313A35ABFD2782A
            z 256 FCC0108770388F352679507FFCF73B79716E81FF5C20F9BF5257AF737D001514
            a 64 FFE054FE7AE0CB6DC65C3AF9B61D5209F439851DB43D0BA5997337DF154668EB
            😀 128 FE398DAB7DB39BA250A21FF3E7F8099108B655511E183E3EDDE4FC55F0975D62
            ü 65 093C56FB02C0D9587AC735226F1782D01DF6C8F50F63ED494EC2E671A6BB0D00";
        for line in hashes.trim().lines() {
            let words: Vec<&str> = line.split_whitespace().collect();
            let name = words[0].repeat(words[1].parse().unwrap());
            assert_eq!(lock_name(name), words[2]);
        }
    }

    #[test]
    fn names_that_the_server_cannot_take_are_hashed() {
        for name in [&b""[..], b"\xff", b"ORA$a"] {
            assert_eq!(lock_name(name).len(), 64);
        }
        for (character_set, letter, most) in [
            ("AL32UTF8", "😀", 32),
            ("UTF8", "😀", 21),
            ("WE8MSWIN1252", "ü", 128),
        ] {
            let character_set = CharacterSet::of_language(&format!("A_B.{character_set}"));
            let fits = |name: String| character_set.lock_name(name.as_bytes()) == name;
            assert!(fits(letter.repeat(most)) && !fits(letter.repeat(most + 1)));
        }
    }
}
