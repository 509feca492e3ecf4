//! The interface through which scenarios open clients on a store and inject faults.

use std::net::SocketAddr;
use std::time::Duration;

use tenure_client::{Config, Error};
use tenure_support::Failure;
use tenure_support::refuser::{Answer, Protocol, Refuser};

use crate::Boxed;
use crate::runtime::TestRuntime;
use crate::test_client::ClientApi;

/// The store of one scenario.
///
/// Unsupported operations return an error. A scenario that declares its needs correctly never calls
/// them.
pub trait Backend: Send + Sync + 'static {
    /// Opens a client with these settings and its own connection. `prepare` gets the link before
    /// the client can use it.
    ///
    /// # Errors
    /// If the settings are refused.
    fn open(
        &self,
        runtime: &dyn TestRuntime,
        settings: &dyn Fn(Config) -> Config,
        prepare: &dyn Fn(&dyn Link),
    ) -> Result<Connected, Error>;

    /// Returns the token and the TTL of a key.
    ///
    /// # Errors
    /// If the store does not support this, or the operation fails.
    fn read_key(&self, _key: &str) -> Result<Option<Key>, Failure> {
        unsupported()
    }

    /// Deletes a key, as another program would. Returns whether it existed.
    ///
    /// # Errors
    /// If the store does not support this, or the operation fails.
    fn delete(&self, _key: &str) -> Result<bool, Failure> {
        unsupported()
    }

    /// Writes a key, as another program would.
    ///
    /// # Errors
    /// If the store does not support this, or the operation fails.
    fn put(&self, _key: &str, _value: &str, _ttl: Option<Duration>) -> Result<(), Failure> {
        unsupported()
    }

    /// Replaces a key with a list, as another program would.
    ///
    /// # Errors
    /// If the store does not support this, or the operation fails.
    fn make_list(&self, _key: &str) -> Result<(), Failure> {
        unsupported()
    }

    /// Returns how many attempts to acquire a plain lock have arrived, if the store records them.
    fn attempt_count(&self) -> Option<usize> {
        None
    }

    /// Keeps the row of a key locked until the result is dropped, if the store has rows.
    fn lock_row(&self, _key: &str) -> Box<dyn Send> {
        Box::new(())
    }

    /// Applies an event to the server, without blocking the runtime.
    fn server(&self, _event: ServerEvent) -> Boxed<Result<(), Failure>> {
        Box::pin(async { unsupported() })
    }

    /// Starts something that speaks the protocol of the store, and gives only this answer.
    ///
    /// # Errors
    /// If it does not start.
    fn impostor(&self, answer: Answer) -> Result<Impostor, Failure> {
        Impostor::start(Protocol::Redis, answer)
    }

    /// Returns the ways in which the server can refuse writes for a while.
    fn refusals(&self) -> &[Refusal] {
        &[]
    }
}

/// A server that only gives errors. It ends when this is dropped.
pub struct Impostor {
    pub(crate) address: SocketAddr,
    pub(crate) _server: Box<dyn Send + Sync>,
}

impl Impostor {
    pub(crate) fn start(protocol: Protocol, answer: Answer) -> Result<Impostor, Failure> {
        let refuser = Refuser::start(protocol, answer)?;
        Ok(Impostor {
            address: refuser.addr(),
            _server: Box::new(refuser),
        })
    }
}

pub(crate) fn unsupported<T>() -> Result<T, Failure> {
    Err("the store does not support this: the scenario must declare the need".into())
}

/// The event that starts or ends a refusal of writes, and a word from the server's error.
pub type Refusal = (fn(bool) -> ServerEvent, &'static str);

/// A client and its connection.
pub type Connected = (Box<dyn ClientApi>, Box<dyn Link>);

/// The token of a key, and its TTL if it expires.
pub type Key = (Vec<u8>, Option<Duration>);

/// The connection of one client.
pub trait Link: Send + Sync + 'static {
    /// Applies a fault to the connection.
    ///
    /// # Errors
    /// If the store has no connections.
    fn link(&self, event: NetworkFault) -> Result<(), Failure>;

    /// Returns a number that grows whenever the client sends something, if the link can tell.
    fn traffic(&self) -> Option<u64> {
        None
    }

    /// Returns the process of the client, if it is simulated.
    fn simulated_process(&self) -> Option<&tenure_sim::Client> {
        None
    }
}

/// An event on the server. `true` starts a fault, and `false` ends it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerEvent {
    /// The server restarts.
    Restart {
        /// Whether it has kept its keys.
        with_data: bool,
    },
    /// Every key is deleted. With session locks, the server ends every session.
    Flush,
    /// Every script is forgotten.
    ForgetScripts,
    /// The server is suspended. When it resumes, it executes the commands that have arrived.
    Freeze(bool),
    /// The server is read-only, like a replica.
    ReadOnly(bool),
    /// The server refuses commands, because it is a replica without its primary.
    PrimaryDown(bool),
    /// The server refuses commands, because a script runs for too long.
    Busy(bool),
    /// The server refuses commands that need memory.
    OutOfMemory(bool),
    /// The server refuses writes, because it has too few replicas.
    NoReplicas(bool),
}

/// A fault of a connection. `true` starts it, and `false` ends it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetworkFault {
    /// The connection is reset.
    Cut,
    /// Traffic in both directions is held back.
    Silent(bool),
    /// Commands arrive, but replies are held back.
    HoldReplies(bool),
    /// New connections are refused.
    Refused(bool),
    /// Traffic in each direction is delayed by this time.
    Slow(Duration),
    /// Everything arrives one byte at a time.
    InPieces(bool),
    /// The open connections stay silent for good, but new ones work.
    Abandoned,
    /// From now on, each login takes this much longer.
    SlowLogin(Duration),
    /// The connection is cut, and new ones reach the [`Impostor`] with this address and answer.
    Diverted(Option<(SocketAddr, Answer)>),
}
