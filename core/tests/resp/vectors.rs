//! Tests of the RESP parser and encoder with fixed examples: replies of real servers, limits,
//! errors and debug output.

use std::assert_matches;

use tenure_core::resp::{
    Arg, BufferTooSmall, Items, Limits, MAX_DEPTH, ProtocolError, Scanner, Value, encode,
    encoded_len, read,
};

fn scan(bytes: &[u8], limits: Limits) -> Result<Option<usize>, ProtocolError> {
    Scanner::new(limits).scan(bytes)
}

/// Parses one frame. Panics if the bytes are incomplete or contain more than one frame.
fn parse(bytes: &[u8]) -> Value<'_> {
    assert_eq!(
        scan(bytes, Limits::DEFAULT),
        Ok(Some(bytes.len())),
        "{}",
        bytes.escape_ascii()
    );
    read(bytes)
}

fn parse_items(bytes: &[u8]) -> Items<'_> {
    parse(bytes).as_items().expect("an array, set or push")
}

// Replies of real servers in RESP2.

#[test]
fn resp2_null_string_and_null_array_are_read_as_null() {
    assert_eq!(parse(b"$-1\r\n"), Value::Null);
    assert_eq!(parse(b"*-1\r\n"), Value::Null);
}

#[test]
fn resp2_ping_reply_while_subscribed_is_an_array() {
    assert!(
        parse_items(b"*2\r\n$4\r\npong\r\n$0\r\n\r\n")
            .iter()
            .eq([Value::Bulk(b"pong"), Value::Bulk(b"")])
    );
}

// Replies of real servers in RESP3.

#[test]
fn resp3_null_is_read_alone_and_inside_an_array() {
    assert_eq!(parse(b"_\r\n"), Value::Null);
    assert!(parse_items(b"*3\r\n:1\r\n_\r\n:3\r\n").iter().eq([
        Value::Int(1),
        Value::Null,
        Value::Int(3)
    ]));
}

#[test]
fn doubles_are_read() {
    assert_eq!(parse(b",3.5\r\n"), Value::Double(3.5));
    assert_eq!(parse(b",inf\r\n"), Value::Double(f64::INFINITY));
    assert_eq!(parse(b",-1e5\r\n"), Value::Double(-1e5));
    assert_matches!(parse(b",nan\r\n"), Value::Double(number) if number.is_nan());
}

#[test]
fn errors_from_scripts_and_from_the_server_are_read() {
    for text in [
        "MYERR x",
        "ERR NOCODE",
        "NOPROTO unsupported protocol version",
        "ERR Protocol error: invalid bulk length",
    ] {
        let reply = format!("-{text}\r\n");
        assert_eq!(parse(reply.as_bytes()).error(), Some(text.as_bytes()));
        assert_eq!(
            parse(reply.as_bytes()).as_bytes(),
            None,
            "an error is not taken for a string"
        );
    }
    assert_eq!(
        parse(b"-ERR \xff\r\n").error(),
        Some(b"ERR \xff".as_slice()),
        "not always UTF-8"
    );
    assert_eq!(
        parse(b"!5\r\nERR\r\n\r\n").error(),
        Some(b"ERR\r\n".as_slice())
    );
}

#[test]
fn hello_reply_needs_a_depth_limit_of_four() {
    let hello = b"%7\r\n$6\r\nserver\r\n$5\r\nredis\r\n$7\r\nversion\r\n$5\r\n8.6.3\r\n$5\r\nproto\r\n:3\r\n$2\r\nid\r\n:7\r\n\
        $4\r\nmode\r\n$10\r\nstandalone\r\n$4\r\nrole\r\n$6\r\nmaster\r\n$7\r\nmodules\r\n*1\r\n%4\r\n$4\r\nname\r\n\
        $9\r\nvectorset\r\n$3\r\nver\r\n:1\r\n$4\r\npath\r\n$0\r\n\r\n$4\r\nargs\r\n*0\r\n";
    let field = |map, name: &[u8]| {
        let Value::Map(items) = map else {
            panic!("{map:?}")
        };
        let mut pairs = items.pairs();
        let found = pairs.find(|(key, _)| key.as_bytes() == Some(name));
        found.map(|(_, value)| value).unwrap()
    };
    let reply = parse(hello);
    assert_matches!(reply, Value::Map(items) if items.len() == 14);
    assert_eq!(field(reply, b"proto"), Value::Int(3));
    assert_eq!(field(reply, b"version"), Value::Bulk(b"8.6.3"));
    let modules = field(reply, b"modules").as_items().unwrap();
    let arguments = field(modules.get(0).unwrap(), b"args");
    assert!(arguments.as_items().unwrap().is_empty());
    assert_eq!(
        scan(
            hello,
            Limits {
                depth: 4,
                ..Limits::DEFAULT
            }
        ),
        Ok(Some(hello.len()))
    );
    assert_eq!(
        scan(
            hello,
            Limits {
                depth: 3,
                ..Limits::DEFAULT
            }
        ),
        Err(ProtocolError::TooDeep { limit: 3 })
    );
}

#[test]
fn push_messages_are_read_between_replies_and_inside_one() {
    let stream = b"+OK\r\n>2\r\n$10\r\ninvalidate\r\n*1\r\n$6\r\nlock:a\r\n:1\r\n";
    let mut scanner = Scanner::new(Limits::DEFAULT);
    let (mut at, mut kinds) = (0, Vec::new());
    while let Some(len) = scanner.scan(&stream[at..]).unwrap() {
        kinds.push(matches!(read(&stream[at..at + len]), Value::Push(_)));
        at += len;
    }
    assert_eq!((at, kinds), (stream.len(), vec![false, true, false]));

    // If `SUBSCRIBE` is sent in a transaction, the reply to `EXEC` contains the push message of the
    // subscription.
    let exec = parse_items(b"*2\r\n>3\r\n$9\r\nsubscribe\r\n$1\r\nx\r\n:1\r\n_\r\n");
    assert_matches!(exec.get(0), Some(Value::Push(push)) if push.len() == 3);
    assert_eq!(exec.get(1), Some(Value::Null));
}

#[test]
fn remaining_resp_types_are_read() {
    assert_eq!(parse(b"#t\r\n"), Value::Bool(true));
    assert_eq!(parse(b"#f\r\n"), Value::Bool(false));
    assert_eq!(
        parse(b"(-123456789012345678901234567890\r\n"),
        Value::BigNumber(b"-123456789012345678901234567890")
    );
    assert_eq!(
        parse(b"=8\r\ntxt:a\r\nb\r\n"),
        Value::Verbatim {
            format: *b"txt",
            text: b"a\r\nb"
        }
    );
    assert_eq!(parse(b"=4\r\nabc:\r\n").as_bytes(), Some(b"".as_slice()));
    assert_matches!(parse(b"~2\r\n+a\r\n+b\r\n"), Value::Set(items) if items.len() == 2);
    assert_eq!(parse(b":-9223372036854775808\r\n").as_int(), Some(i64::MIN));
    assert_eq!(parse(b"+\r\n"), Value::Simple(b""));
    assert_eq!(parse(b"*0\r\n"), parse(b"*0\r\n"));
    assert_ne!(parse(b"*0\r\n"), parse(b"~0\r\n"), "an array is no set");
}

#[test]
fn attributes_are_skipped_at_every_level() {
    let reply = b"|1\r\n+a\r\n*0\r\n*2\r\n|1\r\n+b\r\n|0\r\n:9\r\n:1\r\n|0\r\n|0\r\n:2\r\n";
    assert!(parse_items(reply).iter().eq([Value::Int(1), Value::Int(2)]));
    assert_eq!(
        scan(b"|1\r\n+a\r\n:1\r\n", Limits::DEFAULT),
        Ok(None),
        "the value is still to come"
    );
    assert_eq!(scan(b"*1\r\n|0\r\n", Limits::DEFAULT), Ok(None));
}

// Limits. The parser accepts a reply that reaches a limit, and refuses a reply that exceeds it by
// one.

#[test]
fn frame_above_the_size_limit_is_refused() {
    let limits = |frame| Limits {
        frame,
        ..Limits::DEFAULT
    };
    let frames: [&[u8]; 6] = [
        b"+OK\r\n",
        b"_\r\n",
        b"$3\r\nfoo\r\n",
        b"*2\r\n:1\r\n:2\r\n",
        b"|0\r\n=5\r\ntxt:a\r\n",
        b"*1\r\n$0\r\n\r\n",
    ];
    for frame in frames {
        assert_eq!(
            scan(frame, limits(frame.len())),
            Ok(Some(frame.len())),
            "{}",
            frame.escape_ascii()
        );
        let limit = frame.len() - 1;
        assert_eq!(
            scan(frame, limits(limit)),
            Err(ProtocolError::FrameTooLong { limit }),
            "{}",
            frame.escape_ascii()
        );
    }
    assert_eq!(
        scan(b"$65528\r\n", Limits::DEFAULT),
        Err(ProtocolError::FrameTooLong { limit: 65536 })
    );
    assert_eq!(
        scan(b"$65526\r\n", Limits::DEFAULT),
        Ok(None),
        "8 + 65526 + 2 is the limit"
    );
}

#[test]
fn line_above_the_length_limit_is_refused() {
    let limits = Limits {
        line: 5,
        ..Limits::DEFAULT
    };
    assert_eq!(scan(b"+12345\r\n", limits), Ok(Some(8)));
    assert_eq!(
        scan(b"+123456\r\n", limits),
        Err(ProtocolError::LineTooLong { limit: 5 })
    );
    assert_eq!(
        scan(b"+123456", limits),
        Err(ProtocolError::LineTooLong { limit: 5 }),
        "before it ends"
    );
}

#[test]
fn nesting_above_the_depth_limit_is_refused() {
    for kind in ["*1\r\n", "~1\r\n", ">1\r\n", "%1\r\n+k\r\n", "|1\r\n+k\r\n"] {
        let reply = |depth| [kind.repeat(depth), "_\r\n".repeat(depth + 1)].concat();
        let scan_with_limit = |depth, limit| {
            scan(
                reply(depth).as_bytes(),
                Limits {
                    depth: limit,
                    ..Limits::DEFAULT
                },
            )
        };
        assert_matches!(scan_with_limit(8, 8), Ok(Some(_)), "{kind:?}");
        assert_eq!(
            scan_with_limit(9, 8),
            Err(ProtocolError::TooDeep { limit: 8 }),
            "{kind:?}"
        );
        assert_matches!(scan_with_limit(32, 255), Ok(Some(_)), "{kind:?}");
        assert_eq!(
            scan_with_limit(33, 255),
            Err(ProtocolError::TooDeep { limit: MAX_DEPTH }),
            "{kind:?}"
        );
    }
    assert_eq!(
        scan(
            b"*0\r\n",
            Limits {
                depth: 0,
                ..Limits::DEFAULT
            }
        ),
        Err(ProtocolError::TooDeep { limit: 0 })
    );
    assert_eq!(
        scan(
            b"+OK\r\n",
            Limits {
                depth: 0,
                ..Limits::DEFAULT
            }
        ),
        Ok(Some(5))
    );
    // Values next to each other do not increase the depth.
    assert_eq!(
        scan(
            b"*2\r\n*0\r\n*0\r\n",
            Limits {
                depth: 2,
                ..Limits::DEFAULT
            }
        ),
        Ok(Some(12))
    );
}

#[test]
fn element_limit_applies_to_the_whole_frame() {
    let limits = Limits {
        elements: 4,
        ..Limits::DEFAULT
    };
    let too_many = Err(ProtocolError::TooManyElements { limit: 4 });
    assert_matches!(scan(b"*4\r\n:1\r\n:2\r\n:3\r\n:4\r\n", limits), Ok(Some(_)));
    assert_eq!(scan(b"*5\r\n", limits), too_many);
    assert_matches!(scan(b"%2\r\n:1\r\n:2\r\n:3\r\n:4\r\n", limits), Ok(Some(_)));
    assert_eq!(scan(b"%3\r\n", limits), too_many);
    assert_eq!(scan(b"*1\r\n*4\r\n", limits), too_many);
    assert_eq!(scan(b"|1\r\n:1\r\n:2\r\n*3\r\n", limits), too_many);
    // The scanner counts the elements of each frame separately.
    let mut scanner = Scanner::new(limits);
    for _ in 0..3 {
        assert_matches!(scanner.scan(b"*3\r\n:1\r\n:2\r\n:3\r\n"), Ok(Some(_)));
    }
}

/// If a length is too large, the scanner refuses the reply before the payload arrives.
#[test]
fn announced_length_above_the_limit_is_refused_at_once() {
    for length in [
        "1000000000",
        "9223372036854775807",
        "18446744073709551615",
        "99999999999999999999999999",
    ] {
        for kind in ["$", "!", "="] {
            let reply = format!("{kind}{length}\r\n");
            assert_eq!(
                scan(reply.as_bytes(), Limits::DEFAULT),
                Err(ProtocolError::FrameTooLong { limit: 65536 })
            );
        }
        for kind in ["*", "~", ">", "%", "|"] {
            let reply = format!("{kind}{length}\r\n");
            assert_eq!(
                scan(reply.as_bytes(), Limits::DEFAULT),
                Err(ProtocolError::TooManyElements { limit: 1024 })
            );
        }
    }
}

// Errors.

#[test]
fn every_protocol_error_can_occur() {
    use ProtocolError::*;
    let cases: &[(&[u8], ProtocolError)] = &[
        (b"$+3\r\n", BadLength),
        (b"$03\r\n", BadLength),
        (b"$-2\r\n", BadLength),
        (b"$\r\n", BadLength),
        (b"*1a\r\n", BadLength),
        (b"%-1\r\n", BadLength),
        (b"=-1\r\n", BadLength),
        (b">-1\r\n", BadLength),
        (b":\r\n", BadInteger),
        (b":1.5\r\n", BadInteger),
        (b":9223372036854775808\r\n", BadInteger),
        (b"$3\r\nfooXY", BadTerminator),
        (b"$3\r\nfoo\rY", BadTerminator),
        (b"$3\r\nfoo\n", BadTerminator),
        (b"+a\rb\r\n", BadTerminator),
        (b"+a\nb\r\n", BadTerminator),
        (b"+a\n", BadTerminator),
        (b"_\r\r\n", BadTerminator),
        (b"?", UnknownType(b'?')),
        (b"\x00", UnknownType(0)),
        (b"*1\r\nH", UnknownType(b'H')),
        (b"*1\r\n\x15", UnknownType(0x15)),
        (b"+OK\r\nH", UnknownType(b'H')),
        (b"$?\r\n", Streamed),
        (b"*?\r\n", Streamed),
        (b"%?\r\n", Streamed),
        (b";", Streamed),
        (b".", Streamed),
        (b"\x15\x03\x03\x00\x02\x02\x46", TlsPeer),
        (b"\x16", TlsPeer),
        (b"HTTP/1.1 400 Bad Request\r\n", HttpPeer),
        (b"#x\r\n", BadBool),
        (b"#\r\n", BadBool),
        (b",1.\r\n", BadDouble),
        (b"(1.5\r\n", BadBigNumber),
        (b"_x\r\n", BadNull),
        (b"=3\r\n", BadVerbatim),
        (b"=5\r\ntxtaa\r\n", BadVerbatim),
    ];
    for &(bytes, error) in cases {
        let mut scanner = Scanner::new(Limits::DEFAULT);
        let mut start = 0;
        let result = loop {
            match scanner.scan(&bytes[start..]) {
                Ok(Some(len)) => start += len,
                other => break other,
            }
        };
        assert_eq!(result, Err(error), "{}", bytes.escape_ascii());
        assert_eq!(scanner.scan(b"+OK\r\n"), Err(error), "it stays failed");
        scanner.reset();
        assert_eq!(scanner.scan(b"+OK\r\n"), Ok(Some(5)));
    }
}

#[test]
fn errors_say_what_is_wrong() {
    assert_eq!(
        ProtocolError::FrameTooLong { limit: 7 }.to_string(),
        "a reply is longer than the limit of 7 bytes"
    );
    assert_eq!(
        ProtocolError::UnknownType(0).to_string(),
        "a reply starts with byte 0x00, which is no RESP type"
    );
    assert_eq!(
        BufferTooSmall { needed: 14 }.to_string(),
        "the command needs 14 bytes"
    );
    let _: &dyn core::error::Error = &ProtocolError::BadNull;
    assert!(size_of::<ProtocolError>() <= 16 && size_of::<Value<'_>>() <= 40);
}

// Commands.

#[test]
fn lock_command_is_encoded_correctly() {
    let prefixed = [b"lock:".as_slice(), b"a"];
    let args = [
        "SET".into(),
        Arg::Parts(&prefixed),
        (&b"value"[..]).into(),
        b"NX".into(),
        "GET".into(),
        "PX".into(),
        30_000.into(),
    ];
    let expected = b"*7\r\n$3\r\nSET\r\n$6\r\nlock:a\r\n$5\r\nvalue\r\n$2\r\nNX\r\n$3\r\nGET\r\n$2\r\nPX\r\n$5\r\n30000\r\n";
    let mut out = [0xAA; 128];
    assert_eq!(encode(&args, &mut out), Ok(expected.len()));
    assert_eq!(&out[..expected.len()], expected);
    assert!(
        out[expected.len()..].iter().all(|&byte| byte == 0xAA),
        "nothing behind it is touched"
    );
    assert_eq!(encoded_len(&args), expected.len());
}

#[test]
fn exact_buffer_is_enough_and_a_smaller_one_is_left_unchanged() {
    let args = ["GET".into(), "a".into(), Arg::Int(u64::MAX)];
    let needed = encoded_len(&args);
    assert_eq!(encode(&args, &mut vec![0; needed]), Ok(needed));
    let mut small = vec![0xAA; needed - 1];
    assert_eq!(encode(&args, &mut small), Err(BufferTooSmall { needed }));
    assert!(small.iter().all(|&byte| byte == 0xAA));
}

#[cfg(feature = "alloc")]
#[test]
fn appended_command_keeps_the_bytes_before_it() {
    use bytes::Buf as _;

    let mut out = tenure_core::resp::Buffer::new();
    out.reserve_space(6)[..6].copy_from_slice(b"before");
    out.mark_as_written(6);
    tenure_core::resp::encode_to(&["PING".into()], &mut out);
    assert_eq!(out.chunk(), b"before*1\r\n$4\r\nPING\r\n");
}

/// Encodes arguments of many lengths, each into a buffer of exactly the right size and into larger
/// ones. The result must not depend on the size of the buffer.
#[test]
fn arguments_are_encoded_the_same_with_any_spare_room() {
    let text = "x".repeat(1100);
    let lengths = [0, 1, 8, 9, 10, 11, 99, 100, 101, 999, 1000, 1001];
    let numbers = [
        0,
        9,
        10,
        999_999,
        1_000_000,
        99_999_999,
        100_000_000,
        u64::MAX,
    ];
    let strings = lengths.map(|len| (text[..len].to_owned(), Arg::from(&text[..len])));
    let bytes = lengths.map(|len| (text[..len].to_owned(), Arg::from(&text.as_bytes()[..len])));
    let numbers = numbers.map(|number| (number.to_string(), Arg::Int(number)));
    for (words, arg) in strings.into_iter().chain(bytes).chain(numbers) {
        for count in [1, 9, 10, 100] {
            let header = format!("*{count}\r\n");
            let encoded_arg = format!("${}\r\n{words}\r\n", words.len());
            let expected = header + &encoded_arg.repeat(count);
            let args = vec![arg; count];
            assert_eq!(encoded_len(&args), expected.len());
            for spare in [0, 1, 11, 12, 15, 16, 40] {
                let mut out = vec![0xAA; expected.len() + spare];
                assert_eq!(encode(&args, &mut out), Ok(expected.len()));
                assert_eq!(&out[..expected.len()], expected.as_bytes());
                assert!(out[expected.len()..].iter().all(|&byte| byte == 0xAA));
            }
            #[cfg(feature = "alloc")]
            {
                use bytes::Buf as _;

                assert_eq!(arg.to_vec(), words.as_bytes());
                let mut out = tenure_core::resp::Buffer::new();
                for _ in 0..3 {
                    tenure_core::resp::encode_to(&args, &mut out);
                }
                assert_eq!(out.chunk(), expected.repeat(3).as_bytes());
            }
        }
    }
}

/// A command can be larger than the memory of the machine, because many parts can refer to the same
/// slice.
#[test]
fn a_command_larger_than_any_memory_is_an_error() {
    let huge = vec![0_u8; 1 << 20];
    let parts = vec![huge.as_slice(); 1 << 20];
    let args = vec![Arg::Parts(&parts); 4];
    assert_matches!(encode(&args, &mut [0; 64]), Err(BufferTooSmall { needed }) if needed > 1 << 40);
}

// Bytes that the scanner has not checked.

#[test]
fn item_count_is_limited_by_the_bytes_received() {
    let items = read(b"*999999999\r\n:1\r\n+").as_items().unwrap();
    assert_eq!(items.len(), 1, "five bytes hold one element at most");
    assert!(items.iter().eq([Value::Int(1)]));
    let items = read(b"*9\r\n:1\r\n?????").as_items().unwrap();
    assert!(items.iter().eq([Value::Int(1), Value::Null, Value::Null]));
    assert_eq!(read(b""), Value::Null);
    assert_eq!(read(b"$5\r\nhell"), Value::Null);
}

// Debug output.

#[test]
fn debug_shows_structure_and_no_payload() {
    let debug_output = |bytes: &[u8]| format!("{:?}", read(bytes));
    assert_eq!(debug_output(b"+OK\r\n"), "Simple(\"OK\")");
    assert_eq!(
        debug_output(b"+\x1b[2J\r\n"),
        "Simple(\"\\x1b[2J\")",
        "escaped"
    );
    assert_eq!(debug_output(b"$6\r\nsecret\r\n"), "Bulk(6 bytes)");
    assert_eq!(
        debug_output(b"=10\r\ntxt:secret\r\n"),
        "Verbatim(txt, 6 bytes)"
    );
    assert_eq!(
        debug_output(b"*2\r\n:1\r\n~1\r\n_\r\n"),
        "Array[Int(1), Set[Null]]"
    );
    assert_eq!(
        debug_output(b"%1\r\n+a\r\n#t\r\n"),
        "Map{Simple(\"a\"): Bool(true)}"
    );
    // If a server does not know a command, its error repeats the arguments, which can be secret.
    let unknown_command_error =
        b"-ERR unknown command 'DELIFEQ', with args beginning with: 'lock:a' 'secret'\r\n";
    assert_eq!(
        debug_output(unknown_command_error),
        "Error(\"ERR\", 74 bytes)"
    );
    assert!(!format!("{:?}", [Arg::from("secret"), Arg::Parts(&[b"secret"])]).contains("secret"));
}

#[test]
fn debug_output_is_short_for_any_reply() {
    let long_array = [b"*1000\r\n".as_slice(), &b"+aaaa\r\n".repeat(1000)].concat();
    let debug_output = format!("{:?}", parse(&long_array));
    assert!(
        debug_output.len() < 1000 && debug_output.ends_with("... 968 more]"),
        "{debug_output}"
    );
    let long_line = [b"+".as_slice(), &[0xFF; 4000], b"\r\n"].concat();
    let debug_output = format!("{:?}", parse(&long_line));
    assert!(
        debug_output.len() < 400 && debug_output.contains("... 3936 more bytes"),
        "{debug_output}"
    );
}
