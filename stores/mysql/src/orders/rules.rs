//! Checks the state that two actions have left.
//!
//! The [client](super::client) checks each reply: limits hold, fences grow, and a confirmed holder
//! can renew. Damage can also lie hidden in the tables. So the requests continue here until all
//! have left, with no time for a lease to end.

use super::actions::{Action, Op};
use super::client::Client;
use super::model::{Kind, Name, Phase, Terms};

/// Reports a broken rule to the model.
pub(super) fn check(client: &mut Client<'_>) {
    let model = client.model().clone();
    if model.was_called_free && !client.is_free(Name::Main) {
        client.model().report("a held lock was called free");
    }
    check_result(client);

    if model.was_forced {
        learn_of_forced_release(client);
    }
    for name in [Name::Main, Name::Other] {
        if model.requests.iter().any(|it| it.terms.name == name) {
            check_holders(client, name);
            check_waiters(client, name);
        }
    }
}

/// Rule S25.
fn check_result(client: &mut Client<'_>) {
    let model = client.model().clone();
    if model.was_result_forgotten {
        return;
    }
    if let Some(began_us) = model.work_began_us
        && began_us < model.result_until_us
    {
        client.model().report("a success is repeated");
    }
    if client.clock.now_us() < model.result_until_us && !client.has_result() {
        client.model().report("a confirmed result was removed");
    }
}

fn learn_of_forced_release(client: &mut Client<'_>) {
    for id in client.live(Name::Main, Phase::Holds) {
        client.run(Op::Renew(id));
    }
    let mut model = client.model();
    for id in model.in_phase(Name::Main, Phase::KeptLocked) {
        model.requests[id].until_us = 0;
    }
    model.was_forced = false;
}

/// The lock must stay taken for as long as its holders rely on it, and they must be able to renew.
fn check_holders(client: &mut Client<'_>, name: Name) {
    let holders = [Phase::Holds, Phase::KeptLocked].map(|phase| client.live(name, phase));
    let ends = holders.iter().flatten();
    let Some(last_end_us) = ends.map(|id| client.model().requests[*id].until_us).max() else {
        return;
    };

    if client.is_free(name) {
        client.model().report("a lock with holders is free");
    }

    // A refused plain attempt changes nothing, so the clock can go back afterwards.
    let now_us = client.clock.now_us();
    client.clock.set(last_end_us - 2);
    client.run(Op::Arrive(Terms::new(name, Kind::Plain)));
    client.clock.set(now_us);

    for id in client.live(name, Phase::Holds) {
        client.run(Op::Renew(id));
    }
}

/// Each waiter must get the lock when the holders release it. In the end, it must be free.
/// The waiters poll, so this says nothing about signals.
fn check_waiters(client: &mut Client<'_>, name: Name) {
    // Only time ends a minimum hold.
    if !client.model().in_phase(name, Phase::KeptLocked).is_empty() {
        return;
    }

    // Requests that have lost their lease or their place clean up.
    let requests = client.model().requests.clone();
    for (id, request) in requests.iter().enumerate() {
        let has_ended = request.phase == Phase::Lost || request.until_us <= client.clock.now_us();
        if request.terms.name == name && request.phase != Phase::Gone && has_ended {
            client.run(Op::Release(id));
        }
    }

    // In one round, a waiter may only hand the free lock over to another.
    let mut idle_rounds = 0;
    while idle_rounds < 2 {
        for id in client.live(name, Phase::Waits) {
            client.run(Action::KeepPlace(id));
        }
        idle_rounds += 1;
        for id in client.live(name, Phase::Holds) {
            client.run(Op::Release(id));
            idle_rounds = 0;
        }
    }
    if !client.live(name, Phase::Waits).is_empty() {
        client.model().report("a waiter is stranded");
    }

    client.run(Op::Arrive(Terms::new(name, Kind::Writer)));
    if client.live(name, Phase::Holds).is_empty() {
        client
            .model()
            .report("a lock stays taken after all have left");
    }
}
