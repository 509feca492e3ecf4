//! Decides when a write counts: when replicas have it, or when the witnesses still name its server
//! as the primary (rules S16 and S23).
//!
//! A write that the server has made is parked until then. `WAIT` covers all earlier writes of its
//! connection, and replies come in order. So its reply decides about exactly the writes that are
//! parked when it arrives, and no batch needs a name. At most one round of `WAIT`s is unanswered.
//! Other commands are sent as usual.

mod hooks;
mod parked;

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::mem;
use core::time::Duration;

use super::NodeId;
use super::request_tag::RequestTag;
use super::tables::Tables;
use crate::commands::confirm::{build_wait_command, has_replica, is_demoted, parse_confirmation};
use crate::commands::{Exchange, HeldWrite};
use crate::connection::{Connection, Response};
use crate::error::{ConnectionFault, Failure};
use crate::leases::LeaseTable;
use crate::queries::QueryId;
use crate::replicas::{LATENESS_MS, Replicas};
use crate::resp::{Arg, Value, encode_to};
use crate::time::{Tick, micros};
use hooks::{ConfirmerHooks, HOOKS};
use parked::{Parked, Verdict, Write};

/// How long the server waits for a replica by default. A more distant one is left to the witnesses,
/// because a contended lock changes hands only once for each wait.
const PATIENCE_MS: u32 = 20;
/// The word of the witnesses replaces that of a replica for as long as the replica has been
/// failing, within these limits. So a hiccup leaves only a short gap.
const MIN_TRUST: Duration = Duration::from_millis(100);
const MAX_TRUST: Duration = Duration::from_secs(3);
/// How often a client that writes looks for a replica, while it knows none.
const LOOK_INTERVAL: Duration = Duration::from_secs(10);
/// An idle server notices the end of a `WAIT` late, unless a command wakes it.
const WAKE_DELAY: Duration = Duration::from_millis(3);
/// A long queue of writes must not put off the `WAIT` for ever.
const MAX_WRITES_PER_WAIT: u32 = 4096;

/// Which writes wait for one replica although their request asks for none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DefaultRule {
    Off,
    /// Records and minimum holds. Without witnesses, an unconfirmed write counts anyway, so a wait
    /// covers only a crash within the replica's lag. That is not worth the delay of each grant.
    WithoutWitnesses,
    /// Grants and renewals too.
    WithWitnesses,
}

/// The replicas that a write needs. `None` stands for the default rule.
pub(super) type Demand = Option<Replicas>;

/// A default `WAIT` has failed, and nobody has vouched for the server since.
#[derive(Clone, Debug)]
struct Doubt {
    since: Tick,
    /// The witnesses that have named the server, and when they were asked.
    votes: Vec<(NodeId, Tick)>,
}

/// The state of one connection.
#[derive(Clone, Debug)]
pub(super) struct Confirmer {
    pub(super) hooks: &'static ConfirmerHooks,
    rule: DefaultRule,

    /// Whether the witnesses list a replica of this server.
    pub(super) is_listed: bool,
    /// Whether `INFO` has shown a replica.
    is_seen: bool,
    /// `None` if the server refuses `INFO`.
    next_look_at: Option<Tick>,

    parked: Vec<Parked>,
    /// The `WAIT`s of the next round.
    due: Vec<Demand>,
    due_write_count: u32,
    /// The shortest reply timeout of those writes.
    due_timeout: Option<Duration>,
    pub(super) unanswered_count: usize,
    /// For how long the unanswered round can block the connection.
    pub(super) block_us: u64,
    /// For how many milliseconds the leases tolerate a block, and when to work that out again.
    tolerance: Option<(u64, Tick)>,
    /// When to wake the server, or when the pause ends.
    pub(super) timer: Option<Tick>,
    /// Whether the default `WAIT` pauses, which leaves the connection free for a moment.
    is_pausing: bool,

    /// The first failed `WAIT` since a replica has confirmed a write.
    failing_since: Option<Tick>,
    doubt: Option<Doubt>,
    /// Tells the router to ask the witnesses.
    pub(super) must_ask: bool,
    /// Until then, the default rule lets writes count at once.
    trusted_until: Tick,
}

impl Confirmer {
    pub(super) fn new(rule: DefaultRule) -> Box<Confirmer> {
        Box::new(Confirmer {
            hooks: &HOOKS,
            rule,
            is_listed: false,
            is_seen: false,
            next_look_at: Some(Tick::ZERO),
            parked: Vec::new(),
            due: Vec::new(),
            due_write_count: 0,
            due_timeout: None,
            unanswered_count: 0,
            block_us: 0,
            tolerance: None,
            timer: None,
            is_pausing: false,
            failing_since: None,
            doubt: None,
            must_ask: false,
            trusted_until: Tick::ZERO,
        })
    }

    // ---- getters ----

    /// Returns whether this exchange has a write that would wait, if the server had a replica.
    fn concerns(&self, exchange: &Exchange) -> bool {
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
        let has_replica = self.is_listed || self.is_seen;
        demand.is_some()
            || has_replica && self.rule != DefaultRule::Off && now >= self.trusted_until
    }

    /// Returns whether [`submit_waits`](Confirmer::submit_waits) may have something to do.
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.timer.is_some() || !self.due.is_empty()
    }

    pub(super) fn has_parked(&self) -> bool {
        !self.parked.is_empty()
    }

    /// Returns the key of the newest write that waits for the witnesses.
    pub(super) fn doubted_key<'a>(&self, tables: &'a Tables) -> Option<&'a [u8]> {
        let by_default = self.parked.iter().filter(|it| it.demand.is_none());
        by_default.rev().find_map(|it| it.write.key(tables))
    }

    // ---- before a write is sent ----

    /// Returns whether the confirmer takes over the `WAIT` of the exchange.
    fn prepare_lease_write(
        &mut self,
        out: &mut Connection<RequestTag>,
        leases: &LeaseTable,
        exchange: &Exchange,
    ) -> bool {
        if !self.concerns(exchange) {
            return false;
        }
        let op = &exchange.op;
        if let Some((ms, _)) = &mut self.tolerance {
            *ms = leases.tolerated_block_ms_of(op.id).min(*ms);
        }
        self.prepare(leases.now(), out, op.replicas, leases.reply_timeout(op));
        true
    }

    fn prepare_query(
        &mut self,
        now: Tick,
        out: &mut Connection<RequestTag>,
        tables: &Tables,
        id: QueryId,
    ) {
        if let Some(change) = tables.queries.change_to_confirm(id) {
            self.prepare(now, out, change.replicas, tables.config.reply_timeout);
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
            self.due_write_count += 1;
            self.due_timeout = Some(self.due_timeout.map_or(timeout, |it| it.min(timeout)));
            return self.add_due(demand);
        }

        // `INFO` goes ahead of the write. If it shows a replica, the write is parked after all.
        let knows_none = self.rule != DefaultRule::Off && !self.is_listed && !self.is_seen;
        if let Some(at) = self
            .next_look_at
            .as_mut()
            .filter(|at| knows_none && now >= **at)
        {
            *at = now + LOOK_INTERVAL;
            self.submit(
                out,
                RequestTag::Replication,
                timeout,
                &["INFO".into(), "replication".into()],
            );
        }
    }

    fn add_due(&mut self, demand: Demand) {
        if !self.due.contains(&demand) {
            self.due.push(demand);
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
        if self.timer.take_if(|at| now >= *at).is_some() && !mem::take(&mut self.is_pausing) {
            self.submit(out, RequestTag::Ping, reply_timeout, &["PING".into()]);
        }
        if self.unanswered_count > 0 || has_more && self.due_write_count < MAX_WRITES_PER_WAIT {
            return;
        }

        self.due_write_count = 0;
        let timeout = self.due_timeout.take().unwrap_or(reply_timeout);
        let mut due = mem::take(&mut self.due);
        // A short wait must not stand behind a long one.
        due.sort_unstable_by_key(|demand| demand.map(|it| it.within_ms));
        due.retain(|&demand| {
            if demand.is_none() && self.is_pausing {
                return true;
            }
            let replicas = demand.unwrap_or_else(|| {
                let replicas = one_replica(self.patience_ms(now, tables));
                self.timer = Some(now + replicas.within() + WAKE_DELAY);
                replicas
            });
            self.unanswered_count += 1;
            self.block_us += (u64::from(replicas.within_ms) + LATENESS_MS) * 1_000;
            build_wait_command(replicas, |args| {
                self.submit(out, RequestTag::Wait(demand), timeout, args)
            });
            false
        });
        self.due = due;
    }

    fn submit(
        &self,
        out: &mut Connection<RequestTag>,
        tag: RequestTag,
        timeout: Duration,
        args: &[Arg<'_>],
    ) {
        out.submit(tag, timeout + Duration::from_micros(self.block_us), |out| {
            encode_to(args, out);
            1
        });
    }

    /// Returns the timeout of the next default `WAIT`.
    fn patience_ms(&mut self, now: Tick, tables: &Tables) -> u32 {
        // `tolerated_block_ms` visits every lease, so it is not called for each round.
        self.tolerance.take_if(|(_, until)| now >= *until);
        let (tolerated_ms, _) = *self.tolerance.get_or_insert_with(|| {
            (
                tables.leases.tolerated_block_ms(true),
                now + Duration::from_secs(1),
            )
        });

        // `WAIT` is for the newest write, which a distant replica never has within a short wait. So
        // while the witnesses are silent, the waits grow, but end before a write has to fail.
        let doubted_for = self.doubt.as_ref().map(|it| now.saturating_since(it.since));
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
                let write = Write::Record(exchange.id);
                let change = tables.queries.change_to_confirm(exchange.id);
                let Some(change) = change.filter(|it| self.waits(now, it.replicas)) else {
                    return write.report(now, tables, Verdict::Counts);
                };
                (write, change.replicas, tables.config.reply_timeout)
            }
            _ => return debug_assert!(false, "only leases and queries write"),
        };
        self.parked.push(Parked {
            write,
            demand,
            fails_at: now + timeout,
        });
        // Otherwise, the end of the round makes up for a `WAIT` that it lacks.
        if self.unanswered_count == 0 {
            self.add_due(demand);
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
        let RequestTag::Wait(demand) = reply.tag else {
            let has_replica = has_replica(value);
            self.is_seen = has_replica == Some(true);
            self.next_look_at = has_replica.and(self.next_look_at);
            return Ok(());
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

        self.unanswered_count -= 1;
        if self.unanswered_count == 0 {
            self.block_us = 0;
            for index in 0..self.parked.len() {
                self.add_due(self.parked[index].demand);
            }
        }
        Ok(())
    }

    fn handle_default_wait(&mut self, now: Tick, tables: &mut Tables, reply: &Value<'_>) {
        self.timer = None;
        match parse_confirmation(one_replica(PATIENCE_MS), reply) {
            None => {
                // Without a write, `WAIT` can succeed although the replica is frozen.
                if self.parked.iter().any(|it| it.demand.is_none()) {
                    self.failing_since = None;
                }
                self.doubt = None;
                self.settle(now, tables, Verdict::Counts, |it| it.demand.is_none());
            }
            // The user may not send `WAIT`, or the server lacks it.
            Some(Failure::Replicas(_)) => self.trust_until(now, tables, Tick::MAX),
            // The witnesses have been faster.
            Some(_) if now < self.trusted_until => {}
            Some(_) => {
                self.failing_since.get_or_insert(now);
                if self.rule != DefaultRule::WithWitnesses {
                    return self.trust(now, tables, now);
                }
                self.doubt.get_or_insert(Doubt {
                    since: now,
                    votes: Vec::new(),
                });
                self.must_ask = true;

                // If the witnesses are silent, a later `WAIT` can still confirm the writes.
                let pause = self.patience_ms(now, tables).min(PATIENCE_MS);
                self.timer = Some(now + Duration::from_millis(pause.into()));
                self.is_pausing = true;
                let verdict = Verdict::Fails(Failure::PrimaryMayBeCutOff, &[]);
                self.settle(now, tables, verdict, |it| {
                    it.demand.is_none() && now >= it.fails_at
                });
            }
        }
    }

    // ---- witnesses ----

    pub(super) fn has_vote_of(&self, witness: NodeId) -> bool {
        let mut votes = self.doubt.iter().flat_map(|doubt| &doubt.votes);
        votes.any(|(id, _)| *id == witness)
    }

    /// Notes that a witness has named this server as the primary.
    pub(super) fn add_vote(&mut self, witness: NodeId, asked_at: Tick) {
        if let Some(doubt) = self.doubt.as_mut().filter(|it| asked_at >= it.since) {
            doubt.votes.retain(|(id, _)| *id != witness);
            doubt.votes.push((witness, asked_at));
        }
    }

    /// Lets the writes count if there are `needed` votes. Returns whether no doubt is left.
    pub(super) fn count_votes(&mut self, now: Tick, tables: &mut Tables, needed: usize) -> bool {
        if let Some(Doubt { votes, .. }) = &mut self.doubt {
            // An answer may have waited in the socket of a frozen process.
            votes.retain(|(_, asked_at)| now < *asked_at + MAX_TRUST);
            if votes.len() >= needed {
                let asked_at = votes.iter().map(|(_, at)| *at).min();
                self.trust(now, tables, asked_at.unwrap_or(now));
            }
        }
        self.doubt.is_none()
    }

    /// Does without the replica for a while from `asked_at`.
    fn trust(&mut self, now: Tick, tables: &mut Tables, asked_at: Tick) {
        let failing_for = asked_at.saturating_since(self.failing_since.unwrap_or(asked_at));
        let until = asked_at + failing_for.clamp(MIN_TRUST, MAX_TRUST);
        self.trust_until(now, tables, until);
    }

    fn trust_until(&mut self, now: Tick, tables: &mut Tables, until: Tick) {
        self.trusted_until = until;
        self.doubt = None;
        if mem::take(&mut self.is_pausing) {
            self.timer = None;
        }
        // The replica may be gone for good.
        self.is_seen = false;
        self.next_look_at = self.next_look_at.and(Some(until));
        self.due.retain(Option::is_some);
        self.settle(now, tables, Verdict::Counts, |it| it.demand.is_none());
    }

    // ---- results ----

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
            is_listed: self.is_listed,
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
