//! The step that writes the caller's own data under a lock, or reads it.

use alloc::string::ToString;
use alloc::vec::Vec;
use core::fmt;

use super::Answer;
use crate::error::Failure;
use crate::fenced_write::{FencedWrite, WriteResult};
use crate::leases::LeaseId;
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
}

impl DataArgs {
    /// The script is sent as text. After `NOSCRIPT`, a later write could overtake this one.
    pub(crate) fn write(writer: LeaseId, write: FencedWrite, number: u64) -> DataArgs {
        let start = ["EVAL", write.text, "3"].map(Vec::from);
        let words = start
            .into_iter()
            .chain(write.keys)
            .chain(write.arguments)
            .chain([number.to_string().into_bytes()])
            .collect();
        DataArgs {
            words,
            writer: Some(writer),
            may_have_run: false,
        }
    }

    pub(crate) fn read(key: &[u8]) -> DataArgs {
        let words = [b"HGET", key, b"value"].map(Vec::from).into();
        DataArgs {
            words,
            writer: None,
            may_have_run: false,
        }
    }

    /// Returns `None` if the reply is an error, or has an unexpected type.
    pub(crate) fn answer(&self, reply: &Value<'_>) -> Option<Result<Answer, Failure>> {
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
