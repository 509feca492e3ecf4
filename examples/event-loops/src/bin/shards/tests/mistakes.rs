//! Plants mistakes into a copy of the worker, and counts the seeds that find each.

use std::collections::{BTreeMap, HashMap};
use std::error::Error;
use std::panic::catch_unwind;

use tenure_core::{
    Answer, Driver, EventKind, Host, LeaseConfig, LockEvent, Options, Query, QueryResult, Step,
    Tick, Wait, WriteResult,
};

use super::check;
use crate::worker::{App, LEASE, MEMBER, OWNER, ROUND, SHARDS, Shard, is_refusal, owner};
use Mistake::*;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Mistake {
    Nothing,
    ReleasesFirst,
    NoDrain,
    WorksAfterRelease,
    IgnoresLoss,
    KeepsFirstFence,
    NoFence,
    ForgetsTimer,
    NeverAsksAgain,
}

#[test]
#[ignore = "takes a minute: `cargo xtask verify services`"]
fn each_mistake_fails_at_least_half_of_the_seeds() {
    let mistakes = [
        Nothing,
        ReleasesFirst,
        NoDrain,
        WorksAfterRelease,
        IgnoresLoss,
        KeepsFirstFence,
        NoFence,
        ForgetsTimer,
        NeverAsksAgain,
    ];
    let counts = mistakes.map(|mistake| {
        let fails = |seed: &u64| {
            catch_unwind(|| check(*seed, |driver, app, me| work(driver, app, mistake, me))).is_err()
        };
        (mistake, (0..20).filter(fails).count())
    });
    println!("{counts:?}");
    assert!(
        counts[0].1 == 0 && counts[1..].iter().all(|(_, count)| *count >= 10),
        "{counts:?}"
    );
}

#[test]
fn copy_differs_from_the_worker_only_in_its_marked_lines() {
    let function = |text: &'static str| {
        let lines = text
            .lines()
            .skip_while(|line| !line.starts_with("/// Works until"));
        Vec::from_iter(lines.filter(|line| !line.ends_with("// M")))
    };
    assert_eq!(
        function(include_str!("mistakes.rs")),
        function(include_str!("../worker.rs"))
    );
}

#[rustfmt::skip]
/// Works until `app` must stop. `me` is the label of the driver.
pub(crate) fn work<H: Host>(
    mut driver: Driver<H>,
    app: &mut impl App<H>,
    mistake: Mistake, // M
    me: &str,
) -> Result<(), Box<dyn Error>> {
    let lease = LeaseConfig::new(LEASE);
    let (mut member, mut members, mut census) = (None, Vec::new(), None);
    let mut shards: [Option<Shard>; SHARDS] = Default::default();
    let (mut grants, mut first_fences) = (HashMap::new(), [None; SHARDS]); // M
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
                if mistake == ReleasesFirst { driver.release(shard.lock); } // M
                if let Some(cursor) = shard.cursor {
                    let write = driver.fenced_write(shard.lock, key, cursor.to_string())?;
                    writes.insert(write, (number, cursor));
                }
                if mistake == WorksAfterRelease { driver.release(shard.lock); *slot = Some(shard); continue; } // M
                driver.release(shard.lock);
            } else if let (Some(shard), true) = (slot.as_mut(), is_due) {
                let fence = driver.fence(shard.lock);
                let fence = if mistake == IgnoresLoss { grants.get(&shard.lock).copied() } else { fence }; // M
                let fence = if mistake == KeepsFirstFence { fence.map(|it| *first_fences[number].get_or_insert(it)) } else { fence }; // M
                let fence = if mistake == NoFence { driver.is_held(shard.lock).then_some(0) } else { fence }; // M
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
                if mistake == NoFence { let lock = driver.acquire(format!("shard:{number}"), lease, Wait::Forever, Options::NONE)?; *slot = Some(Shard { lock, read: None, cursor: None }); continue; } // M
                let lock =
                    driver.acquire(format!("shard:{number}"), lease, Wait::Forever, OWNER)?;
                let (read, cursor) = (None, None);
                *slot = Some(Shard { lock, read, cursor });
            }
        }

        if mistake == NoDrain && drain_end.is_some() { return Ok(()); } // M
        match driver.step() {
            // Asking again does not help with a wrong password or a missing right.
            Step::Lock(LockEvent {
                kind: EventKind::Failed(error),
                ..
            })
            | Step::Query(QueryResult {
                result: Err(error), ..
            }) if is_refusal(error.failure) => return Err(error.into()),
            Step::Lock(LockEvent { id, kind: EventKind::Acquired { fence: Some(fence), .. } }) => drop(grants.insert(id, fence)), // M
            Step::Lock(LockEvent { id, kind: EventKind::Released { .. } }) => shards.iter_mut().for_each(|it| _ = it.take_if(|it| it.lock == id)), // M
            Step::Lock(LockEvent { id, kind: EventKind::Lost { .. } }) if mistake == IgnoresLoss && member != Some(id) => {} // M
            Step::Lock(LockEvent { id, kind: EventKind::Lost { .. } }) if mistake == NeverAsksAgain && member != Some(id) => driver.release(id), // M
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
                if mistake == ForgetsTimer && !sleep.at_most.is_zero() { sleep.at_most = 5 * ROUND; } // M
                app.sleep(driver.host_mut(), sleep);
            }
            _ => {}
        }
    }
}
