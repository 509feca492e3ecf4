//! Random histories: the real lease machine runs on the engine, while clocks drift and are wrong,
//! and processes pause and die.
//!
//! `TENURE_SEEDS=1000..9000` runs other histories.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure_core::config::{LeaseConfig, Sharing, Wait};
use tenure_core::error::{ConnectionFault, Failure};
use tenure_core::leases::{EventKind, LeaseId, LeaseRequest, LeaseTable, Options};
use tenure_core::names::Names;
use tenure_core::store::Reply;
use tenure_core::time::Tick;
use tenure_sim::{Client, Sim, World};
use tenure_swap::{Operation, Output};

use crate::store::{Server, WALL_TIME_ALLOWANCE};
use crate::{ms, secs};

const LENGTH: Duration = secs(40);
const NAMES: [&str; 2] = ["a", "b"];
/// Two clocks differ by at most twice this. The safety margin is a tenth of the lease.
const MAX_DRIFT_PPM: i64 = 40_000;
const YEAR_MS: i64 = 365 * 86_400_000;

#[derive(Clone, Copy)]
struct Conditions {
    max_drift_ppm: i64,
    max_wall_time_error_ms: i64,
    has_early_timers: bool,
}

const NORMAL: Conditions = Conditions {
    max_drift_ppm: MAX_DRIFT_PPM,
    // Two clocks differ by at most twice this, and the client that keeps a record may run fast.
    max_wall_time_error_ms: WALL_TIME_ALLOWANCE.as_millis() as i64 / 3,
    has_early_timers: false,
};

/// The true time during which a program relied on a lock.
#[derive(Clone, Debug)]
struct Hold {
    name: &'static str,
    time: Range<Duration>,
    sharing: Sharing,
    fence: Option<u64>,
}

type Holds = Arc<Mutex<Vec<Hold>>>;

#[test]
fn rule_s27_locks_exclude_and_fences_grow_whatever_happens() {
    let mut grants = 0;
    for seed in seeds() {
        let holds = history(seed, NORMAL);
        assert_eq!(overlap(&holds).or(lower_fence(&holds)), None, "seed {seed}");
        grants += holds.len();
    }
    assert!(grants > 30 * seeds().count(), "only {grants} grants");
}

#[test]
fn rule_s27_wall_clocks_that_are_wrong_by_years_cause_no_overlap() {
    let conditions = Conditions {
        max_wall_time_error_ms: 100 * YEAR_MS,
        ..NORMAL
    };
    for seed in seeds() {
        assert_eq!(overlap(&history(seed, conditions)), None, "seed {seed}");
    }
}

#[test]
fn histories_show_the_harm_of_each_broken_assumption() {
    let early_timers = Conditions {
        has_early_timers: true,
        ..NORMAL
    };
    let drift = Conditions {
        max_drift_ppm: 10 * MAX_DRIFT_PPM,
        ..NORMAL
    };
    let wall_time = Conditions {
        max_wall_time_error_ms: 60_000,
        ..NORMAL
    };
    assert!((0..100).any(|seed| overlap(&history(seed, early_timers)).is_some()));
    assert!((0..100).any(|seed| overlap(&history(seed, drift)).is_some()));
    assert!((0..100).any(|seed| lower_fence(&history(seed, wall_time)).is_some()));
}

fn seeds() -> Range<u64> {
    let Ok(seeds) = std::env::var("TENURE_SEEDS") else {
        return tenure_support::seeds(20);
    };
    let (from, to) = seeds.split_once("..").expect("a range");
    from.parse().unwrap()..to.parse().unwrap()
}

/// Describes the first moment at which a lock has too many holders.
fn overlap(holds: &[Hold]) -> Option<String> {
    holds.iter().find_map(|hold| {
        let at_start =
            |other: &&Hold| other.name == hold.name && other.time.contains(&hold.time.start);
        let all = Vec::from_iter(holds.iter().filter(at_start));
        let limit = all.iter().map(|hold| hold.sharing.max_holders()).min()?;
        (all.len() > limit as usize).then(|| format!("{all:?}"))
    })
}

/// Describes the first fence that is too low. Only holders that share a lock may have the same.
fn lower_fence(holds: &[Hold]) -> Option<String> {
    let fenced = Vec::from_iter(holds.iter().filter(|hold| hold.fence.is_some()));
    fenced.iter().enumerate().find_map(|(index, later)| {
        let is_wrong = |earlier: &&&Hold| {
            let both_share = earlier.sharing.is_shared() && later.sharing.is_shared();
            earlier.name == later.name && !both_share && earlier.fence >= later.fence
        };
        let earlier = fenced[..index].iter().find(is_wrong)?;
        Some(format!("{earlier:?}, and then {later:?}"))
    })
}

fn history(seed: u64, conditions: Conditions) -> Vec<Hold> {
    let mut sim = Sim::new(seed);
    let (world, holds) = (sim.world(), Holds::default());
    let server = Server::new(&world);
    server.state().has_no_timers = seed % 4 == 3;
    server.state().has_early_timers = conditions.has_early_timers;
    for _ in 0..2 + seed % 4 {
        world.spawn(run_host(server.clone(), conditions, holds.clone()));
    }
    world.spawn(run_other_program(server, holds.clone()));
    sim.run_for(LENGTH);
    holds.lock().unwrap().clone()
}

fn up_to_either_way(world: &World, max: i64) -> i64 {
    world.below(2 * max.unsigned_abs() + 1) as i64 - max
}

/// Starts one process after another, and pauses or kills each from time to time.
async fn run_host(server: Server, conditions: Conditions, holds: Holds) {
    let world = &server.world;
    loop {
        let client = world.client_with_drift(up_to_either_way(world, conditions.max_drift_ppm));
        client.spawn(run_process(
            server.clone(),
            client.clone(),
            conditions,
            holds.clone(),
        ));
        world.sleep(world.up_to(secs(6))).await;
        while world.chance(600) {
            client.pause();
            world.sleep(world.up_to(secs(3))).await;
            client.resume();
            world.sleep(world.up_to(secs(6))).await;
        }
        client.kill();
    }
}

/// Takes the first lock now and then, renews it a few times, and dies.
async fn run_other_program(server: Server, holds: Holds) {
    let (world, lease) = (&server.world, secs(1));
    loop {
        world.sleep(world.up_to(secs(6)) + lease).await;
        let start = world.now();
        let mut end = start;
        while world.chance(700) && server.take_as_other_program(NAMES[0].as_bytes(), lease) {
            end = world.now() + lease * 9 / 10;
            world.sleep(lease / 3).await;
        }
        holds.lock().unwrap().push(Hold {
            name: NAMES[0],
            time: start..end,
            sharing: Sharing::Exclusive,
            fence: None,
        });
    }
}

struct Request {
    name: &'static str,
    sharing: Sharing,
    /// The index of its hold, once it is granted.
    hold: Option<usize>,
    /// When the program releases the lock or cancels the request.
    ends_at: Tick,
}

fn start_request(world: &World, leases: &mut LeaseTable, now: Tick) -> (LeaseId, Request) {
    let pick = |count| world.below(count) as usize;
    let sharing = [Sharing::Unlimited, Sharing::Limited(2)].get(pick(5));
    let (name, sharing) = (NAMES[pick(2)], sharing.copied().unwrap_or_default());
    let lease = secs(1 + world.below(3));
    let min_hold = if world.chance(100) {
        ms(500)
    } else {
        Duration::ZERO
    };
    let min_hold = if sharing.is_shared() {
        Duration::ZERO
    } else {
        min_hold
    };
    let request = LeaseRequest {
        name: name.as_bytes(),
        timing: LeaseConfig::new(lease).min_hold(min_hold).build().unwrap(),
        wait: [Wait::Now, Wait::Forever][pick(2)],
        options: Options {
            fence_above: world.chance(700).then_some(0),
            fair_waiter_lease: (sharing.is_shared() || min_hold.is_zero() && world.chance(500))
                .then_some(lease),
            sharing,
            ..Options::NONE
        },
        secret: std::array::from_fn(|_| world.below(256) as u8),
        requested_at_ms: 0,
    };
    let id = leases.acquire(now, &request).unwrap();
    let request = Request {
        name,
        sharing,
        hold: None,
        ends_at: now + world.up_to(secs(5)),
    };
    (id, request)
}

/// Drives the lease machine as the client does: one call to the store at a time.
async fn run_process(server: Server, client: Client, conditions: Conditions, holds: Holds) {
    let (world, mut records) = (&server.world, server.connect(&client));
    records.store.link().faults = [0, 10, 60][world.below(3) as usize];
    let names = Names::new("", "sim").unwrap();
    let mut leases = LeaseTable::new(names.clone(), world.below(u64::MAX));
    let mut requests: BTreeMap<u64, Request> = BTreeMap::new();
    loop {
        let now = client.now();
        let true_time = |tick: Tick| {
            let rate = 1.0 + client.drift_ppm() as f64 / 1e6;
            world.now() + tick.saturating_since(now).div_f64(rate)
        };
        records.store.link().wall_time_error_ms =
            up_to_either_way(world, conditions.max_wall_time_error_ms);
        leases.handle_timeout(now);
        while let Some(event) = leases.poll_event() {
            let (Some(request), mut holds) =
                (requests.get_mut(&event.id.to_bits()), holds.lock().unwrap())
            else {
                continue;
            };
            match (event.kind, request.hold) {
                (EventKind::Acquired { valid_until, fence }, _) => {
                    request.hold = Some(holds.len());
                    request.ends_at = now + world.up_to([ms(50), secs(2)][world.below(2) as usize]);
                    holds.push(Hold {
                        name: request.name,
                        time: world.now()..true_time(valid_until),
                        sharing: request.sharing,
                        fence,
                    });
                }
                (EventKind::Renewed { valid_until }, Some(hold)) => {
                    holds[hold].time.end = true_time(valid_until);
                }
                (EventKind::Failed(report), _) => {
                    assert!(!matches!(report.failure, Failure::Fence(_)), "{report:?}");
                }
                (EventKind::HeldByOther(_), _) => request.ends_at = now,
                _ => {}
            }
        }
        for (id, request) in requests.extract_if(.., |_, request| request.ends_at <= now) {
            if let Some(hold) = request.hold {
                let end = &mut holds.lock().unwrap()[hold].time.end;
                *end = world.now().min(*end);
            }
            leases.cancel(now, LeaseId::from_bits(id));
        }
        if requests.len() < 2 && world.chance(50) {
            let (id, request) = start_request(world, &mut leases, now);
            requests.insert(id.to_bits(), request);
        }
        for key in records.changes() {
            leases.handle_key_changed(now, &key);
        }
        while leases.poll_cancelled_op().is_some() {}
        let mut due = Vec::new();
        while let Some(op) = leases.poll_op(now) {
            due.extend(leases.command(&op).map(|command| (op, command.to_owned())));
        }
        if due.is_empty() {
            world.sleep(ms(20)).await;
            continue;
        }
        let commands = Vec::from_iter(due.iter().map(|(_, command)| command.borrow(&names)));
        let operations = commands.iter().map(|it| (it.key, Operation::Execute(it)));
        let outputs = records.run(&Vec::from_iter(operations), ms(200)).await;
        let has_failed = outputs.iter().any(Result::is_err);
        for ((op, _), output) in due.iter().zip(outputs) {
            let mut reply = match output {
                Ok(Output::Reply(reply)) => reply,
                Ok(Output::Postponed(pause)) => {
                    world.sleep(pause).await;
                    Reply::Unanswered {
                        failure: Failure::NoReply,
                        text: None,
                        maybe_executed: false,
                    }
                }
                Ok(other) => panic!("{other:?}"),
                Err(error) => Reply::Unanswered {
                    failure: Failure::Connection(ConnectionFault::Store(error.fault)),
                    text: None,
                    maybe_executed: error.maybe_executed,
                },
            };
            if let Reply::Refused(state) = &mut reply {
                state.will_notify = true;
            }
            leases.handle_reply(client.now(), op, now, reply);
        }
        if has_failed {
            records.handle_reconnect();
            leases.handle_connection_down(client.now());
            leases.handle_connection_up(client.now());
        }
    }
}
