//! [`Capabilities`]: what a store supports, and the error for a request that asks for more.

use tenure_core::error::ConfigError;
use tenure_core::leases::LeaseRequest;

use super::error::Error;

/// What a store supports. Returned by [`Locks::capabilities`](crate::Locks::capabilities).
///
/// A request with an option that its store lacks fails with [`Error::Misconfigured`].
///
/// To describe a store of your own, start with [`LEASES`](Capabilities::LEASES), clear the fields
/// for what it lacks, and return the result from
/// [`Engine::capabilities`](crate::engine::Engine::capabilities).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Capabilities {
    /// Fencing tokens: [`fenced`](crate::LockOptions::fenced), and [`lead`](crate::Request::lead),
    /// which uses them.
    pub fences: bool,
    /// A queue of waiters: [`fair`](crate::LockOptions::fair),
    /// [`max_waiters`](crate::LockOptions::max_waiters), and waiting for
    /// [several locks](crate::RequestAll::acquire).
    pub queues: bool,
    /// Locks with several holders: [`shared`](crate::LockOptions::shared) and
    /// [`limit`](crate::LockOptions::limit).
    pub shared_locks: bool,
    /// A [minimum hold time](crate::LockOptions::min_hold).
    pub min_hold: bool,
    /// [`once`](crate::Request::once), which stores results.
    pub once: bool,
    /// [`Locks::list`](crate::Locks::list).
    pub list: bool,
    /// [`Locks::force_release`](crate::Locks::force_release) and
    /// [`Locks::release_by_token`](crate::Locks::release_by_token).
    pub force_release: bool,
    /// Confirmation by [replicas](crate::LockOptions::replicas), also
    /// [on disk](crate::LockOptions::on_disk).
    pub replicas: bool,
    /// Whether a lock stays held while the client reconnects. If `false`, the lock is free as soon
    /// as its connection ends, so its holder has no time to stop.
    pub survives_reconnect: bool,
}

impl Capabilities {
    /// What leases in a database, in a file or in memory support: everything except replicas.
    pub const LEASES: Capabilities = Capabilities {
        fences: true,
        queues: true,
        shared_locks: true,
        min_hold: true,
        once: true,
        list: true,
        force_release: true,
        replicas: false,
        survives_reconnect: true,
    };

    pub(crate) const REDIS: Capabilities = Capabilities {
        replicas: true,
        ..Capabilities::LEASES
    };

    pub(crate) const SESSION_LOCKS: Capabilities = Capabilities {
        fences: false,
        queues: false,
        shared_locks: false,
        min_hold: false,
        once: false,
        list: false,
        force_release: false,
        replicas: false,
        survives_reconnect: false,
    };

    /// Fails if the request has an option that the store lacks.
    #[inline]
    pub(crate) fn check(
        self,
        request: &LeaseRequest<'_>,
        has_session_locks: bool,
    ) -> Result<(), Error> {
        let options = &request.options;
        let option = if !self.replicas && options.replicas.is_some() {
            return Err(ConfigError::NoReplicas.into());
        } else if !self.shared_locks && options.sharing.is_shared() {
            "shared"
        } else if !self.fences && options.fence_above.is_some() {
            "fenced"
        } else if !self.queues && options.fair_waiter_lease.is_some() {
            "fair"
        } else if !self.queues && options.max_waiters.is_some() {
            "max_waiters"
        } else if !self.min_hold && !request.timing.min_hold().is_zero() {
            "min_hold"
        } else {
            return Ok(());
        };
        Err(refusal(option, has_session_locks))
    }
}

#[cold]
fn refusal(option: &'static str, has_session_locks: bool) -> Error {
    let other_use = match option {
        _ if has_session_locks => return ConfigError::SessionLock { option }.into(),
        "shared" => ", or `limit`",
        "fair" => ", or waiting for several locks",
        "fenced" => ", or electing a leader",
        _ => "",
    };
    Error::invalid_input(format!("this store does not support `{option}`{other_use}"))
}
