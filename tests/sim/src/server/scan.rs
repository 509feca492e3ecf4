//! `SCAN`, and the patterns of `MATCH`.

use super::keys::{KeyValue, Keys, NOT_A_NUMBER, SYNTAX, ServerModel, ServerReply, number};

impl Keys {
    /// `SCAN cursor [MATCH pattern] [COUNT n] [TYPE type]`
    ///
    /// The cursor is a position in the order of the key hashes. So a scan returns every key that
    /// exists from its start to its end. `COUNT` applies before the filters, so a page can be empty
    /// although more pages follow.
    pub(crate) fn scan(
        &mut self,
        server_model: ServerModel,
        cursor: &[u8],
        options: &[Vec<u8>],
    ) -> ServerReply {
        let error = |text: &str| ServerReply::Error(text.to_owned());
        let cursor = std::str::from_utf8(cursor).ok().map(str::parse::<u64>);
        let Some(Ok(cursor)) = cursor else {
            return error("ERR invalid cursor");
        };

        let mut pattern = None;
        let mut count = 10_usize;
        let mut kind = None;
        for option in options.chunks(2) {
            match option {
                [name, value] if name.eq_ignore_ascii_case(b"MATCH") => pattern = Some(value),
                [name, value] if name.eq_ignore_ascii_case(b"COUNT") => match number(value) {
                    None => return error(NOT_A_NUMBER),
                    Some(n @ 1..) => count = n.try_into().unwrap_or(usize::MAX),
                    Some(_) => return error(SYNTAX),
                },
                [name, value] if name.eq_ignore_ascii_case(b"TYPE") => {
                    let value = value.to_ascii_lowercase();
                    let known = ["string", "list", "set", "zset", "hash", "stream"];
                    let known = known.iter().any(|kind| kind.as_bytes() == value);
                    if !known && matches!(server_model, ServerModel::Valkey8 | ServerModel::Valkey9)
                    {
                        return error("ERR unknown type name");
                    }
                    kind = Some(value);
                }
                _ => return error(SYNTAX),
            }
        }

        // A scan finds the expired keys that match, so their readers are notified.
        let is_match = |key: &[u8]| pattern.is_none_or(|pattern| matches(pattern, key));
        self.tracking.notify_expired(is_match);

        let ahead = self.iter().map(|(key, entry)| (hash(key), key, entry));
        let mut ahead: Vec<_> = ahead.filter(|(hash, ..)| *hash >= cursor).collect();
        ahead.sort_by_key(|(hash, ..)| *hash);
        // Keys with the same hash must be on the same page.
        let last = ahead.get(count.saturating_sub(1)).map(|(hash, ..)| *hash);
        let more = last.filter(|last| ahead.iter().any(|(hash, ..)| hash > last));

        let page = ahead
            .into_iter()
            .take_while(|(hash, ..)| last.is_none_or(|last| *hash <= last))
            .filter(|(_, key, entry)| {
                is_match(key)
                    && kind
                        .as_deref()
                        .is_none_or(|kind| kind == name(&entry.stored))
            });
        let page = page
            .map(|(_, key, _)| ServerReply::Bulk(key.clone()))
            .collect();
        let next = more.map_or(0, |last| last + 1);
        ServerReply::Array(vec![
            ServerReply::Bulk(next.to_string().into_bytes()),
            ServerReply::Array(page),
        ])
    }
}

fn name(stored: &KeyValue) -> &'static [u8] {
    match stored {
        KeyValue::Text(_) => b"string",
        KeyValue::List(_) => b"list",
        KeyValue::Sorted(_) => b"zset",
        KeyValue::Fenced { .. } => b"hash",
    }
}

/// Returns the 32-bit FNV-1a hash plus 1, because the cursor 0 ends a scan.
fn hash(key: &[u8]) -> u64 {
    let hash = key.iter().fold(0x811c_9dc5_u32, |hash, byte| {
        (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193)
    });
    u64::from(hash) + 1
}

/// Returns whether `text` matches a glob pattern. Supports `*`, `?`, `[a-c]`, `[^x]`, and `\` as
/// the escape character.
pub(crate) fn matches(pattern: &[u8], text: &[u8]) -> bool {
    match (pattern, text) {
        ([], text) => text.is_empty(),
        ([b'*', rest @ ..], text) => (0..=text.len()).any(|at| matches(rest, &text[at..])),
        (_, []) => false,
        ([b'?', pattern @ ..], [_, text @ ..]) => matches(pattern, text),
        ([b'[', pattern @ ..], [byte, text @ ..]) => {
            let (is_match, pattern) = class(pattern, *byte);
            is_match && matches(pattern, text)
        }
        ([b'\\', literal, pattern @ ..] | [literal, pattern @ ..], [byte, text @ ..]) => {
            literal == byte && matches(pattern, text)
        }
    }
}

/// Returns whether `byte` is in a character class, and the pattern after the class. A class without
/// `]` extends to the end.
fn class(pattern: &[u8], byte: u8) -> (bool, &[u8]) {
    let (is_negated, mut pattern) = match pattern {
        [b'^', rest @ ..] => (true, rest),
        _ => (false, pattern),
    };
    let mut within = false;
    loop {
        pattern = match pattern {
            [b'\\', literal, rest @ ..] => {
                within |= *literal == byte;
                rest
            }
            [b']', rest @ ..] => return (within != is_negated, rest),
            [] => return (within != is_negated, pattern),
            [from, b'-', to, rest @ ..] => {
                within |= (*from.min(to)..=*from.max(to)).contains(&byte);
                rest
            }
            [literal, rest @ ..] => {
                within |= *literal == byte;
                rest
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_patterns_match_the_expected_keys() {
        let cases: &[(&str, &str, bool)] = &[
            ("", "", true),
            ("*", "", true),
            ("a*c", "abbc", true),
            ("a*c", "abbd", false),
            ("a?c", "ac", false),
            ("[a-c]x", "bx", true),
            ("[^a-c]x", "bx", false),
            ("\\*", "*", true),
            ("\\*", "a", false),
            ("[\\]]", "]", true),
            ("[ab", "b", true),
            ("[]", "a", false),
            ("\\", "\\", true),
        ];
        for (pattern, text, expected) in cases {
            let is_match = matches(pattern.as_bytes(), text.as_bytes());
            assert_eq!(is_match, *expected, "{pattern} {text}");
        }
    }

    #[test]
    fn scan_returns_every_key_that_exists_throughout() {
        let mut keys = Keys::default();
        let put = |keys: &mut Keys, key: &str| keys.put(key.as_bytes(), KeyValue::List(1), None);
        for n in 0..50 {
            put(&mut keys, &format!("stays{n}"));
            put(&mut keys, &format!("goes{n}"));
        }
        let (mut cursor, mut seen, mut pages) = (b"0".to_vec(), Vec::new(), 0);
        loop {
            let options = [b"COUNT".to_vec(), b"3".to_vec()];
            let ServerReply::Array(page) = keys.scan(ServerModel::Redis8, &cursor, &options) else {
                panic!("no page");
            };
            let [ServerReply::Bulk(next), ServerReply::Array(found)] = &page[..] else {
                panic!("{page:?}");
            };
            seen.extend(found.iter().map(|key| format!("{key:?}")));
            if next == b"0" {
                break;
            }
            cursor.clone_from(next);
            keys.remove(format!("goes{pages}").as_bytes());
            put(&mut keys, &format!("comes{pages}"));
            pages += 1;
        }
        for n in 0..50 {
            let key = format!("{:?}", format!("stays{n}"));
            assert_eq!(seen.iter().filter(|seen| **seen == key).count(), 1, "{key}");
        }
        assert!(pages > 10);
    }
}
