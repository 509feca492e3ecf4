//! What the engine needs from a store, and from the machine.

use std::time::Duration;

use tenure_client::engine::{Bytes, StoreError};
use tenure_core::time::Tick;

use crate::format::Timer;

/// A store that can read a record, and replace it if it has not changed.
///
/// The engine cancels a call when its time is up. A store must never repeat a write by itself.
pub trait SwapStore: Send + 'static {
    /// Identifies one state of a record. No two states of an existing record have the same version.
    /// The default means "no record".
    type Version: Clone + Default + Send + Sync;

    /// Returns the current records, in the order of `keys`. A read sees every write that was
    /// confirmed before it began.
    fn read(
        &mut self,
        keys: &[&[u8]],
    ) -> impl Future<Output = Vec<Result<Loaded<Self::Version>, StoreError>>> + Send;

    /// Makes the requests that must precede these writes, so that they have their own timeout.
    /// The engine calls this right before each [`swap`](SwapStore::swap). Default: does nothing.
    fn prepare(
        &mut self,
        _writes: &[Write<'_, Self::Version>],
    ) -> impl Future<Output = Result<(), StoreError>> + Send {
        async { Ok(()) }
    }

    /// Makes each write whose version is still current. The keys all differ. Returns one result for
    /// each write.
    fn swap(
        &mut self,
        writes: &[Write<'_, Self::Version>],
    ) -> impl Future<Output = Vec<Result<Swapped<Self::Version>, StoreError>>> + Send;

    /// Returns a timer that runs for at least this long from now. It can end late, but never early.
    fn timer(
        &mut self,
        at_least: Duration,
    ) -> impl Future<Output = Result<Timer, StoreError>> + Send;

    /// Like [`timer`](SwapStore::timer), for a place in the queue. The timer may run much longer
    /// than requested, because a dead waiter delays the others only during its own turn.
    fn waiter_timer(
        &mut self,
        at_least: Duration,
    ) -> impl Future<Output = Result<Timer, StoreError>> + Send {
        self.timer(at_least)
    }

    /// Returns whether a running timer is as good as a new [`timer`](SwapStore::timer). A result
    /// that replaces another one then keeps its timer. Default: `false`.
    fn can_reuse(
        &mut self,
        _timer: &Timer,
        _at_least: Duration,
    ) -> impl Future<Output = bool> + Send {
        async { false }
    }

    /// Returns whether the timer has expired by the server's clock, even if that does not yet prove
    /// that it has ended. The answer is only reported to callers. Default: `false`.
    fn is_overdue(&self, _timer: &Timer) -> bool {
        false
    }

    /// Returns the time that each timer has left. The store may return zero only if the timer has
    /// certainly ended. Any other value can be an estimate.
    fn time_left(
        &mut self,
        timers: &[Timer],
    ) -> impl Future<Output = Result<Vec<Duration>, StoreError>> + Send;

    /// Returns the Unix time in microseconds from which fences are made.
    fn wall_time(&self) -> u64;

    /// Returns by how much [`wall_time`](SwapStore::wall_time) may differ between clients. A record
    /// is kept until the wall time exceeds its fence by this much.
    fn wall_time_allowance(&self) -> Duration;

    /// Starts to collect the changes of a record that follow this version.
    fn watch(&mut self, key: &[u8], after: &Self::Version);

    /// Stops collecting the changes of a record.
    fn unwatch(&mut self, key: &[u8]);

    /// Returns the changes that have arrived since the last call, oldest first.
    fn take_changes(&mut self) -> Vec<Change<Self::Version>>;
}

/// The monotonic clock and the random numbers of the machine.
pub trait Clock: Clone + Send + Sync + 'static {
    /// Returns the current time. The clock keeps counting while the process is paused.
    fn now(&self) -> Tick;

    /// Waits for this long.
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send;

    /// Returns a random number that no other client gets.
    fn random(&self) -> u64;
}

/// The state of a key in the store.
#[derive(Clone, Debug, Default)]
pub struct Loaded<V> {
    /// The condition for the next write.
    pub version: V,
    /// A number that grows with each change. It tells the engine that a [`Change`] is out of date.
    /// 0 if it is not known.
    pub revision: u64,
    /// The record, if there is one.
    pub bytes: Option<Vec<u8>>,
    /// Who holds the lock, as other programs see it.
    pub occupant: Occupant,
}

/// Who holds a lock, as other programs see it. The holders in the record count only if this is
/// [`Tenure`](Occupant::Tenure).
#[derive(Clone, Debug, Default)]
pub enum Occupant {
    /// The lock is free.
    #[default]
    Nobody,
    /// The holders in the record.
    Tenure,
    /// Another program.
    Other(Foreign),
}

/// A holder that is another program.
#[derive(Clone, Debug)]
pub struct Foreign {
    /// Its name.
    pub name: Vec<u8>,
    /// A number that changes with each of its renewals.
    pub write_id: u64,
    /// The length of its lease. [`Duration::MAX`] if the store itself removes a holder that has
    /// died.
    pub lease: Duration,
    /// A timer that outlasts its lease.
    pub timer: Option<Timer>,
}

/// A write that depends on the version of a record.
#[derive(Debug)]
pub struct Write<'a, V> {
    /// The key of the lock.
    pub key: &'a [u8],
    /// The version that the record must still have.
    pub version: V,
    /// The new record. `None` deletes the record.
    pub bytes: Option<Vec<u8>>,
    /// What other programs must see from now on.
    pub holders: Holders,
    /// After this time, the store may delete the record.
    pub keep_for: Duration,
}

/// How a write changes the holders of a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Holders {
    /// They stay as they are.
    Same,
    /// The lock becomes free.
    None,
    /// The lock is granted or renewed. The write must fail if another program has taken the lock
    /// since it was read.
    New {
        /// How long other programs must be kept out.
        held_for: Duration,
        /// The tokens of the holders.
        tokens: Vec<Vec<u8>>,
    },
}

/// The result of a [`Write`].
#[derive(Debug)]
pub enum Swapped<V> {
    /// The record was written.
    Done {
        /// Its new version.
        version: V,
        /// As in [`Loaded::revision`].
        revision: u64,
    },
    /// Nothing was written, because the record has changed. This is its state during the call.
    Conflict(Loaded<V>),
}

/// A change of a watched record.
#[derive(Debug)]
pub struct Change<V> {
    /// The key of the lock.
    pub key: Bytes,
    /// The new state. `None` if it is not known, or if changes may have been missed.
    pub loaded: Option<Loaded<V>>,
    /// When the change arrived, on the engine's [`Clock`].
    pub received_at: Tick,
    /// Whether it was sent as it happened. A new watch first catches up with older changes.
    pub is_prompt: bool,
}
