//! Shares 16 shards among the replicas that run. Each shard has a cursor, which its owner moves.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use tenure_core::error::Failure;
use tenure_core::{
    Answer, Driver, EventKind, Host, LeaseConfig, LeaseId, LockEvent, Options, Query, QueryId,
    QueryResult, Sharing, Sleep, Step, Tick, Wait, WriteResult,
};

pub(crate) const SHARDS: usize = 16;
pub(crate) const LEASE: Duration = Duration::from_secs(3);
pub(crate) const ROUND: Duration = Duration::from_millis(500);
pub(crate) const MEMBER: Options = Options {
    sharing: Sharing::Unlimited,
    ..Options::NONE
};
pub(crate) const OWNER: Options = Options {
    fence_above: Some(0),
    ..Options::NONE
};

/// What the worker needs beside its driver.
pub(crate) trait App<H> {
    fn sleep(&mut self, host: &mut H, sleep: Sleep);
    fn must_stop(&mut self, host: &H) -> bool;
    /// Handles the item at `cursor`. After a crash, the next owner repeats the last items.
    fn process(&mut self, shard: usize, fence: u64, cursor: u64);
    /// Is told that no later owner repeats the items before `cursor`.
    fn saved(&mut self, shard: usize, cursor: u64);
}

pub(crate) struct Shard {
    pub(crate) lock: LeaseId,
    pub(crate) read: Option<QueryId>,
    pub(crate) cursor: Option<u64>,
}

/// Rendezvous hashing: only the shards of a replica that comes or goes move.
pub(crate) fn owner(shard: usize, members: &[Box<str>]) -> Option<&str> {
    let mix = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let weight = |name: &&str| {
        name.bytes()
            .chain([shard as u8, 0])
            .fold(1, |hash, byte| mix(hash, byte).rotate_left(29))
    };
    members.iter().map(|name| &**name).max_by_key(weight)
}

/// Returns whether the server has refused something for good.
pub(crate) fn is_refusal(failure: Failure) -> bool {
    matches!(failure, Failure::Server(_) | Failure::Connection(_)) && !failure.is_temporary()
}

/// Works until `app` must stop. `me` is the label of the driver.
pub(crate) fn work<H: Host>(
    mut driver: Driver<H>,
    app: &mut impl App<H>,
    me: &str,
) -> Result<(), Box<dyn Error>> {
    let lease = LeaseConfig::new(LEASE);
    let (mut member, mut members, mut census) = (None, Vec::new(), None);
    let mut shards: [Option<Shard>; SHARDS] = Default::default();
    let key = |number| driver.data_key(format!("shard:{number}"), "cursor");
    let keys = (0..SHARDS).map(key).collect::<Result<Vec<_>, _>>()?;
    let mut writes = BTreeMap::new();
    let (mut next_round, mut drain_end) = (Tick::ZERO, None);
    loop {
        // Membership: each replica shares one lock, and reads its holders in each round.
        let is_due = driver.now() >= next_round && drain_end.is_none();
        if drain_end.is_none() && app.must_stop(driver.host()) {
            drain_end = Some(driver.now() + LEASE);
            members.clear();
            member.take().into_iter().for_each(|it| driver.release(it));
        } else if is_due {
            next_round = driver.now() + ROUND;
            if member.is_none() {
                member = Some(driver.acquire("members", lease, Wait::Forever, MEMBER)?);
            }
            if census.is_none() {
                let name = "members".into();
                census = Some(driver.query(&Query::Inspect { name })?);
            }
        }

        // Assignment, work and hand-over.
        for (number, slot) in shards.iter_mut().enumerate() {
            let is_mine = owner(number, &members) == Some(me);
            let key = &keys[number];
            if let Some(shard) = slot.take_if(|_| !is_mine) {
                // The driver sends the release only after this write.
                if let Some(cursor) = shard.cursor {
                    let write = driver.fenced_write(shard.lock, key, cursor.to_string())?;
                    writes.insert(write, (number, cursor));
                }
                driver.release(shard.lock);
            } else if let (Some(shard), true) = (slot.as_mut(), is_due) {
                let fence = driver.fence(shard.lock);
                if let (Some(fence), Some(cursor)) = (fence, &mut shard.cursor) {
                    app.process(number, fence, *cursor);
                    *cursor += 1;
                    if *cursor % 4 == 0 {
                        let write = driver.fenced_write(shard.lock, key, cursor.to_string())?;
                        writes.insert(write, (number, *cursor));
                    }
                } else if fence.is_some() && shard.read.is_none() {
                    shard.read = Some(driver.fenced_read(key));
                }
            } else if is_mine && is_due {
                let lock =
                    driver.acquire(format!("shard:{number}"), lease, Wait::Forever, OWNER)?;
                let (read, cursor) = (None, None);
                *slot = Some(Shard { lock, read, cursor });
            }
        }

        match driver.step() {
            // Asking again does not help with a wrong password or a missing right.
            Step::Lock(LockEvent {
                kind: EventKind::Failed(error),
                ..
            })
            | Step::Query(QueryResult {
                result: Err(error), ..
            }) if is_refusal(error.failure) => return Err(error.into()),
            // The next round asks for the lock again.
            Step::Lock(event)
                if matches!(event.kind, EventKind::Lost { .. } | EventKind::Failed(_)) =>
            {
                driver.release(event.id);
                member.take_if(|lock| *lock == event.id);
                for slot in &mut shards {
                    slot.take_if(|shard| shard.lock == event.id);
                }
            }
            Step::Query(done) if census == Some(done.id) => {
                census = None;
                if let Ok(Answer::Inspected(Some(found))) = done.result {
                    if found.has_more_holders {
                        return Err("there are more members than can be listed".into());
                    }
                    let others = found.other_holders.into_iter().map(|(label, _)| label);
                    members = others.chain(found.label).collect();
                }
            }
            Step::Query(done) if let Some((number, cursor)) = writes.remove(&done.id) => {
                match done.result {
                    Ok(Answer::Written(WriteResult::Done)) => app.saved(number, cursor),
                    Ok(Answer::Written(WriteResult::Outdated)) => {
                        return Err("another lock writes to the key of a cursor".into());
                    }
                    // A later write makes up for this one.
                    _ => {}
                }
            }
            // After a failed read, the next round reads again.
            Step::Query(done) => {
                let mut all = shards.iter_mut().flatten();
                if let Some(shard) = all.find(|shard| shard.read == Some(done.id)) {
                    shard.read = None;
                    if let Ok(Answer::Value(value)) = done.result {
                        shard.cursor =
                            Some(str::from_utf8(value.as_deref().unwrap_or(b"0"))?.parse()?);
                    }
                }
            }
            Step::Sleep(mut sleep) => {
                let left = drain_end
                    .unwrap_or(next_round)
                    .saturating_since(driver.now());
                if drain_end.is_some() && (driver.is_idle() || left.is_zero()) {
                    return Ok(());
                }
                sleep.at_most = sleep.at_most.min(left);
                app.sleep(driver.host_mut(), sleep);
            }
            _ => {}
        }
    }
}
