//! The known differences between redis-protocol and this crate. Any other difference is a bug in
//! one of the two libraries.

use tenure_core::resp::{Limits, ProtocolError, Scanner, read};

use super::nodes::Node;
use super::reference::{self, Version};
use crate::tree::Tree;

pub(crate) struct DifferenceClass {
    /// The name of the class in the README of this test.
    pub(crate) name: &'static str,
    /// An example for which the two parsers have different results.
    pub(crate) example: (Version, &'static [u8]),
    /// Returns whether this class explains the difference.
    explains: fn(&Comparison) -> bool,
}

/// The results of both parsers for the same bytes.
#[derive(Debug)]
pub(crate) struct Comparison {
    version: Version,
    bytes: Vec<u8>,
    pub(crate) tenure_result: Result<Option<(usize, Tree)>, ProtocolError>,
    pub(crate) reference_result: Result<Option<(usize, Tree)>, String>,
}

impl Comparison {
    pub(crate) fn new(version: Version, bytes: &[u8]) -> Self {
        Self {
            version,
            bytes: bytes.to_vec(),
            tenure_result: parse_with_tenure(bytes),
            reference_result: reference::decode(version, bytes),
        }
    }

    pub(crate) fn results_agree(&self) -> bool {
        match (&self.tenure_result, &self.reference_result) {
            (Err(_), Err(_)) => true,
            (Ok(ours), Ok(reference)) => ours == reference,
            _ => false,
        }
    }

    /// Returns the first class that explains the difference.
    pub(crate) fn class_of_difference(&self) -> Option<&'static str> {
        DIFFERENCE_CLASSES
            .iter()
            .find(|class| (class.explains)(self))
            .map(|class| class.name)
    }

    /// Returns true if only this crate refuses the bytes, and if `condition` is true for its error.
    fn only_tenure_refuses(&self, condition: impl Fn(ProtocolError) -> bool) -> bool {
        self.reference_result.is_ok()
            && self
                .tenure_result
                .as_ref()
                .is_err_and(|&error| condition(error))
    }

    /// Returns true if only redis-protocol refuses the bytes, and if `condition` is true for one of
    /// the nodes in them.
    fn only_reference_refuses(&self, condition: impl Fn(&Node) -> bool) -> bool {
        self.tenure_result.is_ok()
            && self.reference_result.is_err()
            && self.contains_node(condition)
    }

    fn contains_node(&self, condition: impl Fn(&Node) -> bool) -> bool {
        Node::parse_first(&self.bytes).is_some_and(|node| node.any(&condition))
    }

    /// Finds the line because of which this crate refuses the input. Returns it without its type.
    fn refused_line(&self) -> Option<&str> {
        let len =
            (0..=self.bytes.len()).find(|&len| parse_with_tenure(&self.bytes[..len]).is_err())?;
        let line = self.bytes[..len].strip_suffix(b"\r\n")?;
        let start = line
            .windows(2)
            .rposition(|pair| pair == b"\r\n")
            .map_or(0, |at| at + 2);
        std::str::from_utf8(&line[start + 1..]).ok()
    }
}

fn parse_with_tenure(bytes: &[u8]) -> Result<Option<(usize, Tree)>, ProtocolError> {
    let len = Scanner::new(Limits::DEFAULT).scan(bytes)?;
    Ok(len.map(|len| (len, Tree::of(read(&bytes[..len])).sorted())))
}

pub(crate) const DIFFERENCE_CLASSES: &[DifferenceClass] = &[
    DifferenceClass {
        name: "terminator-unchecked",
        example: (Version::Resp3, b"$3\r\nfooXY"),
        explains: |comparison| {
            comparison.only_tenure_refuses(|error| error == ProtocolError::BadTerminator)
        },
    },
    DifferenceClass {
        name: "no-limits",
        example: (Version::Resp2, b"$1000000000\r\n"),
        explains: |comparison| {
            comparison.only_tenure_refuses(|error| {
                matches!(
                    error,
                    ProtocolError::FrameTooLong { .. }
                        | ProtocolError::LineTooLong { .. }
                        | ProtocolError::TooDeep { .. }
                        | ProtocolError::TooManyElements { .. }
                )
            })
        },
    },
    DifferenceClass {
        name: "length-spelling",
        example: (Version::Resp2, b"$+3\r\nfoo\r\n"),
        explains: |comparison| {
            comparison.only_tenure_refuses(|error| error == ProtocolError::BadLength)
                && comparison
                    .refused_line()
                    .is_some_and(|line| line.parse::<isize>().is_ok())
        },
    },
    DifferenceClass {
        name: "double-spelling",
        example: (Version::Resp3, b",.5\r\n"),
        explains: |comparison| {
            comparison.only_tenure_refuses(|error| error == ProtocolError::BadDouble)
                && comparison
                    .refused_line()
                    .is_some_and(|line| line.parse::<f64>().is_ok())
        },
    },
    DifferenceClass {
        name: "big-number-unchecked",
        example: (Version::Resp3, b"(12a\r\n"),
        explains: |comparison| {
            comparison.only_tenure_refuses(|error| error == ProtocolError::BadBigNumber)
        },
    },
    DifferenceClass {
        name: "null-content",
        example: (Version::Resp3, b"_x\r\n"),
        explains: |comparison| {
            comparison.only_tenure_refuses(|error| error == ProtocolError::BadNull)
        },
    },
    DifferenceClass {
        name: "verbatim-unchecked",
        example: (Version::Resp3, b"=5\r\ntxt-a\r\n"),
        explains: |comparison| {
            comparison.only_tenure_refuses(|error| error == ProtocolError::BadVerbatim)
        },
    },
    DifferenceClass {
        name: "streamed",
        example: (Version::Resp3, b";3\r\nfoo\r\n"),
        explains: |comparison| {
            comparison.version == Version::Resp3
                && comparison.only_tenure_refuses(|error| error == ProtocolError::Streamed)
        },
    },
    DifferenceClass {
        name: "hello-request",
        example: (Version::Resp3, b"HELLO 3\r\n"),
        explains: |comparison| {
            comparison.version == Version::Resp3
                && comparison.only_tenure_refuses(|error| {
                    matches!(
                        error,
                        ProtocolError::HttpPeer | ProtocolError::UnknownType(b'H')
                    )
                })
        },
    },
    DifferenceClass {
        name: "resp3-type",
        example: (Version::Resp2, b"_\r\n"),
        explains: |comparison| {
            comparison.version == Version::Resp2
                && comparison.only_reference_refuses(|node| !b"+-:$*".contains(&node.type_byte))
        },
    },
    DifferenceClass {
        name: "resp2-null",
        example: (Version::Resp3, b"$-1\r\n"),
        explains: |comparison| {
            comparison.version == Version::Resp3
                && comparison.only_reference_refuses(|node| {
                    b"$*".contains(&node.type_byte) && node.line == b"-1"
                })
        },
    },
    DifferenceClass {
        name: "error-utf8",
        example: (Version::Resp2, b"-ERR \xff\r\n"),
        explains: |comparison| {
            comparison.only_reference_refuses(|node| {
                node.type_byte == b'-' && std::str::from_utf8(&node.line).is_err()
            })
        },
    },
    DifferenceClass {
        name: "aggregate-key",
        example: (Version::Resp3, b"~1\r\n*0\r\n"),
        explains: |comparison| {
            comparison.version == Version::Resp3
                && comparison.only_reference_refuses(|node| {
                    node.hash_keys().iter().any(|key| key.is_aggregate())
                })
        },
    },
    DifferenceClass {
        name: "attributes-in-a-row",
        example: (Version::Resp3, b"|0\r\n|0\r\n+OK\r\n"),
        explains: |comparison| {
            comparison.version == Version::Resp3
                && comparison.only_reference_refuses(|node| {
                    node.value
                        .as_ref()
                        .is_some_and(|value| value.type_byte == b'|')
                })
        },
    },
    DifferenceClass {
        name: "attribute-of-null",
        example: (Version::Resp3, b"|0\r\n_\r\n"),
        explains: |comparison| {
            comparison.version == Version::Resp3
                && comparison.only_reference_refuses(|node| {
                    node.value
                        .as_ref()
                        .is_some_and(|value| value.type_byte == b'_')
                })
        },
    },
    DifferenceClass {
        name: "verbatim-format",
        example: (Version::Resp3, b"=5\r\nabc:x\r\n"),
        explains: |comparison| {
            comparison.version == Version::Resp3
                && comparison.only_reference_refuses(|node| {
                    node.type_byte == b'='
                        && !node.payload.starts_with(b"txt")
                        && !node.payload.starts_with(b"mkd")
                })
        },
    },
    DifferenceClass {
        name: "duplicates-collapse",
        example: (Version::Resp3, b"~2\r\n:1\r\n:1\r\n"),
        explains: |comparison| {
            let (Ok(Some(ours)), Ok(Some(reference))) =
                (&comparison.tenure_result, &comparison.reference_result)
            else {
                return false;
            };
            ours.0 == reference.0
                && comparison.version == Version::Resp3
                && comparison.contains_node(has_equal_keys)
        },
    },
];

/// Returns whether redis-protocol treats two keys of this map or set as equal. It never does so for
/// strings, because it compares their positions in the input instead of their bytes.
fn has_equal_keys(node: &Node) -> bool {
    let keys: Vec<String> = node
        .hash_keys()
        .iter()
        .filter_map(|key| comparable_scalar(key.without_attributes()))
        .collect();
    keys.iter()
        .enumerate()
        .any(|(index, key)| keys[..index].contains(key))
}

fn comparable_scalar(node: &Node) -> Option<String> {
    let line = std::str::from_utf8(&node.line).ok()?;
    match node.type_byte {
        b':' => Some(format!("integer {}", line.parse::<i64>().ok()?)),
        b',' => Some(format!("double {}", line.parse::<f64>().ok()?)),
        b'#' | b'_' => Some(line.to_owned()),
        _ => None,
    }
}
