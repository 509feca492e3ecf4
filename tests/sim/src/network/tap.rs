//! The tap records for the checker when clients send commands, and when servers execute them.

use std::collections::VecDeque;
use std::sync::Arc;

use tenure_core::time::Tick;

use crate::server::Server;
use crate::server::command::SentCommand;
use crate::server::keys::{Removal, ServerReply};

/// What the tap has recorded.
#[derive(Clone, Debug)]
pub enum TapEvent {
    /// A client has sent a complete command.
    Sent(Arc<SentCommand>),
    /// A server executed a command, or refused it, at this true time.
    Executed(Arc<SentCommand>, ServerReply, Tick),
    /// A value was removed from its key at this true time. Recorded only after `internal::tap_keys`.
    Removal(Removal, Tick),
}

/// When a socket accepted a byte.
#[derive(Clone, Copy, Debug)]
pub struct SendTime {
    /// A sequence number that orders commands and the actions of callers.
    pub stamp: u64,
    /// The true time.
    pub at: Tick,
    /// The same instant on the client's clock.
    pub client_time: Tick,
}

/// The commands that a client has written to one connection, and the number of bytes that have
/// arrived.
#[derive(Debug, Default)]
pub struct CommandStream {
    /// The bytes of an incomplete command.
    tail: Vec<u8>,
    /// When the first byte in `tail` was sent.
    first_byte: Option<SendTime>,
    /// The number of bytes that the client has written.
    pub total: u64,
    /// The number of bytes that have reached the server.
    pub arrived: u64,
    /// Complete commands that were not executed yet, with their end offsets in the stream.
    waiting: VecDeque<(u64, Arc<SentCommand>)>,
}

impl CommandStream {
    /// Appends bytes that a client has written, and calls `on_command` for each command that they
    /// complete.
    pub fn write(
        &mut self,
        (client, connection): (usize, usize),
        bytes: &[u8],
        mut time: SendTime,
        mut on_command: impl FnMut(&Arc<SentCommand>),
    ) {
        let mut end = self.total - self.tail.len() as u64;
        self.total += bytes.len() as u64;
        self.tail.extend_from_slice(bytes);
        let mut taken = 0;
        while taken < self.tail.len() {
            let first_byte = *self.first_byte.get_or_insert(time);
            let Some((words, len)) = Server::parse(&self.tail[taken..]) else {
                break;
            };
            // `ASKING` and the next command are one request, which counts from its first byte.
            self.first_byte = (words == [b"ASKING"]).then_some(first_byte);
            // Commands of one write keep their order.
            time.stamp += 1;
            taken += len;
            end += len as u64;
            let command = Arc::new(SentCommand {
                client,
                connection,
                words,
                at: first_byte.at,
                client_time: first_byte.client_time,
                stamp: first_byte.stamp,
            });
            on_command(&command);
            self.waiting.push_back((end, command));
        }
        self.tail.drain(..taken);
    }

    /// Removes and returns the next command, if all its bytes have arrived.
    pub fn next_command(&mut self) -> Option<Arc<SentCommand>> {
        let (end, _) = self.waiting.front()?;
        if *end > self.arrived {
            return None;
        }
        self.waiting.pop_front().map(|(_, command)| command)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirected_command_counts_from_the_first_byte_of_asking() {
        let mut stream = CommandStream::default();
        let mut times = Vec::new();
        for (ms, name) in [(10, "ASKING"), (20, "TIME"), (30, "PING")] {
            let bytes = format!("*1\r\n${}\r\n{name}\r\n", name.len());
            let time = SendTime {
                stamp: ms,
                at: Tick::from_millis(ms),
                client_time: Tick::from_millis(ms),
            };
            stream.write((0, 0), bytes.as_bytes(), time, |command| {
                times.push(command.client_time);
            });
        }
        assert_eq!(times, [10, 10, 30].map(Tick::from_millis));
    }
}
