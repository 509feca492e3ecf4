//! The states from which the orders are tried. Each is given by the events that lead to it.

use tenure_client::engine::{Command, Reply};

use self::Event::*;
use super::actions::{Action, Op};
use super::client::Client;
use super::model::Kind::{self, Permit, Plain, Reader, Writer};
use super::model::{Name, Phase, Terms};
use crate::batch::{self, Answers};
use crate::table::MySqlTable;

pub(super) type Start = &'static [Event];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// This many requests arrive for the main lock.
    Arrive(usize, Kind),
    ArriveAtOther(usize, Kind),
    /// The oldest holder releases the main lock.
    Release,
    /// The same, but the message that admits waiters is late.
    ReleaseWithoutAdmission,
    /// The oldest holder renews its lease.
    Renew,
    StoreResult,
    /// A lease survives this once, but not twice.
    PassTime,
    Sweep,
}

pub(super) const FULL_SEMAPHORE: Start = &[Arrive(3, Permit(2))];

pub(super) const WRITER_BEHIND_READERS: Start =
    &[Arrive(2, Reader), Arrive(1, Writer), Arrive(1, Reader)];

/// A share has expired, and the row of its lock is gone. The other lock has a row.
pub(super) const SWEPT_ROW: Start = &[
    Arrive(1, Reader),
    PassTime,
    PassTime,
    Arrive(1, Plain),
    Release,
    Sweep,
    ArriveAtOther(1, Reader),
];

/// The holder's lease has expired too, but its token is still there.
pub(super) const EXPIRED_RESULT: Start = &[Arrive(1, Plain), StoreResult, PassTime, PassTime];

pub(super) const ALL: &[Start] = &[
    // No row, with fences and without.
    &[],
    &[Sweep],
    SWEPT_ROW,
    // Exclusive locks.
    EXPIRED_RESULT,
    &[Arrive(1, Plain), StoreResult, PassTime, Arrive(1, Writer)],
    &[Arrive(2, Writer)],
    &[Arrive(3, Writer), Release],
    &[Arrive(2, Writer), PassTime, Renew],
    // Semaphores.
    FULL_SEMAPHORE,
    &[Arrive(4, Permit(2)), ReleaseWithoutAdmission],
    &[Arrive(1, Permit(2))],
    &[Arrive(4, Permit(2)), Release],
    &[Arrive(1, Permit(2)), PassTime, Arrive(2, Permit(2))],
    &[Arrive(3, Permit(2)), PassTime, Arrive(1, Writer), Renew],
    &[Arrive(1, Permit(2)), Arrive(3, Permit(3))],
    // Readers and writers.
    WRITER_BEHIND_READERS,
    &[Arrive(1, Writer), Arrive(2, Reader), Release],
    // Two names.
    &[Arrive(3, Permit(2)), ArriveAtOther(3, Permit(2))],
    &[Arrive(1, Reader), ArriveAtOther(2, Writer)],
];

/// Leads from empty tables to a start state.
pub(super) fn play(client: &mut Client<'_>, start: Start) {
    // A sweep keeps a row with a fence for a day.
    client.model().uses_fences = !start.contains(&Sweep);

    let oldest = |client: &Client<'_>| client.live(Name::Main, Phase::Holds)[0];
    for event in start {
        match *event {
            Arrive(count, kind) => arrive(client, count, Terms::new(Name::Main, kind)),
            ArriveAtOther(count, kind) => arrive(client, count, Terms::new(Name::Other, kind)),
            Release => client.run(Op::Release(oldest(client))),
            ReleaseWithoutAdmission => {
                client.send(without_admission, &[Op::Release(oldest(client))]);
            }
            Renew => client.run(Op::Renew(oldest(client))),
            StoreResult => client.run(Action::StoreResult(oldest(client))),
            PassTime => client.run(Action::PassTime),
            Sweep => client.run(Action::Sweep),
        }
    }
}

fn arrive(client: &mut Client<'_>, count: usize, terms: Terms) {
    for _ in 0..count {
        // This leaves room in the queue for a request that comes between two of these.
        client.clock.advance(1_000);
        client.run(Op::Arrive(terms));
    }
}

fn without_admission(table: &mut MySqlTable<'_>, release: &[&Command<'_>]) -> Answers {
    table.query(batch::message(release, None))?;
    Ok(vec![Some(Reply::released(true).into())])
}
