//! Tests of `Connection`. They cover every path through the handshake, and a disconnect after each
//! byte of a request.

use core::assert_matches;
use core::time::Duration;
use std::format;
use std::string::String;
use std::vec;
use std::vec::Vec;

use proptest::prelude::*;

use super::*;
use crate::error::UnsuitableServer;
use crate::resp::{ProtocolError, encode_to};
use crate::time::Deadline;

const NOW: Tick = Tick::from_micros(1_000);
const TIMEOUT: Duration = Duration::from_secs(1);

fn config(
    user: Option<&str>,
    password: Option<&str>,
    database: u32,
    name: Option<&str>,
) -> ConnectionConfig {
    ConnectionConfig {
        user: user.map(Into::into),
        password: password.map(Into::into),
        database,
        client_name: name.map(Into::into),
        limits: Limits::default(),
    }
}

fn feed(connection: &mut Connection<u32>, bytes: &[u8]) {
    connection.receive_buffer()[..bytes.len()].copy_from_slice(bytes);
    connection.received(bytes.len());
}

/// Sends all unsent bytes, and returns them as text.
fn send_all(connection: &mut Connection<u32>) -> String {
    let text = String::from_utf8_lossy(connection.transmit(NOW)).into_owned();
    connection.handle_transmitted(text.len());
    let words = text
        .split("\r\n")
        .filter(|word| !word.is_empty() && !word.starts_with(['*', '$']));
    words.collect::<Vec<_>>().join(" ")
}

/// Runs a handshake in which the server sends these replies. Returns the command that the client
/// sent in each step, and the result.
fn handshake(
    config: ConnectionConfig,
    replies: &[&str],
) -> (Vec<String>, Result<ServerInfo, ConnectionFault>) {
    let mut connection = Connection::new(config);
    connection.open();
    let mut steps = vec![send_all(&mut connection)];
    for reply in replies {
        feed(&mut connection, reply.as_bytes());
        match connection.poll() {
            Ok(None) => steps.push(send_all(&mut connection)),
            Ok(Some(Incoming::Ready(info))) => {
                assert!(connection.is_ready() && connection.unsent_len() == 0);
                return (steps, Ok(info));
            }
            Ok(other) => panic!("{other:?}"),
            Err(fault) => return (steps, Err(fault)),
        }
    }
    panic!("not over after {steps:?}");
}

const HELLO_REPLY: &str = "%3\r\n+server\r\n+redis\r\n+version\r\n+8.6.3\r\n+proto\r\n:3\r\n";

#[test]
fn hello_includes_credentials_and_client_name() {
    let (steps, info) = handshake(config(Some("u"), Some("pw"), 0, Some("me")), &[HELLO_REPLY]);
    assert_eq!(steps, ["HELLO 3 AUTH u pw SETNAME me"]);
    let info = info.unwrap();
    assert_eq!(
        (info.protocol, info.server_kind, info.version),
        (3, ServerKind::Redis, Some((8, 6)))
    );
    let (steps, _) = handshake(config(None, Some("pw"), 0, None), &[HELLO_REPLY]);
    assert_eq!(steps, ["HELLO 3 AUTH default pw"]);
}

#[test]
fn cluster_node_is_refused() {
    for (mode, refused) in [("standalone", false), ("cluster", true)] {
        let hello = format!("%2\r\n+proto\r\n:3\r\n$4\r\nmode\r\n+{mode}\r\n");
        let (_, info) = handshake(config(None, None, 0, None), &[&hello]);
        let fault = ConnectionFault::UnsuitableServer(UnsuitableServer::Cluster);
        assert_eq!(info.err(), refused.then_some(fault), "{mode}");
        assert!(!fault.is_temporary());
    }
}

#[test]
fn handshake_falls_back_to_resp2_if_hello_is_refused() {
    for refusal in [
        "-ERR unknown command 'HELLO'\r\n",
        "-NOPROTO unsupported protocol version\r\n",
        "-NOPERM no hello\r\n",
    ] {
        let (steps, info) = handshake(
            config(Some("u"), Some("pw"), 4, Some("me")),
            &[refusal, "+OK\r\n", "+OK\r\n", "+OK\r\n"],
        );
        assert_eq!(steps[1..], ["AUTH u pw", "CLIENT SETNAME me", "SELECT 4"]);
        assert_eq!(info.unwrap().protocol, 2);
        let (steps, info) = handshake(config(None, Some("pw"), 0, None), &[refusal, "+OK\r\n"]);
        assert_eq!(
            (&steps[1..], info.unwrap().protocol),
            (&["AUTH pw".into()][..], 2)
        );
        let (steps, info) = handshake(config(None, None, 0, None), &[refusal]);
        assert_eq!((steps.len(), info.unwrap().protocol), (1, 2));
    }
}

#[test]
fn handshake_tolerates_a_rejected_client_name_but_not_a_rejected_database() {
    let (steps, info) = handshake(
        config(None, None, 4, Some("me")),
        &[
            "-ERR unknown\r\n",
            "-NOPERM no client|setname\r\n",
            "+OK\r\n",
        ],
    );
    assert_eq!(
        (steps.last().map(String::as_str), info.is_ok()),
        (Some("SELECT 4"), true)
    );
    let (_, info) = handshake(
        config(None, None, 400, None),
        &[HELLO_REPLY, "-ERR DB index is out of range\r\n"],
    );
    assert_eq!(
        info,
        Err(ConnectionFault::Handshake(ServerError::UnknownDatabase))
    );
    assert!(!ConnectionFault::Handshake(ServerError::UnknownDatabase).is_temporary());
}

#[test]
fn authentication_errors_in_the_handshake_are_permanent() {
    for (replies, error) in [
        (
            &["-WRONGPASS invalid username-password pair or user is disabled.\r\n"][..],
            ServerError::WrongPass,
        ),
        (
            &["-NOAUTH HELLO must be called with the client already authenticated\r\n"; 2],
            ServerError::NoAuth,
        ),
        (
            &["-DENIED Redis is running in protected mode\r\n"],
            ServerError::Denied,
        ),
        (
            &["-ERR unknown command\r\n", "-WRONGPASS no\r\n"],
            ServerError::WrongPass,
        ),
        (
            &[
                "-ERR unknown command\r\n",
                "-ERR AUTH called without any password configured\r\n",
            ],
            ServerError::Other,
        ),
        (
            &[
                "-ERR unknown command\r\n",
                "+OK\r\n",
                "-NOAUTH Authentication required.\r\n",
            ],
            ServerError::NoAuth,
        ),
    ] {
        let (_, info) = handshake(config(None, Some("pw"), 0, Some("me")), replies);
        assert_eq!(info, Err(ConnectionFault::Handshake(error)), "{replies:?}");
        assert!(!ConnectionFault::Handshake(error).is_temporary());
    }
    let (_, info) = handshake(
        config(None, None, 1, None),
        &[HELLO_REPLY, "-LOADING wait\r\n"],
    );
    assert!(info.unwrap_err().is_temporary());
}

#[test]
fn password_is_sent_alone_if_a_proxy_ignores_it_in_hello() {
    let replies = ["-NOAUTH Authentication required.\r\n", "+OK\r\n"];
    let (steps, info) = handshake(config(None, Some("pw"), 0, None), &replies);
    assert_eq!(steps[1..], ["AUTH pw"]);
    assert_eq!(info.unwrap().protocol, 2);
    let (_, info) = handshake(config(None, None, 0, None), &replies);
    assert_eq!(info, Err(ConnectionFault::Handshake(ServerError::NoAuth)));
}

#[test]
fn only_an_old_dragonfly_may_call_itself_standalone_in_a_cluster() {
    for (version, field, is_accepted) in [
        ("6.2.11", "dragonfly_version", true),
        ("7.4.0", "dragonfly_version", false),
        ("6.2.11", "id", false),
    ] {
        let hello =
            format!("%3\r\n+version\r\n+{version}\r\n+{field}\r\n+1\r\n+mode\r\n+standalone\r\n");
        let info = server_info(&read(hello.as_bytes()), ServerMode::Cluster);
        assert_eq!(info.is_ok(), is_accepted, "{version}, {field}");
    }
}

#[test]
fn max_clients_error_is_always_temporary() {
    let of_upstash = "-ERR max concurrent connections exceeded\r\n";
    let (_, info) = handshake(config(None, None, 0, None), &[of_upstash]);
    assert_eq!(info, Err(ConnectionFault::Closed));
    let too_many_clients = "-ERR max number of clients reached\r\n";
    let (_, info) = handshake(config(None, None, 0, None), &[too_many_clients]);
    assert_eq!(info, Err(ConnectionFault::Closed));
    // Here, the error arrives before the client has sent `HELLO`.
    let mut connection: Connection<u32> = Connection::new(ConnectionConfig::default());
    connection.open();
    feed(&mut connection, too_many_clients.as_bytes());
    assert_eq!(connection.poll().unwrap_err(), ConnectionFault::Closed);
    assert_eq!(
        connection.fault_text(),
        &too_many_clients.as_bytes()[1..too_many_clients.len() - 2]
    );
    connection.open();
    feed(
        &mut connection,
        b"-DENIED Redis is running in protected mode\r\n",
    );
    assert_eq!(
        connection.poll().unwrap_err(),
        ConnectionFault::Handshake(ServerError::Denied)
    );
}

#[test]
fn error_identifies_a_tls_or_http_server() {
    for (bytes, expected) in [
        (&b"\x15\x03\x01\x00\x02\x02\x46"[..], ProtocolError::TlsPeer),
        (b"HTTP/1.1 400 Bad Request\r\n", ProtocolError::HttpPeer),
        (b"220 smtp\r\n", ProtocolError::UnknownType(b'2')),
    ] {
        let mut connection: Connection<u32> = Connection::new(ConnectionConfig::default());
        connection.open();
        send_all(&mut connection);
        feed(&mut connection, bytes);
        let fault = connection.poll().unwrap_err();
        assert_eq!(fault, ConnectionFault::Protocol(expected));
        assert!(!fault.is_temporary());
    }
}

fn ready_connection() -> Connection<u32> {
    let mut connection = Connection::new(ConnectionConfig::default());
    connection.open();
    send_all(&mut connection);
    feed(&mut connection, HELLO_REPLY.as_bytes());
    assert_matches!(connection.poll(), Ok(Some(Incoming::Ready(_))));
    connection
}

fn submit(connection: &mut Connection<u32>, tag: u32, timeout: Duration) {
    connection.submit(tag, timeout, |out| {
        encode_to(&["PING".into(), u64::from(tag).into()], out);
        1
    });
}

#[test]
fn unexpected_reply_ends_the_connection() {
    let mut connection = ready_connection();
    feed(&mut connection, b"+OK\r\n");
    assert_eq!(
        connection.poll().unwrap_err(),
        ConnectionFault::UnexpectedReply
    );
    // A request that was only partly sent cannot have a reply.
    let mut connection = ready_connection();
    submit(&mut connection, 1, TIMEOUT);
    let half_len = connection.transmit(NOW).len() / 2;
    connection.handle_transmitted(half_len);
    feed(&mut connection, b"+OK\r\n");
    assert_eq!(
        connection.poll().unwrap_err(),
        ConnectionFault::UnexpectedReply
    );
    // The server sends an error with the reason before it closes the connection.
    let mut connection = ready_connection();
    feed(&mut connection, b"-ERR idle for too long\r\n");
    assert_eq!(connection.poll().unwrap_err(), ConnectionFault::Closed);
    let mut connection = ready_connection();
    submit(&mut connection, 1, TIMEOUT);
    send_all(&mut connection);
    feed(
        &mut connection,
        b"-ERR Protocol error: invalid multibulk length\r\n",
    );
    assert_eq!(
        connection.poll().unwrap_err(),
        ConnectionFault::UnexpectedReply
    );
}

#[test]
fn push_message_is_not_mistaken_for_a_reply() {
    let mut connection = ready_connection();
    submit(&mut connection, 1, TIMEOUT);
    send_all(&mut connection);
    feed(
        &mut connection,
        b">2\r\n+invalidate\r\n*1\r\n+k\r\n+PONG\r\n",
    );
    assert_matches!(connection.poll(), Ok(Some(Incoming::Push(_))));
    assert_matches!(
        connection.poll(),
        Ok(Some(Incoming::Response(Response { tag: 1, .. })))
    );
}

#[test]
fn request_counts_as_maybe_executed_after_its_first_byte_was_sent() {
    let mut connection = ready_connection();
    (0..4).for_each(|tag| submit(&mut connection, tag, TIMEOUT));
    let total_len = connection.transmit(NOW).len();
    let command_len = total_len / 4;
    for sent_len in 0..=total_len {
        for write_len in [1, 3, command_len, total_len] {
            let mut connection = ready_connection();
            (0..4).for_each(|tag| submit(&mut connection, tag, TIMEOUT));
            let mut unsent_len = sent_len;
            while unsent_len > 0 {
                let n = write_len.min(unsent_len);
                assert!(connection.transmit(NOW).len() >= n);
                connection.handle_transmitted(n);
                unsent_len -= n;
            }
            // A request can be withdrawn until its first byte is sent.
            let started_request_count = sent_len.div_ceil(command_len) as u32;
            let mut unanswered = vec![];
            let was_withdrawn = connection.remove_unsent(|tag| *tag == 3);
            assert_eq!(was_withdrawn, started_request_count <= 3, "{sent_len}");
            connection.end(|request| unanswered.push((request.tag, request.maybe_executed)));
            let remaining_count = if started_request_count < 4 { 3 } else { 4 };
            let expected: Vec<_> = (0..remaining_count)
                .map(|tag| (tag, tag < started_request_count))
                .collect();
            assert_eq!(unanswered, expected, "{sent_len} in pieces of {write_len}");
            assert!(connection.is_closed());
        }
    }
}

#[test]
fn send_time_of_a_request_is_the_time_of_its_first_byte() {
    let at = Tick::from_micros;
    let mut connection = ready_connection();
    submit(&mut connection, 1, TIMEOUT);
    let command_len = connection.transmit(at(2_000)).len();
    let _ = connection.transmit(at(3_000));
    connection.handle_transmitted(command_len - 1);
    submit(&mut connection, 2, TIMEOUT);
    // Send the last byte of the first request, then the first byte of the second request, then the
    // remaining bytes.
    let _ = connection.transmit(at(4_000));
    connection.handle_transmitted(1);
    let _ = connection.transmit(at(5_000));
    connection.handle_transmitted(1);
    let _ = connection.transmit(at(6_000));
    connection.handle_transmitted(command_len - 1);
    feed(&mut connection, b"+PONG\r\n+PONG\r\n");
    for expected in [(1, at(3_000)), (2, at(5_000))] {
        let Ok(Some(Incoming::Response(reply))) = connection.poll() else {
            panic!()
        };
        assert_eq!((reply.tag, reply.sent_at), expected);
    }
}

#[test]
fn overdue_reply_is_detected_when_requests_have_different_timeouts() {
    let ms = Duration::from_millis;
    let mut connection = ready_connection();
    for (tag, timeout) in [(1, ms(500)), (2, ms(100)), (3, ms(900))] {
        submit(&mut connection, tag, timeout);
    }
    assert_eq!(connection.deadline(), Deadline::Never);
    send_all(&mut connection);
    assert_eq!(connection.deadline().at(NOW), Some(NOW + ms(100)));
    assert!(!connection.is_reply_overdue(NOW + ms(99)));
    assert!(connection.is_reply_overdue(NOW + ms(100)));
    // A second call has the same result.
    assert!(connection.is_reply_overdue(NOW + ms(100)));
    // Answer requests 1 and 2. The deadline must then move from request 2 to request 3.
    feed(&mut connection, b"+1\r\n+2\r\n");
    while let Ok(Some(_)) = connection.poll() {}
    assert!(!connection.is_reply_overdue(NOW + ms(100)));
    assert_eq!(connection.deadline().at(NOW), Some(NOW + ms(900)));
    assert!(connection.is_reply_overdue(NOW + ms(900)));
    feed(&mut connection, b"+3\r\n");
    while let Ok(Some(_)) = connection.poll() {}
    assert_eq!(connection.deadline(), Deadline::Never);
}

#[test]
fn rule_s10_debug_output_does_not_contain_the_password() {
    let mut connection: Connection<u32> =
        Connection::new(config(Some("u"), Some("hunter2"), 0, None));
    connection.open();
    let debug_output = format!(
        "{connection:?} {:?}",
        config(Some("u"), Some("hunter2"), 0, None)
    );
    // The password appears neither as text nor as a list of byte values.
    assert!(
        !debug_output.contains("hunter2") && !debug_output.contains("104, 117"),
        "{debug_output}"
    );
}

#[test]
fn send_buffer_stays_small_when_every_write_is_partial() {
    let mut connection = ready_connection();
    submit(&mut connection, 0, TIMEOUT);
    for tag in 1..50_000 {
        submit(&mut connection, tag, TIMEOUT);
        let n = connection.transmit(NOW).len() - 5;
        connection.handle_transmitted(n);
        feed(&mut connection, b"+PONG\r\n");
        let Ok(Some(Incoming::Response(reply))) = connection.poll() else {
            panic!("{tag}")
        };
        assert_eq!(reply.tag, tag - 1);
    }
    let capacity = connection.requests.unsent.capacity();
    assert!(capacity < 1024, "{capacity}");
}

#[test]
fn receive_buffer_stays_small_when_every_read_ends_inside_a_reply() {
    let mut connection = ready_connection();
    submit(&mut connection, 0, TIMEOUT);
    send_all(&mut connection);
    feed(&mut connection, b"+PO");
    for tag in 1..10_000 {
        assert_matches!(connection.poll(), Ok(None));
        submit(&mut connection, tag, TIMEOUT);
        send_all(&mut connection);
        feed(&mut connection, b"NG\r\n+PO");
        let Ok(Some(Incoming::Response(reply))) = connection.poll() else {
            panic!("{tag}")
        };
        assert_eq!(
            (reply.tag, reply.value.as_bytes()),
            (tag - 1, Some(&b"PONG"[..]))
        );
    }
    let capacity = connection.received.capacity();
    assert!(capacity < 4 * MIN_RECEIVE_BUFFER_LEN, "{capacity}");
}

#[test]
fn bytes_that_arrive_after_the_connection_ended_are_ignored() {
    let mut connection = ready_connection();
    submit(&mut connection, 1, TIMEOUT);
    send_all(&mut connection);
    connection.end(|_| ());
    // Simulate bytes that the transport read before the connection ended, but delivers only now.
    feed(&mut connection, b"+PONG\r\n");
    assert_matches!(connection.poll(), Ok(None));
    // The next connection must not mistake the late `PONG` for the reply to its handshake.
    connection.open();
    send_all(&mut connection);
    feed(&mut connection, HELLO_REPLY.as_bytes());
    assert_matches!(connection.poll(), Ok(Some(Incoming::Ready(_))));
}

proptest! {
    /// Submits, withdraws and answers requests in random order, and sends their bytes in pieces.
    /// The server must receive only whole commands, in the order in which they were submitted. Each
    /// reply must be assigned to the right command.
    #[test]
    fn commands_are_sent_whole_and_in_order(steps in prop::collection::vec((0u8..4, 0usize..40), 0..80)) {
        let mut connection = ready_connection();
        let (mut next_tag, mut sent_bytes, mut withdrawn_tags, mut answered_tags) = (100u32, Vec::new(), Vec::new(), Vec::new());
        for (kind, amount) in steps {
            match kind {
                0 => {
                    submit(&mut connection, next_tag, TIMEOUT);
                    next_tag += 1;
                }
                1 => {
                    let bytes = connection.transmit(NOW);
                    let n = amount.min(bytes.len());
                    sent_bytes.extend_from_slice(&bytes[..n]);
                    connection.handle_transmitted(n);
                }
                2 => {
                    let tag = 100 + amount as u32 % 40;
                    if connection.remove_unsent(|submitted_tag| *submitted_tag == tag) {
                        withdrawn_tags.push(tag);
                    }
                }
                _ => {
                    let command_count = sent_bytes.windows(4).filter(|bytes| bytes == b"PING").count();
                    let is_last_complete = sent_bytes.ends_with(b"\r\n") && sent_bytes.len() >= command_count * PING_LEN;
                    if answered_tags.len() + 1 < command_count + usize::from(is_last_complete) && command_count > answered_tags.len() {
                        feed(&mut connection, b"+PONG\r\n");
                        let Ok(Some(Incoming::Response(reply))) = connection.poll() else { panic!() };
                        answered_tags.push(reply.tag);
                    }
                }
            }
        }
        let mut maybe_executed_tags = Vec::new();
        connection.end(|request| if request.maybe_executed { maybe_executed_tags.push(request.tag) });
        let started_tags: Vec<u32> = answered_tags.into_iter().chain(maybe_executed_tags).collect();
        let expected: Vec<u32> = (100..next_tag).filter(|tag| !withdrawn_tags.contains(tag)).take(started_tags.len()).collect();
        prop_assert_eq!(&started_tags, &expected);
        let mut expected_bytes = Buffer::new();
        started_tags.iter().for_each(|tag| encode_to(&["PING".into(), u64::from(*tag).into()], &mut expected_bytes));
        prop_assert!(expected_bytes.chunk().starts_with(&sent_bytes));
        prop_assert!(expected_bytes.remaining() < sent_bytes.len() + PING_LEN);
    }
}

/// The length of an encoded `PING` with a three-digit argument.
const PING_LEN: usize = 4 + 10 + 9;

#[test]
fn password_is_removed_from_server_errors() {
    let mut connection: Connection<u32> =
        Connection::new(config(Some("app"), Some("hunter2"), 0, None));
    connection.open();
    send_all(&mut connection);
    feed(&mut connection, b"-WRONGPASS what is AUTH app hunter2?\r\n");
    assert!(connection.poll().is_err());
    assert_eq!(connection.fault_text(), b"WRONGPASS what is AUTH app ");
}

#[test]
fn oversized_string_is_skipped_no_matter_how_it_is_split() {
    let string_len = 300_000;
    let mut bytes = std::format!("${string_len}\r\n").into_bytes();
    bytes.extend(std::iter::repeat_n(b'x', string_len));
    bytes.extend(b"\r\n+PONG\r\n");
    for chunk_len in [1, 2, 3, 5, 6, 7, 1_000, 4_096] {
        let mut connection = ready_connection();
        submit(&mut connection, 1, Duration::from_secs(1));
        submit(&mut connection, 2, Duration::from_secs(1));
        let n = connection.transmit(Tick::ZERO).len();
        connection.handle_transmitted(n);
        let (mut replies, mut largest_buffer) = (std::vec::Vec::new(), 0);
        for chunk in bytes.chunks(chunk_len) {
            feed(&mut connection, chunk);
            while let Ok(Some(Incoming::Response(reply))) = connection.poll() {
                replies.push(reply.value.as_bytes().unwrap().to_vec());
            }
            largest_buffer = largest_buffer.max(connection.receive_buffer().len());
        }
        assert_eq!(replies, [&b""[..], b"PONG"], "{chunk_len}");
        assert!(largest_buffer < 64 * 1024, "{largest_buffer}");
    }
}

#[test]
fn string_of_any_length_near_the_frame_limit_is_read_or_skipped() {
    let limit = ConnectionConfig::default().limits.frame;
    for len in limit - 16..=limit + 1 {
        let mut frame = std::format!("${len}\r\n").into_bytes();
        frame.extend(std::iter::repeat_n(b'x', len));
        frame.extend(b"\r\n");
        let mut connection = ready_connection();
        submit(&mut connection, 1, Duration::from_secs(1));
        let n = connection.transmit(Tick::ZERO).len();
        connection.handle_transmitted(n);
        let mut lens = std::vec::Vec::new();
        for chunk in frame.chunks(4_096) {
            feed(&mut connection, chunk);
            if let Some(Incoming::Response(reply)) = connection.poll().unwrap() {
                lens.push(reply.value.as_bytes().unwrap().len());
            }
        }
        assert_eq!(lens, [if frame.len() > limit { 0 } else { len }], "{len}");
    }
}

/// The empty string replaces a skipped string. If it could be skipped too, the connection would
/// replace it forever.
#[test]
fn empty_string_is_never_oversized() {
    assert_eq!(oversized_string_frame_len(b"$1\r\n", 5), Some(7));
    assert_eq!(oversized_string_frame_len(ENCODED_EMPTY_STRING, 5), None);
}

#[test]
fn first_reply_can_arrive_before_the_second_command_is_sent() {
    let mut connection = ready_connection();
    connection.submit(7, Duration::from_secs(1), |out| {
        encode_to(&["PING".into()], out);
        encode_to(&["PING".into()], out);
        2
    });
    let n = connection.transmit(Tick::ZERO).len();
    connection.handle_transmitted(n / 2);
    feed(&mut connection, b"+A\r\n");
    let Ok(Some(Incoming::Response(first))) = connection.poll() else {
        panic!("no reply");
    };
    assert_eq!((first.tag, first.remaining_replies), (7, 1));
    // The connection must not accept a reply to the second command, because this command was not
    // sent yet.
    feed(&mut connection, b"+B\r\n");
    assert!(connection.poll().is_err());
}
