//! The step that writes the caller's own data under a lock, or reads it.

use alloc::string::ToString;
use alloc::vec::Vec;
use core::fmt;
use core::time::Duration;

use super::Answer;
use super::data_window::Room;
use crate::error::Failure;
use crate::fenced_write::{FencedWrite, WriteResult};
use crate::leases::LeaseId;
use crate::replicas::Demand;
use crate::resp::Value;

/// The arguments of a [`QueryStep::Data`](super::QueryStep::Data).
#[derive(Clone, PartialEq, Eq)]
pub struct DataArgs {
    /// The whole command, so that a program without writes does not contain their script.
    pub(crate) words: Vec<Vec<u8>>,
    /// The lock of a write. `None` for a read.
    pub(crate) writer: Option<LeaseId>,
    /// Whether the command was sent on a connection that has ended without a reply.
    pub(super) may_have_run: bool,
    /// The replicas that the lock of a write asks for.
    pub(super) replicas: Demand,
    /// The server in whose window the step has taken room, and how much.
    pub(super) room: Option<(u32, Room)>,
    /// How long the reply has taken, and the length of the write or of the value that was read.
    pub(super) reply: Option<(Duration, usize)>,
}

impl DataArgs {
    /// The script is sent as text. After `NOSCRIPT`, a later write could overtake this one.
    pub(crate) fn write(
        writer: LeaseId,
        write: FencedWrite,
        number: u64,
        replicas: Demand,
    ) -> DataArgs {
        let start = ["EVAL", write.text, "3"].map(Vec::from);
        let words = start
            .into_iter()
            .chain(write.keys)
            .chain(write.arguments)
            .chain([number.to_string().into_bytes()])
            .collect();
        DataArgs {
            writer: Some(writer),
            replicas,
            ..DataArgs::new(words)
        }
    }

    pub(crate) fn read(key: &[u8]) -> DataArgs {
        DataArgs::new([b"HGET", key, b"value"].map(Vec::from).into())
    }

    fn new(words: Vec<Vec<u8>>) -> DataArgs {
        DataArgs {
            words,
            writer: None,
            may_have_run: false,
            replicas: None,
            room: None,
            reply: None,
        }
    }

    /// Returns the key of the data.
    pub(super) fn key(&self) -> &[u8] {
        &self.words[if self.writer.is_some() { 5 } else { 1 }]
    }

    /// Returns the key of the lock for a write, and that of the data for a read.
    pub(crate) fn routing_key(&self) -> &[u8] {
        &self.words[if self.writer.is_some() { 3 } else { 1 }]
    }

    pub(super) fn write_len(&self) -> Option<usize> {
        self.writer.map(|_| self.words.iter().map(Vec::len).sum())
    }

    /// Returns `None` if the reply is an error, or has an unexpected type.
    pub(crate) fn answer(
        &mut self,
        reply: &Value<'_>,
        round_trip: Duration,
    ) -> Option<Result<Answer, Failure>> {
        let len = self.write_len().or(reply.as_bytes().map(<[u8]>::len));
        self.reply = Some((round_trip, len.unwrap_or(0)));
        Some(Ok(match (self.writer, reply) {
            (Some(_), _) => match WriteResult::of(reply.as_int()?)? {
                // The lock may have ended between the two attempts.
                result if self.may_have_run && result != WriteResult::Done => {
                    return Some(Err(Failure::OutcomeUnknown));
                }
                result => Answer::Written(result),
            },
            (None, &Value::Bulk(value)) => Answer::Value(Some(value.into())),
            (None, _) => reply.is_null().then_some(Answer::Value(None))?,
        }))
    }
}

// The data can be confidential.
impl fmt::Debug for DataArgs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DataArgs")
    }
}
