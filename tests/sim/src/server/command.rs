//! A command with its sender and its send time.

use tenure_core::time::Tick;

/// A command that a client has sent.
#[derive(Debug)]
pub struct SentCommand {
    /// The ID of the client.
    pub client: usize,
    /// The ID of the connection.
    pub connection: usize,
    /// The name and the arguments.
    pub words: Vec<Vec<u8>>,
    /// True time at which the socket accepted the first byte.
    pub at: Tick,
    /// The same instant on the client's clock.
    pub client_time: Tick,
    /// A sequence number that orders commands and the actions of callers.
    pub stamp: u64,
}

impl std::fmt::Display for SentCommand {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let SentCommand {
            client, connection, ..
        } = self;
        write!(f, "client {client} connection {connection}:")?;
        for word in &self.words {
            write!(f, " {}", word.escape_ascii())?;
        }
        Ok(())
    }
}
