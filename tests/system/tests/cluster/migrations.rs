//! Slots move, and primaries change as planned. No lock may be lost.

use std::assert_matches;

use tenure_client::{Cause, Error};
use tenure_support::servers::redis::tenure::LONG;
use tenure_support::{Attempted, Cluster, Failure, ServerVersion, TestClient, key_of, wait_until};
use tenure_system::{Contenders, Contest, NAMES};

use crate::{Outcome, acquire, connect, has_lock, renewed_often, start_contenders};

/// Lets three processes contend for every kind of lock during `disturb`. Checks that no caller got
/// an error, and that only the counters of fences remain.
fn contend_during(
    kind: ServerVersion,
    disturb: impl Fn(&Cluster, &Contenders) -> Outcome,
) -> Outcome {
    let cluster = Cluster::start(kind)?;
    let urls = [cluster.url(), cluster.url_of(4), cluster.url_with_seeds()];
    let contenders = start_contenders(&urls, Contest::EveryKind);
    disturb(&cluster, &contenders)?;
    let verdict = contenders.finish();
    println!("{kind}: {} holds", verdict.holds);
    assert_eq!(verdict.errors, [""; 0]);
    wait_until("the end of all keys", || {
        let mut keys = cluster.keys()?;
        keys.retain(|key| !key.ends_with(":fence"));
        match keys.is_empty() {
            true => Ok(true),
            false => Err(format!("{keys:?}").into()),
        }
    });
    Ok(())
}

/// Moves the slot of every lock to the next primary and back.
fn move_back_and_forth(
    cluster: &Cluster,
    contenders: &Contenders,
    move_slot: impl Fn(u16, usize, usize) -> Outcome,
) -> Outcome {
    for step in [1, 2] {
        for key in NAMES.map(key_of) {
            let from = cluster.owner(&key)?;
            move_slot(cluster.slot(&key)?, from, (from + step) % 3)?;
        }
        contenders.wait_for_progress();
    }
    Ok(())
}

fn contend_while_keys_move(kind: ServerVersion) -> Outcome {
    contend_during(kind, |cluster, contenders| {
        move_back_and_forth(cluster, contenders, |slot, from, to| {
            // A plain lock works in an open slot. Its holds give the other requests time to meet
            // each stage.
            cluster.open_slot(slot, from, to)?;
            contenders.wait_for_holds(&["replicated"]);
            cluster.move_keys(slot, from, to)?;
            contenders.wait_for_holds(&["replicated"]);
            cluster.close_slot(slot, from, to)
        })
    })
}

// https://github.com/projecteru2/mithril/pull/10
fn contend_while_slots_move_atomically(kind: ServerVersion) -> Outcome {
    contend_during(kind, |cluster, contenders| {
        move_back_and_forth(cluster, contenders, |slot, from, to| {
            cluster.move_slot_atomically(slot, from, to)
        })
    })
}

fn contend_during_planned_failovers(kind: ServerVersion) -> Outcome {
    contend_during(kind, |cluster, contenders| {
        [3, 4, 5, 0, 1, 2].into_iter().try_for_each(|replica| {
            cluster.fail_over_to(replica)?;
            contenders.wait_for_progress();
            Ok(())
        })
    })
}

#[test]
fn holders_never_overlap_while_keys_move_on_redis() -> Outcome {
    contend_while_keys_move(ServerVersion::Redis70)
}

#[test]
fn holders_never_overlap_while_keys_move_on_valkey() -> Outcome {
    contend_while_keys_move(ServerVersion::Valkey91)
}

#[test]
fn holders_never_overlap_while_slots_move_atomically_on_redis() -> Outcome {
    contend_while_slots_move_atomically(ServerVersion::Redis86)
}

#[test]
fn holders_never_overlap_while_slots_move_atomically_on_valkey() -> Outcome {
    contend_while_slots_move_atomically(ServerVersion::Valkey91)
}

#[test]
fn holders_never_overlap_during_planned_failovers_on_redis() -> Outcome {
    contend_during_planned_failovers(ServerVersion::Redis86)
}

#[test]
fn holders_never_overlap_during_planned_failovers_on_valkey() -> Outcome {
    contend_during_planned_failovers(ServerVersion::Valkey81)
}

/// Returns two primaries, a client, and the name and the slot of a lock on the first primary.
fn two_nodes(kind: ServerVersion) -> Result<(Cluster, TestClient, String, u16), Failure> {
    let cluster = Cluster::setup(kind).shape(2, 0).start()?;
    let client = connect(&cluster.url(), "holder")?;
    let name = cluster.name_on(0, "orders")?;
    let slot = cluster.slot(&key_of(&name))?;
    Ok((cluster, client, name, slot))
}

fn wait_for_tryagain(cluster: &Cluster) -> Outcome {
    wait_until("a reply of TRYAGAIN", || {
        let errors = cluster.node(0).client()?.info("errorstats")?;
        Ok(errors.contains("TRYAGAIN"))
    });
    Ok(())
}

#[test]
fn only_holder_of_a_shared_lock_rotates_its_token_in_an_open_slot() -> Outcome {
    let (cluster, client, name, slot) = two_nodes(ServerVersion::Redis86)?;
    let lock = acquire(&client, &name, renewed_often().shared().rotate_token())?;
    cluster.open_slot(slot, 0, 1)?;
    for node in [0, 1] {
        client.wait(lock.renew_now())??;
        client.wait(lock.renew_now())??;
        assert!(has_lock(cluster.node(node), &name)?);
        cluster.move_keys(slot, 0, 1)?;
    }
    cluster.close_slot(slot, 0, 1)?;
    client.release(lock)
}

// https://github.com/redisson/redisson/issues/612
#[test]
fn fair_lock_that_is_released_in_an_open_slot_is_free_when_the_slot_closes() -> Outcome {
    let (cluster, client, name, slot) = two_nodes(ServerVersion::Valkey91)?;
    let lock = acquire(&client, &name, renewed_often().fair())?;
    cluster.open_slot(slot, 0, 1)?;
    let releasing = client.spawn(lock.release());
    wait_for_tryagain(&cluster)?;
    // The caller does not wait for the end of the migration, but the client goes on.
    client.wait(releasing)???;
    assert!(has_lock(cluster.node(0), &name)?);
    cluster.close_slot(slot, 0, 1)?;
    wait_until("the release", || Ok(cluster.keys()?.is_empty()));
    Ok(())
}

// https://github.com/phpredis/phpredis/issues/1693
#[test]
fn lock_in_an_open_slot_is_held_seen_and_handed_over() -> Outcome {
    let (cluster, client, name, slot) = two_nodes(ServerVersion::Redis86)?;
    let other = connect(&cluster.url_of(1), "waiter")?;
    let lock = acquire(&client, &name, renewed_often())?;
    cluster.open_slot(slot, 0, 1)?;
    let waiting = other.spawn(other.locks().lock(&name).wait(LONG).acquire());
    for node in [0, 1] {
        assert!(has_lock(cluster.node(node), &name)?);
        client.wait(lock.renew_now())??;
        let found = other.wait(other.locks().inspect(&name))??;
        assert_eq!(found.and_then(|it| it.label).as_deref(), Some("holder"));
        let attempt = client.wait(client.locks().try_acquire(&name))?;
        assert!(attempt.acquired().is_none() && !waiting.is_finished());
        cluster.move_keys(slot, 0, 1)?;
    }
    client.release(lock)?;
    let lock = other.wait(waiting)???;
    cluster.close_slot(slot, 0, 1)?;
    client.wait(client.locks().force_release(&name))??;
    let lost = other.lost(&lock.held(), LONG)?;
    assert_matches!(lost.cause, Cause::Forced, "{lost}");
    Ok(())
}

#[test]
fn fenced_request_waits_until_the_slot_closes() -> Outcome {
    let (cluster, client, name, slot) = two_nodes(ServerVersion::Valkey81)?;
    let fenced = || renewed_often().fenced();
    let first = acquire(&client, &name, fenced())?;
    let fence = first.fence();
    client.release(first)?;
    cluster.open_slot(slot, 0, 1)?;
    let request = || client.locks().lock(&name).options(fenced());
    let refused = client.wait(request().try_acquire())?.map(drop);
    assert_matches!(refused, Err(Error::Unavailable(_)));
    let waiting = client.spawn(request().acquire());
    wait_for_tryagain(&cluster)?;
    cluster.close_slot(slot, 0, 1)?;
    assert!(client.wait(waiting)???.fence() > fence);
    Ok(())
}
