//! What a client can do with the record of a lock, and what it gets back.

use std::time::Duration;

use tenure_client::engine::{Bytes, Command, KeyInfo, QueueInfo, Reply, ResultChange};

/// Something to do with the record of a lock. The methods of
/// [`Engine`](tenure_client::engine::Engine) say what each means.
#[derive(Clone, Copy, Debug)]
pub enum Operation<'a> {
    /// Returns [`Output::Reply`] or [`Output::Postponed`].
    Execute(&'a Command<'a>),
    /// Returns [`Output::Info`].
    Inspect,
    /// Returns the removed token as [`Output::Bytes`].
    ForceRelease {
        /// The label of the client.
        released_by: &'a str,
        /// The only token to remove.
        expected_token: Option<&'a [u8]>,
    },
    /// Returns [`Output::Bytes`].
    ReadResult,
    /// Returns [`Output::Changed`].
    ChangeResult(&'a ResultChange),
}

impl<'a> Operation<'a> {
    pub(crate) fn command(&self) -> Option<&'a Command<'a>> {
        match *self {
            Operation::Execute(command) => Some(command),
            _ => None,
        }
    }
}

/// The result of an [`Operation`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// The reply to a command.
    Reply(Reply),
    /// Nothing was written. Repeat the command after this pause.
    Postponed(Duration),
    /// The holders and the waiters.
    Info(KeyInfo, QueueInfo),
    /// A token or a stored result.
    Bytes(Option<Bytes>),
    /// Whether a result was changed.
    Changed(bool),
}
