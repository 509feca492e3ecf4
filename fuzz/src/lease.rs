//! Compares a `LeaseTable` with a simple model of when a lock is held.

use std::collections::BTreeMap;
use std::time::Duration;

use tenure_core::config::{LeaseConfig, Wait};
use tenure_core::error::{ConnectionFault, Failure, ServerError};
use tenure_core::lease::{OpKind, Outcome};
use tenure_core::leases::{EventKind, LeaseId, LeaseRequest, LeaseTable, Op, Options};
use tenure_core::names::Names;
use tenure_core::time::Tick;

use crate::Bytes;

const MS: Duration = Duration::from_millis(1);

/// What a caller knows of a lease. The lock is held exactly if it was granted, has not ended, and
/// is still valid. The validity begins at the latest confirmed `sent_at`.
#[derive(Default)]
struct Model {
    validity: Duration,
    valid_until: Option<Tick>,
    acquired: u8,
    refused: u8,
    ended: u8,
    is_over: bool,
    dropped: bool,
}

/// Interprets the input as calls of a lease table and as changes of the time.
pub fn lease_ops(data: &[u8]) {
    let mut bytes = Bytes::new(data);
    let names = Names::new("lock:", "fuzz").expect("a good label");
    let mut leases = LeaseTable::new(names, u64::from(bytes.byte()));
    let mut now = Tick::from_micros(1_000_000);
    let mut models: BTreeMap<LeaseIdBits, Model> = BTreeMap::new();
    let mut ids: Vec<LeaseId> = Vec::new();
    let mut ops: Vec<(Op, Tick)> = Vec::new();
    let mut closed = false;
    let mut steps = 0;
    while !bytes.is_empty() && steps < 400 {
        steps += 1;
        let (kind, arg) = (bytes.byte() % 16, bytes.byte());
        let picked = ids.get(usize::from(arg) % ids.len().max(1)).copied();
        match (kind, picked) {
            (0 | 1, _) if ids.len() < 12 => {
                let lease = MS * [20, 100, 1_000, 30_000][usize::from(arg >> 2 & 3)];
                let mut config = LeaseConfig::new(lease);
                if arg & 16 > 0 {
                    config = config.no_renew();
                }
                let Ok(timing) = config.build() else { continue };
                let wait = [
                    Wait::Now,
                    Wait::Forever,
                    Wait::For(MS * 50),
                    Wait::For(MS * 900),
                ][usize::from(arg & 3)];
                let request = LeaseRequest {
                    name: [&b"a"[..], b"b", b"c"][usize::from(arg >> 5) % 3],
                    timing,
                    wait,
                    secret: [steps as u8; 16],
                    options: Options::default(),
                    requested_at_ms: 0,
                };
                let id = leases.acquire(now, &request).expect("a good name");
                ids.push(id);
                let model = Model {
                    validity: timing.validity(),
                    ..Model::default()
                };
                models.insert(id.to_bits(), model);
            }
            (2, Some(id)) => {
                leases.release(now, id);
                end_hold(&mut models, id);
            }
            (3, Some(id)) => {
                leases.drop_guard(now, id);
                end_hold(&mut models, id);
                if let Some(model) = models.get_mut(&id.to_bits()) {
                    model.dropped = true;
                    model.is_over = true;
                }
            }
            (4, Some(id)) if arg & 1 > 0 => {
                leases.abandon(now, id);
                end_hold(&mut models, id);
            }
            (4, Some(id)) => leases.renew_now(now, id),
            (5, _) => now = now + MS * u32::from(arg),
            (6, _) => now = now + Duration::from_micros(u64::from(arg)) * 997,
            // A time in the past can end a lock, but only with an event.
            (7, _) => leases.handle_timeout(now - MS * u32::from(arg)),
            (8, _) => {
                if let Some(at) = leases.timer().at(now) {
                    now = at.max(now);
                    leases.handle_timeout(now);
                }
            }
            (9, _) => match arg % 4 {
                0 => leases.handle_connection_up(now),
                1 => leases.handle_connection_down(now),
                2 => leases.handle_connection_failed(
                    now,
                    Failure::Connection(ConnectionFault::ConnectFailed),
                    b"no",
                ),
                _ if arg > 250 => {
                    leases.close(now);
                    closed = true;
                    for id in &ids {
                        end_hold(&mut models, *id);
                    }
                }
                _ if arg > 240 => leases.handle_database_flush(now),
                _ => leases.handle_key_changed(
                    now,
                    [b"lock:a", b"lock:b", b"lock:c"][usize::from(arg >> 5) % 3],
                ),
            },
            (10 | 11, _) => {
                if let Some(op) = leases.poll_op(now) {
                    let model = models
                        .get(&op.id.to_bits())
                        .expect("an operation of an unknown lease");
                    assert!(
                        op.kind == OpKind::Release || !model.is_over,
                        "{op:?} after the end"
                    );
                    ops.push((op, now));
                }
            }
            _ if !ops.is_empty() => {
                let (op, sent_at) = ops.remove(usize::from(arg >> 4) % ops.len());
                let is_awaited = leases
                    .lease(op.id)
                    .is_some_and(|lease| lease.awaits_reply(op.seq));
                let outcome = outcome(op.kind, arg & 15, sent_at);
                leases.handle_outcome(now, op.id, op.seq, outcome);
                let model = models.get_mut(&op.id.to_bits()).expect("known");
                if is_awaited && matches!(outcome, Outcome::Granted { .. }) {
                    let until = sent_at + model.validity;
                    model.valid_until = model.valid_until.max(Some(until));
                }
            }
            _ => {}
        }
        while let Some(op) = leases.poll_cancelled_op() {
            // In half of the cases, the operation was not sent yet.
            let before = ops.len();
            if arg & 1 > 0 {
                ops.retain(|(other, _)| (other.id, other.seq) != (op.id, op.seq));
            }
            if ops.len() < before {
                leases.handle_unsent_op(now, op);
            }
        }
        while let Some(event) = leases.poll_event() {
            record_event(
                models.get_mut(&event.id.to_bits()).expect("known"),
                &event.kind,
            );
        }
        for id in &ids {
            let model = &models[&id.to_bits()];
            let valid = model.valid_until.is_some_and(|until| now < until);
            let held = model.acquired == 1 && valid && !model.is_over;
            assert_eq!(
                leases.is_held_at(*id, now),
                held,
                "{id:?} at {now:?}: {leases:?}"
            );
            if let Some(until) = model.valid_until.filter(|_| held) {
                // The validity is exact to the microsecond.
                assert_eq!(
                    leases.lease(*id).and_then(|lease| lease.valid_until()),
                    Some(until)
                );
                assert!(leases.is_held_at(*id, until - Duration::from_micros(1)));
                assert!(!leases.is_held_at(*id, until));
            }
        }
        ids.retain(|id| leases.lease(*id).is_some());
    }
    // After all guards are dropped, every lease must end, even without a connection.
    for id in ids {
        leases.drop_guard(now, id);
    }
    leases.handle_connection_down(now);
    for (op, _) in ops {
        let outcome = Outcome::Unanswered {
            maybe_executed: true,
            failure: Failure::Connection(ConnectionFault::Closed),
        };
        leases.handle_outcome(now, op.id, op.seq, outcome);
    }
    for _ in 0..400 {
        match leases.timer().at(now) {
            Some(at) => now = at.max(now),
            None => break,
        }
        leases.handle_timeout(now);
    }
    assert!(leases.is_empty(), "{leases:?}");
    assert_eq!(leases.is_finished(), closed);
}

type LeaseIdBits = u64;

fn end_hold(models: &mut BTreeMap<LeaseIdBits, Model>, id: LeaseId) {
    if let Some(model) = models.get_mut(&id.to_bits()) {
        // Before the grant, a request ends only with an event or a drop.
        model.is_over |= model.acquired == 1;
    }
}

fn outcome(kind: OpKind, arg: u8, sent_at: Tick) -> Outcome {
    let maybe_executed = arg & 1 > 0;
    match (kind, arg) {
        (OpKind::Release, 0..=7) => Outcome::Released {
            was_held: maybe_executed,
        },
        (OpKind::Read { .. }, 0..=6) => Outcome::StillHeld,
        (_, 0..=6) => Outcome::Granted { sent_at },
        (_, 7 | 8) => Outcome::Refused {
            own_attempt: None,
            remaining: maybe_executed.then_some(MS * 3),
            will_notify: maybe_executed,
        },
        (_, 9) => Outcome::Refused {
            own_attempt: Some(1),
            remaining: None,
            will_notify: maybe_executed,
        },
        (_, 10) => Outcome::Gone,
        (_, 11 | 12) => Outcome::Failed {
            failure: Failure::Server(ServerError::ReadOnly),
            maybe_executed,
        },
        (_, 13) => Outcome::Failed {
            failure: Failure::Server(ServerError::NoPerm),
            maybe_executed,
        },
        _ => Outcome::Unanswered {
            maybe_executed,
            failure: Failure::Connection(ConnectionFault::ReplyOverdue),
        },
    }
}

fn record_event(model: &mut Model, kind: &EventKind) {
    assert!(!model.dropped, "an event after the drop: {kind:?}");
    match kind {
        EventKind::Acquired { .. } => model.acquired += 1,
        EventKind::HeldByOther(_) | EventKind::TimedOut(_) | EventKind::Failed(_) => {
            model.refused += 1
        }
        EventKind::Renewed { .. } | EventKind::RenewalFailed(_) | EventKind::NoLongerHeld => {
            assert_eq!((model.acquired, model.ended), (1, 0), "{kind:?}");
        }
        EventKind::Lost { .. } | EventKind::Released { .. } | EventKind::Abandoned => {
            model.ended += 1
        }
    }
    model.is_over |= model.refused + model.ended > 0;
    assert!(
        model.acquired + model.refused <= 1 && model.ended <= model.acquired,
        "a second end: {kind:?}"
    );
}
