//! The faults of core-level histories.

use std::time::Duration;

use tenure_core::rng::Rng;
use tenure_sim::ServerMode;
use tenure_sim::internal::{Entries, KeyValue};

use super::{History, NAMES, Node};
use crate::checker::{Assumption, Assumptions};
use crate::history::Fault;

/// The faults that this level injects. Split and delayed bytes occur all the time, and are not
/// counted as faults.
pub const FAULTS: &[Fault] = &[
    Fault::Cut,
    Fault::Refuse,
    Fault::LateCommands,
    Fault::Repeat,
    Fault::PauseProcess,
    Fault::PauseMachine,
    Fault::Clone,
    Fault::Drift,
    Fault::RestartEmpty,
    Fault::Flush,
    Fault::Delete,
    Fault::Replace,
    Fault::MakeList,
    Fault::Password,
    Fault::ReadOnly,
    Fault::Loading,
    Fault::Busy,
    Fault::MasterDown,
    Fault::NoReplicas,
    Fault::OutOfMemory,
    Fault::TryAgain,
    Fault::ForgetScripts,
    Fault::FailScript,
    Fault::StepForward,
    Fault::StepBack,
    Fault::LoseTracking,
    Fault::RefuseTracking,
    Fault::OverflowTracking,
];

/// The maximum number of nodes, including clones.
const MAX_NODES: usize = 5;

/// Chooses the assumptions of a history. At least half of the histories keep all except A7, so that
/// no violation is excused.
pub(super) fn draw_assumptions(rng: &mut Rng) -> Assumptions {
    let mut assumed = Assumptions::ALL.without(Assumption::A7);
    let bits = rng.next_u64();
    let optional = [
        Assumption::A1,
        Assumption::A2,
        Assumption::A3,
        Assumption::A4,
        Assumption::A5,
        Assumption::A6,
    ];
    for (at, assumption) in optional.into_iter().enumerate() {
        if bits & 1 == 0 && bits >> (2 * at + 1) & 3 == 0 {
            assumed = assumed.without(assumption);
        }
    }
    assumed
}

impl History {
    /// Injects a random fault. If the fault affects a single node, this is `node`.
    pub(super) fn inject_fault(&mut self, node: usize) {
        match self.below(16) {
            0..=2 => self.cut(node),
            3..=5 => self.deliver_late_commands(),
            6 => {
                self.server.forget_scripts();
                self.record_fault(Fault::ForgetScripts);
            }
            7 => {
                self.server.script_fails = true;
                self.record_fault(Fault::FailScript);
            }
            8 | 9 => self.server_mode(),
            10 => {
                self.server.repeats = 1 + self.below(6) as u32;
                self.record_fault(Fault::Repeat);
            }
            11 if self.below(10) == 0 => {
                let now = self.local(node);
                self.nodes[node].machine.close(now);
            }
            12 if self.below(3) == 0 => {
                self.server.password = match self.server.password {
                    None => Some("changed".to_owned()),
                    Some(_) => None,
                };
                self.record_fault(Fault::Password);
            }
            12 if self.below(3) == 0 => {
                self.server.keys.tracking.refused ^= true;
                self.record_fault(Fault::RefuseTracking);
            }
            13..=15 => self.break_an_assumption(node),
            // Time passes while no node is polled.
            _ => {
                self.advance_up_to(2_000);
                self.record_fault(Fault::PauseProcess);
            }
        }
    }

    pub(super) fn record_fault(&mut self, fault: Fault) {
        self.log(|| format!("FAULT {fault:?}"));
        *self.report.faults.entry(fault).or_default() += 1;
    }

    /// Ends all faults.
    pub(super) fn heal(&mut self) {
        self.is_healed = true;
        self.server.server_mode = ServerMode::Normal;
        self.server.script_fails = false;
        self.server.repeats = 0;
        self.server.password = None;
        self.server.keys.tracking.refused = false;
        while !self.late_commands.is_empty() {
            self.deliver_late_commands();
        }
        let foreign = |key: &[u8], stored: &KeyValue| match stored {
            // Fence counters stay.
            _ if key.ends_with(b"}:fence") => false,
            KeyValue::Text(token) => !token.starts_with(b"tn1:"),
            // Queues and shared locks expire.
            KeyValue::Sorted(_) => false,
            KeyValue::List(_) | KeyValue::Fenced { .. } => true,
        };
        let keys = self.server.keys.iter();
        let keys = keys.filter(|(key, entry)| foreign(key, &entry.stored));
        let keys: Vec<_> = keys.map(|(key, _)| key.clone()).collect();
        keys.iter().for_each(|key| _ = self.server.keys.remove(key));
        // Undo the steps back of the clock. Otherwise keys would outlive their leases.
        let clock_behind_ms = std::mem::take(&mut self.clock_behind_ms);
        self.server.clock.step(self.now, clock_behind_ms * 1_000);
        self.ledger.clock_restored();
    }

    fn cut(&mut self, node: usize) {
        let now = self.local(node);
        let this = &mut self.nodes[node];
        if this.connection.is_some() {
            // Commands that were already sent may still arrive.
            this.machine.disconnected(now);
            self.abort(node);
            self.record_fault(Fault::Cut);
        }
    }

    fn server_mode(&mut self) {
        let modes = [
            (Fault::ReadOnly, ServerMode::ReadOnly),
            (Fault::Loading, ServerMode::Loading),
            (Fault::Busy, ServerMode::Busy),
            (Fault::MasterDown, ServerMode::MasterDown),
            (Fault::NoReplicas, ServerMode::NoReplicas),
            (Fault::OutOfMemory, ServerMode::OutOfMemory),
            (Fault::TryAgain, ServerMode::TryAgain),
        ];
        self.server.server_mode = ServerMode::Normal;
        if let Some((fault, server_mode)) = modes.get(self.below(11) as usize) {
            self.server.server_mode = *server_mode;
            self.record_fault(*fault);
        }
    }

    /// Delivers the remaining commands of one aborted connection.
    fn deliver_late_commands(&mut self) {
        if self.late_commands.is_empty() {
            return;
        }
        let at = self.below(self.late_commands.len() as u64) as usize;
        let (mut written, node) = self.late_commands.swap_remove(at);
        let before = self.report.counts.late_commands;
        while self.execute(&mut written, &mut false).is_some() {
            self.report.counts.late_commands += 1;
        }
        if self.report.counts.late_commands > before {
            self.log(|| format!("these commands came from an aborted connection of node {node}"));
            self.record_fault(Fault::LateCommands);
        }
    }

    /// Picks a random assumption, and breaks it unless this history relies on it.
    fn break_an_assumption(&mut self, node: usize) {
        let all = [
            Assumption::A1,
            Assumption::A3,
            Assumption::A4,
            Assumption::A5,
            Assumption::A6,
        ];
        let broken = all[self.below(all.len() as u64) as usize];
        if self.assumed.has(broken) {
            return;
        }

        // The ledger must learn of the fault, so that it excuses the consequences.
        let client = self.nodes[node].client;
        match broken {
            Assumption::A1 => {
                let (fault, millis) = match self.below(2) {
                    0 => (Fault::StepForward, 1 + self.below(2_000) as i64),
                    _ => (Fault::StepBack, -1 - self.below(300) as i64),
                };
                self.ledger.assumption_broken(broken, None, None, self.now);
                self.clock_behind_ms += (-millis).max(0);
                self.server.clock.step(self.now, millis * 1_000);
                self.record_fault(fault);
            }
            Assumption::A3 => {
                self.ledger.assumption_broken(broken, None, None, self.now);
                match self.below(2) {
                    0 => {
                        self.server.keys.flush(false);
                        self.record_fault(Fault::Flush);
                    }
                    _ => {
                        self.server.keys.restart(Entries::new());
                        self.server.forget_scripts();
                        (0..self.nodes.len()).for_each(|node| self.cut(node));
                        self.record_fault(Fault::RestartEmpty);
                    }
                }
            }
            Assumption::A4 => {
                let now = self.now;
                self.nodes[node].clock.stop(now);
                self.advance_up_to(2_000);
                let now = self.now;
                self.nodes[node].clock.start(now);
                self.ledger
                    .assumption_broken(broken, None, Some(client), now);
                self.record_fault(Fault::PauseMachine);
            }
            Assumption::A5 => self.clone_process(node),
            _ => self.write_as_other_program(),
        }
    }

    /// Clones the process of a node, as if a snapshot was restored while the original keeps
    /// running. The clone loses its connection.
    fn clone_process(&mut self, node: usize) {
        let now = self.local(node);
        let original = &self.nodes[node];
        if self.nodes.len() == MAX_NODES {
            return;
        }
        let Some(mut machine) = original.machine.try_clone() else {
            return;
        };
        if original.connection.is_some() {
            machine.disconnected(now);
        }
        let copy = Node {
            client: original.client,
            machine,
            clock: original.clock.clone(),
            connection: None,
            is_connecting: original.is_connecting,
            leases: original.leases.clone(),
        };
        let leases = copy.machine.redis().leases();
        for active in copy.leases.values() {
            let Some(lease) = leases.lease(active.id) else {
                continue;
            };
            let known = lease.own_token_attempt_numbers().chain([lease.attempt()]);
            let tokens =
                known.filter_map(|own| leases.tokens(active.id).map(|tokens| tokens.token(own)));
            self.cloned_tokens
                .extend(tokens.map(|token| token.as_bytes().to_vec()));
        }
        self.ledger.cloned(copy.client);
        self.nodes.push(copy);
        let last = self.nodes.len() - 1;
        self.log(|| format!("node {last} is a clone of node {node}"));
        self.record_fault(Fault::Clone);
    }

    fn write_as_other_program(&mut self) {
        let name = NAMES[self.below(NAMES.len() as u64) as usize];
        self.ledger
            .assumption_broken(Assumption::A6, Some(name), None, self.now);
        let key = format!("lock:{name}").into_bytes();
        let now_ms = self.server.now_ms(self.now);
        match self.below(3) {
            0 => {
                self.server.keys.remove(&key);
                self.record_fault(Fault::Delete);
            }
            1 => {
                let ends = now_ms + Duration::from_millis(1 + self.below(500)).as_millis() as u64;
                let value = KeyValue::Text(b"somebody".to_vec());
                self.server.keys.put(&key, value, Some(ends));
                self.record_fault(Fault::Replace);
            }
            _ => {
                let ends = now_ms + 1 + self.below(300);
                self.server.keys.put(&key, KeyValue::List(1), Some(ends));
                self.record_fault(Fault::MakeList);
            }
        }
    }
}
