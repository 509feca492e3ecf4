//! Calls the methods of a `Connection` in any order.

use std::collections::VecDeque;
use std::time::Duration;

use tenure_core::connection::{Connection, ConnectionConfig, Incoming};
use tenure_core::resp::encode_to;
use tenure_core::time::Tick;

use crate::Bytes;

/// The model of a request that waits for replies.
#[derive(Debug)]
struct PendingRequest {
    tag: u32,
    replies: u8,
    /// The length of the encoded request.
    len: usize,
    sent: usize,
}

/// Interprets the input as operations on a connection: received bytes, partial writes, new and
/// withdrawn requests, and disconnects.
pub fn conn_ops(data: &[u8]) {
    let mut bytes = Bytes::new(data);
    let first = bytes.byte();
    let config = ConnectionConfig {
        user: (first & 1 > 0).then(|| "me".into()),
        password: (first & 2 > 0).then(|| "secret".into()),
        database: u32::from(first >> 2 & 3),
        client_name: (first & 16 > 0).then(|| "tenure".into()),
        ..ConnectionConfig::default()
    };
    let mut connection: Connection<u32> = Connection::new(config);
    let mut pending: VecDeque<PendingRequest> = VecDeque::new();
    let mut now = Tick::from_micros(1);
    let mut next = 0;
    while !bytes.is_empty() {
        match bytes.byte() % 10 {
            0 => {
                if connection.is_closed() {
                    connection.open();
                    pending.clear();
                }
            }
            1 | 2 => {
                let len = usize::from(bytes.byte() % 64);
                receive(&mut connection, bytes.slice(len));
            }
            // Valid replies help the fuzzer to get past the handshake.
            3 => {
                let replies: [&[u8]; 8] = [
                    b"+OK\r\n",
                    b"%2\r\n+server\r\n+redis\r\n+proto\r\n:3\r\n",
                    b"$-1\r\n",
                    b"-ERR unknown command\r\n",
                    b"-NOPROTO no\r\n",
                    b">2\r\n+invalidate\r\n_\r\n",
                    b":1\r\n:2\r\n:3\r\n",
                    b"-ERR max number of clients reached\r\n",
                ];
                receive(&mut connection, replies[usize::from(bytes.byte() % 8)]);
            }
            4 => {
                if connection.is_ready() {
                    next += 1;
                    let replies = bytes.byte() % 3 + 1;
                    let word = vec![b'x'; usize::from(bytes.byte())];
                    let before = connection.unsent_len();
                    connection.submit(next, Duration::from_millis(5), |out| {
                        encode_to(&[word.as_slice().into()], out);
                        replies
                    });
                    pending.push_back(PendingRequest {
                        tag: next,
                        replies,
                        len: connection.unsent_len() - before,
                        sent: 0,
                    });
                }
            }
            5 | 6 => {
                let offered = connection.transmit(now).len();
                assert_eq!(offered, connection.unsent_len());
                let taken = match bytes.byte() {
                    255 => offered,
                    part => usize::from(part).min(offered),
                };
                connection.handle_transmitted(taken);
                if connection.is_ready() {
                    let mut left = taken;
                    for request in &mut pending {
                        let part = left.min(request.len - request.sent);
                        request.sent += part;
                        left -= part;
                    }
                }
            }
            7 => {
                let tag = next.saturating_sub(u32::from(bytes.byte() % 4));
                let known = pending.iter().position(|request| request.tag == tag);
                let before = connection.unsent_len();
                let removed = connection.remove_unsent(|other| *other == tag);
                match known {
                    Some(at) if pending[at].sent == 0 => {
                        assert!(removed, "an unsent request was not removed");
                        assert_eq!(before - connection.unsent_len(), pending[at].len);
                        pending.remove(at);
                    }
                    _ => assert!(!removed, "a request was removed after some of it was sent"),
                }
            }
            8 => {
                now = now + Duration::from_micros(u64::from(bytes.word()));
                let due = connection.is_reply_overdue(now);
                assert!(!due || connection.deadline().is_due(now));
                if !due {
                    assert!(!connection.deadline().is_due(now));
                }
            }
            _ => {
                if bytes.byte() < 64 {
                    end(&mut connection, &mut pending);
                }
            }
        }
        if poll(&mut connection, &mut pending, now).is_err() {
            end(&mut connection, &mut pending);
        }
    }
    end(&mut connection, &mut pending);
}

fn receive(connection: &mut Connection<u32>, bytes: &[u8]) {
    let space = connection.receive_buffer();
    let len = bytes.len().min(space.len());
    assert!(len > 0 || bytes.is_empty());
    space[..len].copy_from_slice(&bytes[..len]);
    connection.received(len);
}

/// Processes and checks all received replies.
fn poll(
    connection: &mut Connection<u32>,
    pending: &mut VecDeque<PendingRequest>,
    now: Tick,
) -> Result<(), ()> {
    let ready = connection.is_ready();
    loop {
        match connection.poll() {
            Ok(None) => return Ok(()),
            Ok(Some(Incoming::Ready(info))) => {
                assert!(!ready && pending.is_empty());
                let _ = format!("{info:?}");
            }
            Ok(Some(Incoming::Push(value))) => drop(format!("{value:?}")),
            Ok(Some(Incoming::TrackingReply(refused))) => drop(format!("{refused:?}")),
            Ok(Some(Incoming::Response(reply))) => {
                let request = pending.front_mut().expect("a reply without a request");
                assert_eq!(reply.tag, request.tag, "out of order");
                assert_eq!(request.sent, request.len, "answered before it was sent");
                request.replies -= 1;
                assert_eq!(reply.remaining_replies, request.replies);
                assert!(reply.sent_at <= now);
                if request.replies == 0 {
                    pending.pop_front();
                }
            }
            Err(fault) => {
                let _ = fault.to_string();
                return Err(());
            }
        }
    }
}

/// Ends the connection. Every unanswered request must be reported once, in order.
fn end(connection: &mut Connection<u32>, pending: &mut VecDeque<PendingRequest>) {
    connection.end(|orphan| {
        let request = pending
            .pop_front()
            .expect("an unknown request was reported");
        assert_eq!(orphan.tag, request.tag);
        assert_eq!(orphan.maybe_executed, request.sent > 0);
    });
    assert!(pending.is_empty(), "not reported: {pending:?}");
    assert!(connection.is_closed() && connection.unsent_len() == 0);
}
