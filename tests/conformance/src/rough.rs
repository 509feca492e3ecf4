//! Rough conditions: a delay, a load and a fault together, with default settings.
//!
//! The simulation runs every combination. A real store runs a covering set, side by side on one
//! server. The module `case` says what is checked.

mod case;

use std::time::Duration;

use futures_util::future::join_all;
use tenure_sim::ServerModel;
use tenure_support::ServerVersion;
use tenure_support::refuser::Answer;
use tenure_support::wait::out_of_time;
use tenure_support::witness::Witness;

use crate::matrix::{self, Combination};
use crate::{Need, Outcome, Scenario, TestContext};

/// The scenario that runs the cases of a store.
pub const SCENARIO: Scenario = Scenario {
    name: "rule_s7_rough_conditions",
    needs: &[],
    run: |context| Box::pin(run(context)),
};

const ROUND_TRIPS_MS: [u64; 3] = [0, 50, 200];
const LOADS: [Load; 3] = [Load::Idle, Load::Busy, Load::Rivals];
const FAULTS: [Fault; 8] = [
    Fault::Outage,
    Fault::SilentConnection,
    Fault::SlowReplies,
    Fault::SlowLogin,
    Fault::Pause,
    Fault::BlockedName,
    Fault::Errors(Answer::NoAccess),
    Fault::Errors(Answer::Unknown),
];

/// Each delay with each load, and every fault. More cases would overload two processors.
const COVERING_SET: [(u64, Load, Fault); 12] = [
    (0, Load::Idle, Fault::Outage),
    (50, Load::Idle, Fault::Pause),
    (50, Load::Idle, Fault::SilentConnection),
    (200, Load::Idle, Fault::SlowLogin),
    (50, Load::Idle, Fault::Errors(Answer::NoAccess)),
    (0, Load::Idle, Fault::Errors(Answer::Unknown)),
    (0, Load::Busy, Fault::BlockedName),
    (50, Load::Busy, Fault::Outage),
    (200, Load::Busy, Fault::SlowReplies),
    (0, Load::Rivals, Fault::SlowReplies),
    (50, Load::Rivals, Fault::SilentConnection),
    (200, Load::Rivals, Fault::Pause),
];

/// What the client does while it holds its lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Load {
    Idle,
    /// 20 requests a second for free names, each with a wait of 1 s.
    Busy,
    /// It takes turns with another client, which also waits for the held lock.
    Rivals,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Outage,
    SilentConnection,
    SlowReplies,
    SlowLogin,
    Pause,
    BlockedName,
    /// Access is refused for 8 s, or an unknown error lasts for 3 s.
    Errors(Answer),
}

#[derive(Clone, Copy, Debug)]
struct Conditions {
    round_trip: Duration,
    load: Load,
    fault: Fault,
}

/// Returns each store of the [matrix] with one runtime, and the model of a database.
#[must_use]
pub fn stores() -> Vec<Combination> {
    let mut stores = vec![Combination::Model];
    for it in matrix::all() {
        let is_wanted = match it {
            // The versions of Redis differ in their commands, not in how a client handles faults.
            Combination::Server(_, version) | Combination::Deployed(_, _, version) => {
                version == ServerVersion::Redis86
            }
            Combination::Simulated(model) => model == Some(ServerModel::Redis8),
            _ => true,
        };
        let is_new = stores.iter().all(|other| other.store() != it.store());
        if is_wanted && is_new && matches!(it.group(), None | Some("stores")) {
            stores.push(it);
        }
    }
    stores
}

fn cases(store: Combination) -> Vec<Conditions> {
    let mut cases = Vec::new();
    for fault in FAULTS {
        for load in LOADS {
            for ms in ROUND_TRIPS_MS {
                let is_wanted = match store.can(Need::Link) {
                    // The simulated Redis cannot refuse one client alone.
                    true if matches!(
                        (store, fault),
                        (Combination::Simulated(_), Fault::Errors(_))
                    ) =>
                    {
                        false
                    }
                    true => store.is_simulated() || COVERING_SET.contains(&(ms, load, fault)),
                    false => ms == 0 && matches!(fault, Fault::Pause | Fault::BlockedName),
                };
                let round_trip = Duration::from_millis(ms);
                cases.extend(is_wanted.then_some(Conditions {
                    round_trip,
                    load,
                    fault,
                }));
            }
        }
    }
    cases
}

/// Returns whether the holder must keep its lock. Otherwise it must be told of the loss.
fn keeps_lock(store: Combination, fault: Fault) -> bool {
    store.can(Need::Reconnect)
        || !matches!(fault, Fault::Outage | Fault::SlowLogin | Fault::Errors(_))
}

async fn run(context: TestContext) -> Outcome {
    let (witness, cases) = (Witness::start(), cases(context.combination));
    // A stand-in takes a while to start, so this comes before any clock runs.
    let mut impostors = Vec::new();
    for answer in [Answer::NoAccess, Answer::Unknown] {
        impostors.push(context.backend.impostor(answer)?);
    }
    let runs = cases.iter().enumerate().map(|(number, conditions)| {
        let scope = context.name(&number.to_string());
        case::run(
            TestContext {
                scope,
                // The conditions test how a client recovers with its defaults.
                has_long_timeouts: false,
                ..context.clone()
            },
            *conditions,
            &witness,
            &impostors,
        )
    });
    let (mut report, mut is_final) = (String::new(), context.combination.is_simulated());
    for (conditions, flaws) in cases.iter().zip(join_all(runs).await) {
        for flaw in flaws {
            is_final |= matches!(flaw, case::Flaw::Broken(_));
            let (case::Flaw::Broken(what) | case::Flaw::Late(what)) = flaw;
            report += &format!("{conditions:?}: {what}\n");
        }
    }
    match is_final {
        _ if report.is_empty() => Ok(()),
        true => Err(report.into()),
        false => Err(out_of_time(report)),
    }
}
