//! Decides when a write counts: when replicas have it, or when the witnesses still name its server
//! as the primary (rules S16 and S23).
//!
//! A write that the server has made is parked until then. `WAIT` covers all earlier writes of its
//! connection, and replies come in order. So its reply decides about exactly the writes that are
//! parked when it arrives, and no batch needs a name. At most one round of `WAIT`s is unanswered.
//! Other commands are sent as usual.
//!
//! | module | decides |
//! |---|---|
//! | [`lookout`] | whether the server has a replica |
//! | [`round`] | which `WAIT`s are sent together |
//! | [`standing`] | on whose word a write counts |
//! | [`alarm`] | when to wake the server |

mod alarm;
mod hooks;
mod lookout;
mod parked;
mod round;
mod standing;

use alloc::borrow::ToOwned;
use alloc::boxed::Box;
use alloc::vec::Vec;
use core::time::Duration;

use super::NodeId;
use super::request_tag::RequestTag;
use super::tables::Tables;
use crate::commands::confirm::{build_wait_command, has_replica, is_demoted, parse_confirmation};
use crate::commands::{Exchange, HeldWrite};
use crate::connection::{Connection, Response};
use crate::error::{ConnectionFault, Failure};
use crate::leases::{LeaseTable, Op};
use crate::queries::QueryId;
use crate::replicas::{Demand, Replicas};
use crate::resp::{Arg, Value, encode_to};
use crate::time::{Tick, micros};
use alarm::Alarm;
use hooks::{ConfirmerHooks, HOOKS};
use lookout::Lookout;
use parked::{Parked, Verdict, Write};
use round::Round;
use standing::Standing;

/// How long the server waits for a replica by default. A more distant one is left to the witnesses,
/// because a contended lock changes hands only once for each wait.
const PATIENCE_MS: u32 = 20;
/// How often a client that writes looks for a replica, while it knows none.
const LOOK_INTERVAL: Duration = Duration::from_secs(10);
/// Witnesses can promote a replica as soon as it is back, and a map lists none that has failed.
const LOOK_INTERVAL_WITH_WITNESSES: Duration = Duration::from_secs(1);

/// Which writes wait for one replica although their request asks for none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DefaultRule {
    Off,
    /// Records, fenced writes and minimum holds. Without witnesses, an unconfirmed write counts anyway, so a wait
    /// covers only a crash within the replica's lag. That is not worth the delay of each grant.
    WithoutWitnesses,
    /// Grants and renewals too.
    WithWitnesses,
}

/// The state of one connection.
#[derive(Clone, Debug)]
pub(super) struct Confirmer {
    hooks: &'static ConfirmerHooks,
    rule: DefaultRule,
    lookout: Lookout,
    standing: Standing,
    round: Round,
    alarm: Alarm,
    parked: Vec<Parked>,
    /// The key of the last lock that was written, for the witnesses if no caller waits any more.
    last_key: Vec<u8>,
    /// For how many milliseconds the leases tolerate a block, and when to work that out again.
    tolerance: Option<(u64, Tick)>,
    /// Whether to send a [`LateWait`](RequestTag::LateWait).
    is_late_wait_due: bool,
}

impl Confirmer {
    pub(super) fn new(rule: DefaultRule) -> Box<Confirmer> {
        Box::new(Confirmer {
            hooks: &HOOKS,
            rule,
            lookout: Lookout::new(false),
            standing: Standing::default(),
            round: Round::default(),
            alarm: Alarm::default(),
            parked: Vec::new(),
            last_key: Vec::new(),
            tolerance: None,
            is_late_wait_due: false,
        })
    }

    // ---- getters ----

    #[inline]
    pub(super) fn hooks(&self) -> &'static ConfirmerHooks {
        self.hooks
    }

    /// Returns when to call [`submit_waits`](Confirmer::submit_waits) at the latest.
    #[inline]
    pub(super) fn timer(&self) -> Option<Tick> {
        // The server is woken only during a `WAIT`, and a pause comes only after one.
        self.alarm.at().or(self.standing.pause_end())
    }

    /// Returns the number of `WAIT`s without a reply.
    #[inline]
    pub(super) fn unanswered_count(&self) -> usize {
        self.round.unanswered_count()
    }

    /// Returns for how many microseconds those can block the connection.
    #[inline]
    pub(super) fn block_us(&self) -> u64 {
        self.round.block_us()
    }

    /// Returns whether this exchange has a write that would wait, if the server had a replica.
    pub(super) fn concerns(&self, exchange: &Exchange) -> bool {
        let is_ruled = match self.rule {
            DefaultRule::Off => false,
            DefaultRule::WithoutWitnesses => exchange.op.keep_locked,
            DefaultRule::WithWitnesses => true,
        };
        (is_ruled || exchange.op.replicas.is_some()) && exchange.needs_to_last()
    }

    /// Returns whether the write of this exchange has to be parked now.
    fn holds(&self, now: Tick, exchange: &Exchange) -> bool {
        self.concerns(exchange) && self.waits(now, exchange.op.replicas)
    }

    /// Returns whether a write with this demand has to be parked now.
    fn waits(&self, now: Tick, demand: Demand) -> bool {
        let is_ruled = self.rule != DefaultRule::Off && self.lookout.knows_replica();
        demand.is_some() || is_ruled && !self.standing.is_trusted(now)
    }

    /// Returns whether [`submit_waits`](Confirmer::submit_waits) may have something to do.
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.timer().is_some() || self.round.has_due() || self.is_late_wait_due
    }

    pub(super) fn has_parked(&self) -> bool {
        !self.parked.is_empty()
    }

    /// Returns a key about which to ask the witnesses. That of a write whose caller still waits is
    /// the best, because the last one may have been redirected.
    pub(super) fn doubted_key<'a>(&'a self, tables: &'a Tables) -> Option<&'a [u8]> {
        let by_default = self.parked.iter().filter(|it| it.demand.is_none());
        let awaited = by_default.rev().find_map(|it| it.write.key(tables));
        awaited.or(Some(&self.last_key[..]).filter(|key| !key.is_empty()))
    }

    // ---- before a write is sent ----

    /// Returns whether the confirmer takes over the `WAIT` of the exchange.
    fn prepare_lease_write(
        &mut self,
        out: &mut Connection<RequestTag>,
        leases: &LeaseTable,
        exchange: &Exchange,
    ) -> bool {
        if let Some((ms, _)) = &mut self.tolerance {
            *ms = leases.tolerated_block_ms_of(exchange.op.id).min(*ms);
        }
        let is_concerned = self.concerns(exchange);
        if is_concerned {
            self.take_over(out, leases, &exchange.op);
        }
        is_concerned
    }

    #[inline(never)] // Inlining would slow down the writes that need no replica.
    fn take_over(&mut self, out: &mut Connection<RequestTag>, leases: &LeaseTable, op: &Op) {
        leases.key(op.id).clone_into(&mut self.last_key);
        self.prepare(leases.now(), out, op.replicas, leases.reply_timeout(op));
    }

    fn prepare_query(
        &mut self,
        now: Tick,
        out: &mut Connection<RequestTag>,
        tables: &Tables,
        id: QueryId,
    ) {
        if let Some(demand) = tables.queries.demand_of(id) {
            self.prepare(now, out, demand, tables.config.reply_timeout);
        }
    }

    fn prepare(
        &mut self,
        now: Tick,
        out: &mut Connection<RequestTag>,
        demand: Demand,
        timeout: Duration,
    ) {
        if self.waits(now, demand) {
            return self.round.add_write(demand, timeout);
        }

        // `INFO` goes ahead of the write. If it shows a replica, the write is parked after all.
        let interval = match self.rule {
            DefaultRule::Off => return,
            DefaultRule::WithoutWitnesses => LOOK_INTERVAL,
            DefaultRule::WithWitnesses => LOOK_INTERVAL_WITH_WITNESSES,
        };
        if self.lookout.take_look(now, interval) {
            let command = ["INFO".into(), "replication".into()];
            self.submit(out, RequestTag::Replication, timeout, &command);
        }
    }

    // ---- output ----

    /// Appends the commands that are due. `has_more` says whether further writes wait for room.
    fn submit_waits(
        &mut self,
        now: Tick,
        out: &mut Connection<RequestTag>,
        tables: &Tables,
        has_more: bool,
    ) {
        let reply_timeout = tables.config.reply_timeout;
        // With a count of zero, the server replies at once how many replicas have the writes.
        let command = ["WAIT".into(), Arg::Int(0), Arg::Int(1)];
        if self.alarm.rings(now) {
            // `PING` would need a further permission, or fill the server's log of refusals.
            self.submit(out, RequestTag::Ping, reply_timeout, &command);
        }
        if core::mem::take(&mut self.is_late_wait_due) {
            self.submit(out, RequestTag::LateWait, reply_timeout, &command);
        }

        let is_pausing = self.standing.is_pausing(now);
        let Some(timeout) = self.round.begin(has_more, reply_timeout) else {
            return;
        };
        while let Some(demand) = self.round.take(is_pausing) {
            let replicas = match demand {
                Some(replicas) if tables.shortens_waits => {
                    let tolerated_ms = self.tolerated_ms(now, tables);
                    self.round.shorten(replicas, tolerated_ms)
                }
                Some(replicas) => replicas,
                None => {
                    let replicas = one_replica(self.patience_ms(now, tables));
                    self.alarm.set(now, replicas.within());
                    replicas
                }
            };
            self.round.handle_sent(replicas);
            build_wait_command(replicas, |args| {
                self.submit(out, RequestTag::Wait(demand), timeout, args)
            });
        }
    }

    fn submit(
        &self,
        out: &mut Connection<RequestTag>,
        tag: RequestTag,
        timeout: Duration,
        args: &[Arg<'_>],
    ) {
        out.submit(
            tag,
            timeout + Duration::from_micros(self.block_us()),
            |out| {
                encode_to(args, out);
                1
            },
        );
    }

    /// Returns for how long a round may block the connection.
    fn tolerated_ms(&mut self, now: Tick, tables: &Tables) -> u64 {
        // `tolerated_block_ms` visits every lease, so it is not called for each round.
        self.tolerance.take_if(|(_, until)| now >= *until);
        let (tolerated_ms, _) = *self.tolerance.get_or_insert_with(|| {
            (
                tables.leases.tolerated_block_ms(),
                now + Duration::from_secs(1),
            )
        });
        tolerated_ms
    }

    /// Returns the timeout of the next default `WAIT`.
    fn patience_ms(&mut self, now: Tick, tables: &Tables) -> u32 {
        let tolerated_ms = self.tolerated_ms(now, tables);

        // `WAIT` is for the newest write, which a distant replica never has within a short wait. So
        // while the witnesses are silent, the waits grow, but end before a write has to fail.
        let doubted_for = self
            .standing
            .doubted_since()
            .map(|it| now.saturating_since(it));
        let first = self.parked.iter().find(|it| it.demand.is_none());
        let time_left = first.map(|it| it.fails_at.saturating_since(now));
        let longest = doubted_for.min(time_left).unwrap_or_default();
        let longest_ms = micros(longest.min(tables.config.reply_timeout / 5)) / 1_000;
        // `WAIT` takes a timeout of zero to mean forever.
        longest_ms.max(PATIENCE_MS.into()).min(tolerated_ms).max(1) as u32
    }

    // ---- replies ----

    /// Takes a write that the server has made for the lease or the query of `tag`.
    fn park(&mut self, now: Tick, tables: &mut Tables, tag: &RequestTag, held: HeldWrite) {
        let (write, demand, timeout) = match *tag {
            RequestTag::Lease(exchange) => {
                let op = exchange.op;
                (
                    Write::Lease(op, held),
                    op.replicas,
                    tables.leases.reply_timeout(&op),
                )
            }
            RequestTag::Query(exchange) => {
                let write = Write::Query(exchange.id);
                let demand = tables.queries.demand_of(exchange.id);
                let Some(demand) = demand.filter(|it| self.waits(now, *it)) else {
                    return write.report(now, tables, Verdict::Counts);
                };
                (write, demand, tables.config.reply_timeout)
            }
            _ => return debug_assert!(false, "only leases and queries write"),
        };
        self.alarm.handle_write(now, held.sent_at);
        self.parked.push(Parked {
            write,
            demand,
            fails_at: now + timeout,
        });
        // Otherwise, the end of the round makes up for a `WAIT` that it lacks.
        if self.unanswered_count() == 0 {
            self.round.add(demand);
        }
    }

    /// Handles the reply to a command of the confirmer.
    ///
    /// # Errors
    /// Fails if the server has become a replica, which drops the parked writes.
    fn handle_reply(
        &mut self,
        now: Tick,
        tables: &mut Tables,
        reply: &Response<'_, RequestTag>,
    ) -> Result<(), ConnectionFault> {
        let value = &reply.value;
        let demand = match reply.tag {
            RequestTag::Wait(demand) => demand,
            RequestTag::LateWait => {
                self.handle_late_wait(now, tables, value);
                return Ok(());
            }
            _ => {
                self.lookout.handle_look(has_replica(value));
                return Ok(());
            }
        };

        match demand {
            Some(replicas) => {
                let verdict = match parse_confirmation(replicas, value) {
                    Some(failure) => Verdict::Fails(failure, value.error().unwrap_or_default()),
                    None => Verdict::Counts,
                };
                self.settle(now, tables, verdict, |it| it.demand == demand);
            }
            None if is_demoted(value) => return Err(ConnectionFault::BecameReplica),
            None => self.handle_default_wait(now, tables, value),
        }

        if self.round.handle_reply() {
            self.parked.iter().for_each(|it| self.round.add(it.demand));
        }
        Ok(())
    }

    fn handle_default_wait(&mut self, now: Tick, tables: &mut Tables, reply: &Value<'_>) {
        let failure = parse_confirmation(one_replica(PATIENCE_MS), reply);
        self.alarm.handle_reply();
        match failure {
            None => {
                let is_of_write = self.parked.iter().any(|it| it.demand.is_none());
                self.standing.handle_confirmation(is_of_write);
                self.settle(now, tables, Verdict::Counts, |it| it.demand.is_none());
            }
            // The user may not send `WAIT`, or the server lacks it.
            Some(Failure::Replicas(_)) => {
                self.standing.trust_for_ever();
                self.do_without_replica(now, tables, Tick::MAX);
            }
            // The witnesses have been faster.
            Some(_) if self.standing.is_trusted(now) => {}
            Some(_) if self.rule != DefaultRule::WithWitnesses => {
                self.standing.handle_failure(now);
                self.count_votes(now, tables, 0);
            }
            Some(_) => {
                self.standing.handle_failure(now);
                self.is_late_wait_due = true;

                // If the witnesses are silent, a later `WAIT` can still confirm the writes.
                let pause = self.patience_ms(now, tables).min(PATIENCE_MS);
                (self.standing).pause_until(now + Duration::from_millis(pause.into()));
                let verdict = Verdict::Fails(Failure::PrimaryMayBeCutOff, &[]);
                self.settle(now, tables, verdict, |it| {
                    it.demand.is_none() && now >= it.fails_at
                });
            }
        }
    }

    /// A replica that has caught up since the failure is alive, so the trust does not grow.
    fn handle_late_wait(&mut self, now: Tick, tables: &mut Tables, reply: &Value<'_>) {
        if parse_confirmation(one_replica(PATIENCE_MS), reply).is_none() {
            self.standing.handle_confirmation(true);
            self.count_parked_writes(now, tables);
        }
    }

    // ---- witnesses ----

    /// Notes whether the witnesses list a replica of this server.
    pub(super) fn set_listed(&mut self, is_listed: bool) {
        self.lookout.is_listed = is_listed;
    }

    /// Returns `true` once whenever the witnesses have to be asked.
    pub(super) fn take_question(&mut self) -> bool {
        self.standing.take_question()
    }

    pub(super) fn has_vote_of(&self, witness: NodeId) -> bool {
        self.standing.has_vote_of(witness)
    }

    /// Notes that a witness has named this server as the primary.
    pub(super) fn add_vote(&mut self, witness: NodeId, asked_at: Tick) {
        self.standing.add_vote(witness, asked_at);
    }

    /// Lets the writes count if there are `needed` votes. Returns whether no doubt is left.
    pub(super) fn count_votes(&mut self, now: Tick, tables: &mut Tables, needed: usize) -> bool {
        if let Some(until) = self.standing.count_votes(now, needed) {
            self.do_without_replica(now, tables, until);
        }
        self.standing.doubted_since().is_none()
    }

    fn do_without_replica(&mut self, now: Tick, tables: &mut Tables, until: Tick) {
        self.lookout.forget_until(until);
        self.count_parked_writes(now, tables);
    }

    // ---- results ----

    /// Lets the writes under the default rule count, outside a round.
    fn count_parked_writes(&mut self, now: Tick, tables: &mut Tables) {
        // A write that is still on its way gets its `WAIT` when it is parked.
        self.round.cancel_default();
        self.settle(now, tables, Verdict::Counts, |it| it.demand.is_none());
    }

    fn settle(
        &mut self,
        now: Tick,
        tables: &mut Tables,
        verdict: Verdict<'_>,
        is_chosen: impl Fn(&Parked) -> bool,
    ) {
        self.parked.retain(|parked| {
            let is_chosen = is_chosen(parked);
            if is_chosen {
                parked.write.report(now, tables, verdict);
            }
            !is_chosen
        });
    }

    /// Treats the parked writes like those without a reply, and prepares for the next connection.
    fn end(&mut self, now: Tick, tables: &mut Tables, fault: ConnectionFault) {
        self.settle(now, tables, Verdict::Unanswered(fault), |_| true);
        *self = Confirmer {
            lookout: Lookout::new(self.lookout.is_listed),
            ..*Confirmer::new(self.rule)
        };
    }
}

fn one_replica(within_ms: u32) -> Replicas {
    Replicas {
        count: 1,
        within_ms,
        on_disk: false,
    }
}
