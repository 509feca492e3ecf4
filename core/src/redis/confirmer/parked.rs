//! A write that the server has made but that does not count yet, and how its result is reported.

use crate::commands::HeldWrite;
use crate::error::{ConnectionFault, Failure};
use crate::lease::OpKind;
use crate::leases::{LeaseTable, Op};
use crate::queries::{QueryId, QueryStep};
use crate::redis::tables::Tables;
use crate::replicas::Demand;
use crate::store::Reply;
use crate::time::Tick;

#[derive(Clone, Copy, Debug)]
pub(super) struct Parked {
    pub(super) write: Write,
    pub(super) demand: Demand,
    /// Under the default rule, the write fails if nobody has vouched for it by then.
    pub(super) fails_at: Tick,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Write {
    /// A grant, a renewal or a minimum hold.
    Lease(Op, HeldWrite),
    /// A record or a fenced write.
    Query(QueryId),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Verdict<'a> {
    Counts,
    /// With the server's error message.
    Fails(Failure, &'a [u8]),
    /// The connection has ended.
    Unanswered(ConnectionFault),
}

impl Write {
    /// Returns the key of the lock, unless nobody waits for the write any more.
    pub(super) fn key<'a>(&self, tables: &'a Tables) -> Option<&'a [u8]> {
        match self {
            Write::Lease(op, _) => {
                let leases = &tables.leases;
                leases.awaits_reply(op).then(|| leases.key(op.id))
            }
            Write::Query(id) => match tables.queries.step(*id)? {
                QueryStep::StoredResult(args) => Some(&args.key),
                QueryStep::Data(args) => Some(args.routing_key()),
                _ => None,
            },
        }
    }

    pub(super) fn report(&self, now: Tick, tables: &mut Tables, verdict: Verdict<'_>) {
        let queries = &mut tables.queries;
        match (*self, verdict) {
            (Write::Lease(op, held), _) => {
                report_to_lease(now, &mut tables.leases, &op, held, verdict)
            }
            (Write::Query(id), Verdict::Counts) => queries.finish_write(id),
            (Write::Query(id), Verdict::Fails(failure, text)) => {
                queries.finish_with_error(id, failure, text)
            }
            (Write::Query(id), Verdict::Unanswered(fault)) => {
                queries.handle_no_reply(id, true, fault)
            }
        }
    }
}

fn report_to_lease(
    now: Tick,
    leases: &mut LeaseTable,
    op: &Op,
    held: HeldWrite,
    verdict: Verdict<'_>,
) {
    let reply = match verdict {
        Verdict::Counts if op.kind == OpKind::Release => Reply::released(true),
        Verdict::Counts => {
            // The key may have changed while the grant was parked.
            let was_notified = leases.has_pending_notification(op.id);
            leases.handle_grant(now, op.id, op.seq, held.sent_at, held.fence, held.reads_key);
            if was_notified {
                leases.handle_key_changed_for_lease(now, op.id);
            }
            return;
        }
        Verdict::Fails(failure, text) => Reply::Failed {
            failure,
            text: Some(text.into()),
            maybe_executed: true,
        },
        Verdict::Unanswered(fault) => Reply::Unanswered {
            failure: Failure::Connection(fault),
            text: Some("".into()),
            maybe_executed: true,
        },
    };
    leases.handle_reply(now, op, held.sent_at, reply);
}
