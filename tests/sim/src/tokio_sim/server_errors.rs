//! Lets the server refuse some commands, and lose the replies to others.

use tenure_core::rng::Rng;

use crate::ServerMode;

/// The errors have their own random numbers, so that they move no other choice.
const STREAM: u64 = u64::from_be_bytes(*b"errors  ");
/// A client whose `WAIT` fails lets the sentinels vouch for the primary, and a failover can then lose
/// a write without any mistake of the service. The others open a connection.
const SPARED: [&str; 7] = ["WAIT", "INFO", "PING", "HELLO", "AUTH", "SELECT", "CLIENT"];

pub(super) struct ServerErrors {
    rng: Rng,
    pub(super) is_on: bool,
}

/// What happens to one command.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Mishap {
    Refusal(ServerMode),
    /// The command is executed, and its connection ends before the reply.
    LostReply,
}

impl ServerErrors {
    pub(super) fn new(seed: u64) -> ServerErrors {
        ServerErrors {
            rng: Rng::new(seed ^ STREAM),
            is_on: false,
        }
    }

    pub(super) fn choose(&mut self, command: &[Vec<u8>]) -> Option<Mishap> {
        let name = command.first().filter(|_| self.is_on)?;
        if SPARED
            .iter()
            .any(|it| name.eq_ignore_ascii_case(it.as_bytes()))
        {
            return None;
        }
        match self.rng.next_u64() % 32 {
            0..3 => Some(Mishap::Refusal(ServerMode::Loading)),
            3..6 => Some(Mishap::Refusal(ServerMode::Busy)),
            6..9 => Some(Mishap::Refusal(ServerMode::OutOfMemory)),
            9 => Some(Mishap::LostReply),
            _ => None,
        }
    }
}
