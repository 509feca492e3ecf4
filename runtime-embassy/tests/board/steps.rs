//! The settings and steps that the scenarios share.
//!
//! An unexpected error is passed on, so that the rig can tell whether time has only run out.

use std::time::Duration;

use embassy_futures::join::join_array;
use smol::Task;
use tenure_embassy::{
    Error, Failure, Holder, Lock, Locks, Options, RedisConfig, Request, Sharing, Wait,
};
use tenure_support::assert_in_time;

use crate::rig::Rig;

pub(crate) const SOON: Duration = Duration::from_millis(350);
pub(crate) const SHORT: Duration = Duration::from_secs(3);
/// Neither an expiry nor a renewal helps a scenario that has this lease.
pub(crate) const HOUR: Duration = Duration::from_hours(1);

pub(crate) const PLAIN: Options = Options::NONE;
pub(crate) const FENCED: Options = Options {
    fence_above: Some(0),
    ..PLAIN
};
pub(crate) const FAIR: Options = Options {
    fair_waiter_lease: Some(HOUR),
    ..PLAIN
};
pub(crate) const SHARED: Options = Options {
    sharing: Sharing::Unlimited,
    ..FAIR
};
pub(crate) const TWO_PERMITS: Options = Options {
    sharing: Sharing::limited(2),
    ..FAIR
};
const ROTATING: Options = Options {
    rotate_token: true,
    ..PLAIN
};

/// Each kind of lease, with a name for its lock.
pub(crate) const KINDS: [(&str, Options); 5] = [
    ("plain", PLAIN),
    ("fenced", FENCED),
    ("fair", FAIR),
    ("shared", TWO_PERMITS),
    ("rotating", ROTATING),
];

pub(crate) fn impatient(config: &mut RedisConfig) {
    (config.reply_timeout, config.connect_timeout) = (SOON * 2, SOON * 2);
}

/// Begins a request for the lock `a`, with a lease of an hour.
pub(crate) fn ask(locks: &Locks, options: Options) -> Request<'_, 'static> {
    locks.lock("a").lease(HOUR).options(options)
}

/// Acquires one lock of each kind.
pub(crate) async fn hold_each(locks: &Locks, lease: Duration) -> Result<Vec<Lock<'_>>, Error> {
    let all = KINDS.map(|(name, kind)| locks.lock(name).lease(lease).options(kind).acquire());
    join_array(all).await.into_iter().collect()
}

/// Releases locks that must still be held.
pub(crate) async fn release(locks: impl IntoIterator<Item = Lock<'_>>) -> Result<(), Error> {
    for lock in locks {
        assert_in_time!(lock.release().await?);
    }
    Ok(())
}

/// Waits until the server has answered the client's earlier commands, and those that they caused.
pub(crate) async fn settle(locks: &Locks) -> Result<(), Error> {
    for _ in 0..2 {
        release([locks.lock("settle").acquire().await?]).await?;
    }
    Ok(())
}

/// Starts a task that asks for the taken lock `a`, and returns when it has to wait.
pub(crate) async fn waiter(
    rig: &Rig,
    locks: &'static Locks,
    options: Options,
) -> Result<Task<Result<Lock<'static>, Error>>, Error> {
    let task = rig.tasks.spawn(ask(locks, options).acquire());
    settle(locks).await?;
    assert!(!task.is_finished(), "{:?}", task.await?);
    Ok(task)
}

/// Makes one attempt, which must be refused.
pub(crate) async fn holder(request: Request<'_, '_>) -> Result<Holder, Error> {
    match request.wait(Wait::Now).acquire().await.unwrap_err() {
        Error::Held(holder) => Ok(holder),
        error => Err(error),
    }
}

/// Waits briefly for a lock that stays taken.
pub(crate) async fn time_out(request: Request<'_, '_>) -> Result<Holder, Error> {
    match request.wait(SOON).acquire().await.unwrap_err() {
        Error::TimedOut(holder) => Ok(holder),
        error => Err(error),
    }
}

/// Makes a request that must fail in this way.
pub(crate) async fn fail(request: Request<'_, '_>, expected: Failure) -> Result<(), Error> {
    match request.acquire().await.unwrap_err() {
        Error::Failed(report) if report.failure == expected => Ok(()),
        error => Err(error),
    }
}
