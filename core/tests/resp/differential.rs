//! Compares the RESP parser and encoder of this crate with those of redis-protocol.
//!
//! Each library must be able to read what the other library writes. For damaged or random bytes,
//! both parsers must have the same result. The known exceptions are listed in
//! `differential/README.md`.

mod difference_classes;
mod nodes;
mod reference;

use crate::tree::{self, Tree};
use difference_classes::{Comparison, DIFFERENCE_CLASSES};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use redis_protocol::resp2::types::OwnedFrame;
use reference::Version;
use tenure_core::resp::{Arg, Limits, Scanner, encode, encoded_len, read};

/// An argument of a command, in one of the forms that the encoder accepts.
#[derive(Clone, Debug)]
enum Argument {
    Bytes(Vec<u8>),
    Parts(Vec<Vec<u8>>),
    Int(u64),
}

fn argument() -> impl Strategy<Value = Argument> {
    let bytes = || vec(any::<u8>(), 0..40);
    prop_oneof![
        bytes().prop_map(Argument::Bytes),
        vec(bytes(), 0..4).prop_map(Argument::Parts),
        any::<u64>().prop_map(Argument::Int),
        // Unlike `any`, this strategy generates short numbers as often as long ones.
        (0..20_u32, -1..2_i64).prop_map(|(exponent, offset)| Argument::Int(
            10_u64.pow(exponent).saturating_add_signed(offset)
        )),
    ]
}

impl Argument {
    fn bytes(&self) -> Vec<u8> {
        match self {
            Self::Bytes(bytes) => bytes.clone(),
            Self::Parts(parts) => parts.concat(),
            Self::Int(number) => number.to_string().into_bytes(),
        }
    }
}

fn encode_with_tenure(arguments: &[Argument]) -> Vec<u8> {
    let parts: Vec<Vec<&[u8]>> = arguments
        .iter()
        .map(|argument| match argument {
            Argument::Parts(parts) => parts.iter().map(Vec::as_slice).collect(),
            _ => Vec::new(),
        })
        .collect();
    let args: Vec<Arg<'_>> = arguments
        .iter()
        .zip(&parts)
        .map(|(argument, parts)| match argument {
            Argument::Bytes(bytes) => bytes.as_slice().into(),
            Argument::Parts(_) => Arg::Parts(parts),
            Argument::Int(number) => Arg::Int(*number),
        })
        .collect();
    let mut out = vec![0; encoded_len(&args)];
    assert_eq!(encode(&args, &mut out), Ok(out.len()));
    out
}

fn parse_with_tenure(bytes: &[u8]) -> Tree {
    let len = Scanner::new(Limits::DEFAULT).scan(bytes);
    assert_eq!(
        len,
        Ok(Some(bytes.len())),
        "{:?}",
        bytes.escape_ascii().to_string()
    );
    Tree::of(read(bytes))
}

/// Returns fragments of RESP in random order. Such an input resembles a valid reply more than
/// random bytes do.
fn random_fragments() -> impl Strategy<Value = Vec<u8>> {
    let fragments: &[&[u8]] = &[
        b"+",
        b"-",
        b":",
        b"$",
        b"*",
        b"_",
        b"#",
        b",",
        b"(",
        b"!",
        b"=",
        b"%",
        b"~",
        b">",
        b"|",
        b";",
        b".",
        b"?",
        b"\r\n",
        b"\r\n",
        b"\r\n",
        b"\r\n",
        b"\r\n",
        b"\r",
        b"\n",
        b"0",
        b"1",
        b"2",
        b"3",
        b"-1",
        b"4",
        b"00",
        b"+1",
        b"t",
        b"f",
        b"txt:",
        b"mkd:",
        b"inf",
        b"nan",
        b"1.5",
        b".5",
        b"e1",
        b"OK",
        b"\xff",
        b"HELLO 3",
        b"H",
        b"\x15",
        b"99999999999999999999",
        b"*1\r\n",
        b"%1\r\n",
        b"|1\r\n",
        b"~1\r\n",
        b">1\r\n",
        b":1\r\n",
        b"+a\r\n",
        b"_\r\n",
        b"$-1\r\n",
        b"*-1\r\n",
        b"$1\r\na\r\n",
        b"*0\r\n",
        b"|0\r\n",
        b"=4\r\ntxt:\r\n",
        b"#t\r\n",
        b",1\r\n",
    ];
    vec(proptest::sample::select(fragments), 0..24).prop_map(|fragments| fragments.concat())
}

/// Returns a reply in which a few bytes were changed, added, removed or repeated.
fn changed_reply() -> impl Strategy<Value = Vec<u8>> {
    let byte = || {
        prop_oneof![
            any::<u8>(),
            proptest::sample::select(b"\r\n0123456789-+?*$%~>|_,:#(!=;.".as_slice())
        ]
    };
    let reply = prop_oneof![
        tree::any_resp3_reply().prop_map(|tree| tree.bytes()),
        tree::resp2_reply().prop_map(|tree| reference::encode_resp2(&tree)),
    ];
    (reply, vec((any::<Index>(), 0..5, byte()), 0..4)).prop_map(|(mut reply, changes)| {
        for (index, change, byte) in changes {
            if reply.is_empty() {
                break;
            }
            let at = index.index(reply.len());
            match change {
                0 => reply[at] = byte,
                1 => reply.insert(at, byte),
                2 => drop(reply.remove(at)),
                3 => reply.truncate(at),
                _ => reply.extend_from_within(at..),
            }
        }
        reply.truncate(390);
        reply
    })
}

fn compare_parsers(version: Version, bytes: &[u8]) -> Result<(), TestCaseError> {
    let comparison = Comparison::new(version, bytes);
    prop_assert!(
        comparison.results_agree() || comparison.class_of_difference().is_some(),
        "unexplained on {}: {comparison:?}",
        bytes.escape_ascii().to_string()
    );
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1000, failure_persistence: None, ..ProptestConfig::default() })]

    /// redis-protocol reads the same arguments that this crate has encoded.
    #[test]
    fn reference_decoder_reads_our_commands(arguments in vec(argument(), 1..8)) {
        let out = encode_with_tenure(&arguments);
        let (frame, len) = redis_protocol::resp2::decode::decode(&out).expect("valid").expect("complete");
        prop_assert_eq!(len, out.len());
        let expected = arguments.iter().map(|argument| OwnedFrame::BulkString(argument.bytes())).collect();
        prop_assert_eq!(frame, OwnedFrame::Array(expected));
    }

    /// Both libraries encode a command in the same way.
    #[test]
    fn our_commands_equal_those_of_the_reference_encoder(arguments in vec(argument(), 1..8)) {
        let frames = arguments
            .iter()
            .map(|argument| match argument {
                Argument::Int(number) if i64::try_from(*number).is_ok() => OwnedFrame::Integer(*number as i64),
                other => OwnedFrame::BulkString(other.bytes()),
            })
            .collect();
        prop_assert_eq!(encode_with_tenure(&arguments), reference::encode_command(frames));
    }

    /// This crate reads the same RESP2 value that redis-protocol has encoded.
    #[test]
    fn our_parser_reads_resp2_from_the_reference_encoder(tree in tree::resp2_reply()) {
        prop_assert_eq!(parse_with_tenure(&reference::encode_resp2(&tree)), tree);
    }

    /// This crate reads the same RESP3 value that redis-protocol has encoded. The test ignores the
    /// order of maps and sets, because redis-protocol does not keep it.
    #[test]
    fn our_parser_reads_resp3_from_the_reference_encoder(tree in tree::resp3_reply()) {
        let (bytes, deduplicated) = reference::encode_resp3(&tree);
        prop_assert_eq!(parse_with_tenure(&bytes).sorted(), deduplicated.sorted());
    }

    /// Both parsers have the same result for damaged replies.
    #[test]
    fn both_parsers_agree_on_damaged_replies(bytes in changed_reply()) {
        compare_parsers(Version::Resp2, &bytes)?;
        compare_parsers(Version::Resp3, &bytes)?;
    }

    /// Both parsers have the same result for fragments of RESP in random order.
    #[test]
    fn both_parsers_agree_on_resp_fragments_in_random_order(bytes in random_fragments()) {
        compare_parsers(Version::Resp2, &bytes)?;
        compare_parsers(Version::Resp3, &bytes)?;
    }

    /// Both parsers have the same result for random bytes.
    #[test]
    fn both_parsers_agree_on_random_bytes(bytes in vec(any::<u8>(), 0..200)) {
        compare_parsers(Version::Resp2, &bytes)?;
        compare_parsers(Version::Resp3, &bytes)?;
    }
}

#[cfg(feature = "redis-protocol")]
mod frames {
    use tenure_core::resp::{MAX_DEPTH, Value, read_frame};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 1000, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn resp2_frame_converts_to_the_same_value(tree in tree::resp2_reply()) {
            let mut scratch = b"of the last frame".to_vec();
            prop_assert_eq!(Tree::of(read_frame(&reference::resp2_frame(&tree), &mut scratch)), tree);
        }

        #[test]
        fn resp3_frame_converts_to_the_same_value(tree in tree::resp3_reply()) {
            let (frame, deduplicated) = reference::resp3_frame(&tree);
            let mut scratch = b"of the last frame".to_vec();
            prop_assert_eq!(Tree::of(read_frame(&frame, &mut scratch)).sorted(), deduplicated.sorted());
        }
    }

    #[test]
    fn too_deep_frame_ends_in_null_and_line_breaks_become_spaces() {
        let nested = |depth| {
            let leaf = Tree::Simple(b"a\rb\nc".to_vec());
            (0..depth).fold(leaf, |inner, _| Tree::Array(vec![inner]))
        };
        for (depth, innermost) in [
            (1, Value::Simple(b"a b c")),
            (MAX_DEPTH, Value::Simple(b"a b c")),
            (MAX_DEPTH + 1, Value::Null),
            (MAX_DEPTH + 9, Value::Null),
        ] {
            let frame = reference::resp2_frame(&nested(depth));
            let mut scratch = Vec::new();
            let mut value = read_frame(&frame, &mut scratch);
            while let Value::Array(items) = value {
                assert_eq!(items.len(), 1);
                value = items.get(0).unwrap();
            }
            assert_eq!(value, innermost, "{depth}");
        }
    }
}

/// For the example of each class, the parsers must disagree, and this class must be the first one
/// that explains the difference.
#[test]
fn every_class_of_differences_has_an_example_that_differs() {
    for class in DIFFERENCE_CLASSES {
        let (version, bytes) = class.example;
        let comparison = Comparison::new(version, bytes);
        assert!(
            !comparison.results_agree(),
            "{}: {comparison:?}",
            class.name
        );
        assert_eq!(
            comparison.class_of_difference(),
            Some(class.name),
            "{comparison:?}"
        );
    }
}

#[test]
fn every_class_of_differences_is_documented_with_its_example() {
    let text = include_str!("differential/README.md");
    for class in DIFFERENCE_CLASSES {
        let row = text
            .lines()
            .find(|line| line.starts_with(&format!("| `{}` ", class.name)));
        let row = row.unwrap_or_else(|| panic!("{} is not in README.md", class.name));
        // The example is in a table, where a `|` must be written as `\|`.
        let example = class
            .example
            .1
            .escape_ascii()
            .to_string()
            .replace('|', "\\|");
        assert!(
            row.contains(&format!("`{example}`")),
            "{}: the example is not `{example}`",
            class.name
        );
    }
    let rows = text
        .lines()
        .skip_while(|line| !line.starts_with("| class "))
        .skip(2);
    assert_eq!(
        rows.take_while(|line| line.starts_with('|')).count(),
        DIFFERENCE_CLASSES.len(),
        "a class only documented"
    );
}
