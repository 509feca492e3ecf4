//! Injects faults into a history, and ends them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure_sim::internal;
use tenure_sim::{Client, Link, ServerHandle, ServerMode};

use super::topology::{self, Topology};
use super::{SharedHistory, clients, lock};
use crate::checker::{Assumption, Assumptions, Scope};

/// The maximum delay of the commands of an aborted connection, in milliseconds before scaling.
pub(super) const MAX_COMMAND_DELAY: u64 = 2_000;

macro_rules! faults {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A fault that a history can inject.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum Fault { $($(#[$doc])* $name,)* }

        impl Fault {
            /// All faults.
            pub const ALL: &[Fault] = &[$(Fault::$name,)*];
        }
    };
}

faults! {
    /// The latency rises to up to 200 ms.
    Delay,
    /// Bytes arrive in chunks of 1 to 40.
    Split,
    /// The network holds back all bytes for a while, and then delivers them.
    Silence,
    /// Commands arrive, but the network holds back the replies.
    HoldReplies,
    /// Every connection of a client is reset.
    Cut,
    /// Like `Cut`, and new connections are refused for a while.
    Refuse,
    /// Commands arrive after their connection was aborted.
    LateCommands,
    /// The socket accepts only a few bytes at a time.
    NarrowWindow,
    /// A command is executed twice and answered once.
    Repeat,
    /// A process is paused while its clock keeps running.
    PauseProcess,
    /// A machine is paused together with its clock. Breaks A4.
    PauseMachine,
    /// A process is cloned with all its memory. Breaks A5. Occurs only in
    /// [`core_level`](crate::core_level).
    Clone,
    /// Clocks drift by more than the margin during the whole history. Breaks A2.
    Drift,
    /// A process is killed, and a new one starts.
    Kill,
    /// The server accepts bytes, but executes nothing for a while.
    Freeze,
    /// The server restarts with its data.
    Restart,
    /// The server restarts without its data. Breaks A3.
    RestartEmpty,
    /// All keys are deleted. Breaks A3.
    Flush,
    /// Another program deletes a key. Breaks A6.
    Delete,
    /// Another program overwrites a key. Breaks A6.
    Replace,
    /// Another program replaces a key with a list. Breaks A6.
    MakeList,
    /// The server requires a password for a while, and some clients have to reconnect.
    Password,
    /// `READONLY` for a while.
    ReadOnly,
    /// `LOADING` for a while.
    Loading,
    /// `BUSY` for a while.
    Busy,
    /// `MASTERDOWN` for a while.
    MasterDown,
    /// `NOREPLICAS` for a while.
    NoReplicas,
    /// `OOM` for a while.
    OutOfMemory,
    /// `TRYAGAIN` for a while.
    TryAgain,
    /// The script cache is cleared, which causes `NOSCRIPT`.
    ForgetScripts,
    /// A script fails after it has written.
    FailScript,
    /// The server's clock is set forward. Breaks A1.
    StepForward,
    /// The server's clock is set back. Occurs only if A1 is not assumed.
    StepBack,
    /// The server fails over to a replica with older data and a different clock. Breaks A1 and A3.
    FailOver,
    /// A replica receives nothing for a while, and confirms nothing.
    FreezeReplica,
    /// A replica is promoted. Breaks A3 for writes that did not wait for replicas.
    Promote,
    /// The server silently stops sending notifications, as if a proxy had reconnected to it.
    LoseTracking,
    /// `CLIENT TRACKING` is refused for a while, and some clients have to reconnect.
    RefuseTracking,
    /// The tracking table overflows, so clients get notifications for keys that have not changed.
    OverflowTracking,
    /// An operator releases a lock by force. Breaks A6.
    ForceRelease,
    /// A cluster moves a slot to a new node, key by key.
    MoveKeys,
    /// A cluster moves a slot in one step.
    MoveSlot,
    /// A node of a cluster hands all its slots and keys over to a new node.
    PlannedFailOver,
    /// Sentinels learn one by one of a new primary, while the old one accepts writes. Breaks A3.
    SecondPrimary,
}

/// The faults of histories that check notifications. None of them drops a notification without the
/// client noticing.
pub(super) const NOTIFICATION_FAULTS: &[Fault] = &[
    Fault::Cut,
    Fault::Cut,
    Fault::Delete,
    Fault::ForceRelease,
    Fault::Replace,
    Fault::Flush,
    Fault::Kill,
    Fault::ForgetScripts,
    Fault::OverflowTracking,
];

/// Returns the faults that can occur in histories of complete clients.
pub fn faults() -> impl Iterator<Item = Fault> {
    let all = Fault::ALL.iter().copied();
    all.filter(|fault| *fault != Fault::Clone)
}

impl Fault {
    /// Returns the assumption that this fault breaks.
    fn breaks(self) -> Option<Assumption> {
        match self {
            Fault::PauseMachine => Some(Assumption::A4),
            Fault::RestartEmpty
            | Fault::Flush
            | Fault::FailOver
            | Fault::Promote
            | Fault::SecondPrimary => Some(Assumption::A3),
            Fault::Delete | Fault::ForceRelease | Fault::Replace | Fault::MakeList => {
                Some(Assumption::A6)
            }
            Fault::StepForward | Fault::StepBack => Some(Assumption::A1),
            Fault::Drift => Some(Assumption::A2),
            Fault::Clone => Some(Assumption::A5),
            _ => None,
        }
    }
}

/// Chooses one or more faults for a history, from those that its assumptions allow.
pub(super) fn choose(
    assumed: Assumptions,
    replicas: bool,
    topology: &Topology,
    below: &mut impl FnMut(u64) -> u64,
) -> Vec<Fault> {
    let allowed = |fault: &Fault| {
        fault.breaks().is_none_or(|broken| !assumed.has(broken))
            && !matches!(fault, Fault::Clone | Fault::Drift)
            && !matches!(fault, Fault::MoveKeys | Fault::MoveSlot | Fault::PlannedFailOver | Fault::SecondPrimary)
            // A command that is executed and then redirected would look as if it had no effect.
            && (*fault != Fault::Repeat || !matches!(topology, Topology::Cluster(_)))
            && (replicas || !matches!(fault, Fault::FreezeReplica | Fault::Promote))
            && (*fault != Fault::FailOver || !assumed.has(Assumption::A1))
    };
    let allowed: Vec<Fault> = Fault::ALL.iter().copied().filter(allowed).collect();
    let share = 1 + below(6);
    let mut chosen: Vec<Fault> = allowed
        .iter()
        .copied()
        .filter(|_| below(6) < share)
        .collect();
    if chosen.is_empty() {
        chosen.push(allowed[below(allowed.len() as u64) as usize]);
    }
    chosen
}

/// Spawns a task that injects random faults from `kinds`.
pub(super) fn start(
    history: &SharedHistory,
    kinds: Vec<Fault>,
    fault_counts: &Arc<Mutex<BTreeMap<Fault, u64>>>,
) {
    let busy = history.task_guard("the fault injector");
    let history = history.clone();
    let fault_counts = Arc::clone(fault_counts);
    // Without a gap, faults that take no time would follow each other forever, and the clock would
    // stand still.
    let max_gap = history.up_to(1_500).max(Duration::from_millis(1));
    history.world.clone().spawn(async move {
        let _busy = busy;
        if history.world.chance(500) {
            history.world.sleep(history.world.up_to(max_gap)).await;
        }
        loop {
            let fault = kinds[history.world.below(kinds.len() as u64) as usize];
            history.world.log(|| format!("FAULT {fault:?}"));
            *lock(&fault_counts).entry(fault).or_default() += 1;
            inject(&history, fault).await;
            history.world.sleep(history.world.up_to(max_gap)).await;
            if !history.is_running() {
                return;
            }
        }
    });
}

/// Spawns a task that causes one outage after another. An outage lasts at most as long as the
/// longest lease.
pub(super) fn start_outages(
    history: &SharedHistory,
    fault_counts: &Arc<Mutex<BTreeMap<Fault, u64>>>,
) {
    let busy = history.task_guard("outages");
    let history = history.clone();
    let fault_counts = Arc::clone(fault_counts);
    history.world.clone().spawn(async move {
        let _busy = busy;
        let world = &history.world;
        let server = &history.server;
        let max = history.scale.leases.1;
        loop {
            world.sleep(world.up_to(max)).await;

            let kinds = [
                Fault::Silence,
                Fault::HoldReplies,
                Fault::Cut,
                Fault::Refuse,
                Fault::Freeze,
                Fault::Restart,
            ];
            let fault = kinds[world.below(kinds.len() as u64) as usize];
            let duration = match fault {
                Fault::Cut => Duration::ZERO,
                _ => world.up_to(max),
            };
            let victim = random_client(&history).await;
            world.log(|| format!("OUTAGE {fault:?} of {duration:?} at client {}", victim.id()));
            *lock(&fault_counts).entry(fault).or_default() += 1;

            // The checker judges each loss by the length of the outage, so it must know both ends.
            let affects_all = matches!(fault, Fault::Freeze | Fault::Restart);
            history
                .checker
                .outage_begins((!affects_all).then_some(&victim));
            match fault {
                Fault::Silence => victim.link(server, |link| link.silent = true),
                Fault::HoldReplies => victim.link(server, |link| link.holds_replies = true),
                Fault::Freeze => server.freeze(),
                Fault::Restart => server.stop(),
                _ => {
                    victim.link(server, |link| link.refuses = fault == Fault::Refuse);
                    victim.cut(server);
                }
            }

            world.sleep(duration).await;
            match fault {
                Fault::Freeze => server.thaw(),
                Fault::Restart => server.start(true),
                _ => victim.link(server, |link| *link = Link::default()),
            }
            history.checker.outage_ends();
            if !history.is_running() {
                return;
            }
        }
    });
}

async fn inject(history: &SharedHistory, fault: Fault) {
    let history = &SharedHistory {
        server: topology::random_server(history),
        ..history.clone()
    };
    let world = &history.world;
    let server = &history.server;
    let victim = random_client(history).await;
    let name = clients::name(world.below(history.names as u64) as usize);

    match fault {
        // The network.
        Fault::Delay => delay(history, &victim).await,
        Fault::Split => split(history, &victim).await,
        Fault::Silence => with_link_fault(history, &victim, |link| link.silent = true).await,
        Fault::HoldReplies => hold_replies(history, &victim).await,
        Fault::Cut => cut(history, &victim),
        Fault::Refuse => refuse(history, &victim).await,
        Fault::LateCommands => deliver_commands_late(history, &victim).await,
        Fault::NarrowWindow => narrow_window(history, &victim).await,
        Fault::Repeat => server.repeat_commands(1 + world.below(12) as u32),

        // The process or the machine of a client.
        Fault::PauseProcess => pause_process(history, &victim).await,
        Fault::PauseMachine => pause_machine(history, &victim).await,
        Fault::Kill => replace_process(history, &victim).await,

        // The server stops, or loses its data.
        Fault::Freeze => freeze(history).await,
        Fault::Restart | Fault::RestartEmpty => restart(history, fault == Fault::Restart).await,
        Fault::Flush => flush(history),

        // Another program changes the key of a lock.
        Fault::Delete => delete_key(history, &name),
        Fault::ForceRelease => force_release(history, &name),
        Fault::Replace => overwrite_key(history, &name),
        Fault::MakeList => replace_key_with_list(history, &name).await,

        // Logins and notifications.
        Fault::Password => require_password(history).await,
        Fault::LoseTracking => server.lose_tracking(),
        Fault::RefuseTracking => refuse_tracking(history).await,
        Fault::OverflowTracking => server.overflow_tracking(),

        // Complete clients cannot be cloned, and the drift of a clock is chosen when the clock is
        // created.
        Fault::Clone | Fault::Drift => {}
        Fault::MoveKeys | Fault::MoveSlot | Fault::PlannedFailOver | Fault::SecondPrimary => {
            topology::inject(history, fault).await;
        }

        // The server answers with errors.
        Fault::ReadOnly => with_server_mode(history, ServerMode::ReadOnly).await,
        Fault::Loading => with_server_mode(history, ServerMode::Loading).await,
        Fault::Busy => with_server_mode(history, ServerMode::Busy).await,
        Fault::MasterDown => with_server_mode(history, ServerMode::MasterDown).await,
        Fault::NoReplicas => with_server_mode(history, ServerMode::NoReplicas).await,
        Fault::OutOfMemory => with_server_mode(history, ServerMode::OutOfMemory).await,
        Fault::TryAgain => with_server_mode(history, ServerMode::TryAgain).await,
        Fault::ForgetScripts => server.forget_scripts(),
        Fault::FailScript => server.fail_next_script(),

        // The server's clock, and its replicas.
        Fault::StepForward => step_clock(history, 1 + world.below(3_000) as i64),
        Fault::StepBack => step_clock(history, -1 - world.below(500) as i64),
        Fault::FailOver => fail_over(history).await,
        Fault::FreezeReplica => freeze_replica(history).await,
        Fault::Promote => promote_replica(history),
    }
}

async fn delay(history: &SharedHistory, victim: &Client) {
    let a = history.up_to(200);
    let b = history.up_to(200);
    with_link_fault(history, victim, |link| link.latency = (a.min(b), a.max(b))).await;
}

async fn split(history: &SharedHistory, victim: &Client) {
    let chunk = 1 + history.world.below(40) as usize;
    with_link_fault(history, victim, |link| link.max_chunk = chunk).await;
}

async fn hold_replies(history: &SharedHistory, victim: &Client) {
    with_link_fault(history, victim, |link| link.holds_replies = true).await;
    if history.world.chance(500) {
        victim.cut(&history.server);
    }
}

fn cut(history: &SharedHistory, victim: &Client) {
    history.checker.before_cut(victim);
    victim.cut(&history.server);
}

async fn refuse(history: &SharedHistory, victim: &Client) {
    victim.cut(&history.server);
    with_link_fault(history, victim, |link| link.refuses = true).await;
}

async fn deliver_commands_late(history: &SharedHistory, victim: &Client) {
    let late = history.up_to(MAX_COMMAND_DELAY);
    victim.link(&history.server, |link| link.late_commands = Some(late));
    with_link_fault(history, victim, |link| link.silent = true).await;
}

async fn narrow_window(history: &SharedHistory, victim: &Client) {
    let window = 1 + history.world.below(200) as usize;
    with_link_fault(history, victim, |link| link.window = window).await;
}

async fn pause_process(history: &SharedHistory, victim: &Client) {
    // Usually slow down the link first, so that replies arrive during the pause.
    if history.world.chance(600) {
        let slow = (history.scale.ms(20), history.scale.ms(100));
        victim.link(&history.server, |link| link.latency = slow);
        history.world.sleep(history.up_to(300)).await;
    }
    victim.pause();
    history.world.sleep(history.up_to(2_000)).await;
    victim.resume();
    victim.link(&history.server, |link| *link = Link::default());
}

async fn pause_machine(history: &SharedHistory, victim: &Client) {
    history
        .checker
        .assumption_broken(Assumption::A4, Scope::Client(victim));
    victim.pause_machine();
    history.world.sleep(history.up_to(2_000)).await;
    victim.resume();
    history
        .checker
        .assumption_broken(Assumption::A4, Scope::Client(victim));
}

async fn replace_process(history: &SharedHistory, victim: &Client) {
    victim.kill();
    history.world.sleep(history.up_to(500)).await;
    clients::start(history);
}

async fn freeze(history: &SharedHistory) {
    history.server.freeze();
    history.world.sleep(history.up_to(1_500)).await;
    history.server.thaw();
}

async fn restart(history: &SharedHistory, with_data: bool) {
    history.server.stop();
    history.world.sleep(history.up_to(800)).await;
    if !with_data {
        history
            .checker
            .assumption_broken(Assumption::A3, Scope::Server);
    }
    history.server.start(with_data);
}

fn flush(history: &SharedHistory) {
    history
        .checker
        .assumption_broken(Assumption::A3, Scope::Server);
    history.server.flush();
}

fn delete_key(history: &SharedHistory, name: &str) {
    history
        .checker
        .assumption_broken(Assumption::A6, Scope::Name(name));
    history.server.delete(&format!("lock:{name}"));
}

fn force_release(history: &SharedHistory, name: &str) {
    history
        .checker
        .assumption_broken(Assumption::A6, Scope::Name(name));
    history
        .server
        .force_release(&format!("lock:{name}"), "operator");
}

fn overwrite_key(history: &SharedHistory, name: &str) {
    history
        .checker
        .assumption_broken(Assumption::A6, Scope::Name(name));
    let ttl = Some(Duration::from_millis(1) + history.up_to(1_500));
    history.server.set(&format!("lock:{name}"), "somebody", ttl);
}

async fn replace_key_with_list(history: &SharedHistory, name: &str) {
    history
        .checker
        .assumption_broken(Assumption::A6, Scope::Name(name));
    history.server.make_list(&format!("lock:{name}"));
    history.world.sleep(history.up_to(1_000)).await;
    delete_key(history, name);
}

async fn require_password(history: &SharedHistory) {
    history.checker.allow_denied();
    history.server.password("changed");
    cut_some(history);
    history.world.sleep(history.up_to(600)).await;
    history.server.no_password();
}

async fn refuse_tracking(history: &SharedHistory) {
    history.server.refuse_tracking(true);
    cut_some(history);
    history.world.sleep(history.up_to(1_000)).await;
    history.server.refuse_tracking(false);
}

async fn fail_over(history: &SharedHistory) {
    let replica = history.server.snapshot();
    history.world.sleep(history.up_to(1_000)).await;
    history
        .checker
        .assumption_broken(Assumption::A3, Scope::Server);
    history
        .checker
        .assumption_broken(Assumption::A1, Scope::Server);
    let skew = history.world.below(2_000) as i64 - 500;
    record_clock_step(history, skew);
    history.server.fail_over(replica, skew);
}

async fn freeze_replica(history: &SharedHistory) {
    let replica = history.world.below(u64::from(history.replicas)) as usize;
    history.server.freeze_replica(replica);
    history.world.sleep(history.up_to(1_500)).await;
    // A promotion may have changed the index of the replica, so thaw all of them.
    history.server.thaw_replicas();
}

fn promote_replica(history: &SharedHistory) {
    let replica = history.world.below(u64::from(history.replicas)) as usize;
    let lag = Duration::from_millis(1) + history.up_to(super::MAX_LAG_MS);
    history.checker.promoted();
    history
        .server
        .fail_over(history.server.take_replica(replica), 0);
    history.server.add_replica(lag);
}

/// Changes the link of `victim` for a random time.
async fn with_link_fault(history: &SharedHistory, victim: &Client, change: impl FnOnce(&mut Link)) {
    victim.link(&history.server, change);
    let max = history.up_to(3_000);
    history.world.sleep(history.world.up_to(max)).await;
    victim.link(&history.server, |link| *link = Link::default());
}

/// Cuts the connections of about 70 % of the clients.
fn cut_some(history: &SharedHistory) {
    for client in history.clients() {
        if history.world.chance(700) {
            client.cut(&history.server);
        }
    }
}

/// Changes the mode of the server for a random time.
async fn with_server_mode(history: &SharedHistory, server_mode: ServerMode) {
    history.server.server_mode(server_mode);
    let duration = history.up_to(1_200);
    history.world.sleep(duration).await;
    history.server.server_mode(ServerMode::Normal);
}

fn step_clock(history: &SharedHistory, millis: i64) {
    history
        .checker
        .assumption_broken(Assumption::A1, Scope::Server);
    record_clock_step(history, millis);
    history.server.step_clock(millis);
}

fn record_clock_step(history: &SharedHistory, millis: i64) {
    *lock(&history.clock_behind_ms) += (-millis).max(0);
}

/// Returns a random client that was not killed. If all were killed, waits until one has started
/// again.
async fn random_client(history: &SharedHistory) -> Client {
    loop {
        let mut alive = history.clients();
        alive.retain(|client| !client.is_killed());
        if !alive.is_empty() {
            return alive.swap_remove(history.world.below(alive.len() as u64) as usize);
        }
        history.world.sleep(Duration::from_millis(10)).await;
    }
}

/// Ends all faults.
pub(super) fn heal(history: &SharedHistory) {
    for server in history.topology.servers() {
        heal_server(history, &server);
    }
    history.checker.clock_restored();
}

fn heal_server(history: &SharedHistory, server: &ServerHandle) {
    for client in history.clients() {
        client.resume();
        client.link(server, |link| *link = Link::default());
    }
    server.thaw();
    server.thaw_replicas();
    server.server_mode(ServerMode::Normal);
    server.heal();
    for (key, ..) in server.keys() {
        let tokens = internal::stored_tokens(server, &key);
        let is_lock = tokens.iter().any(|(token, _)| token.starts_with(b"tn1:"));
        if !is_lock && !key.ends_with(":result") {
            server.delete(&key);
        }
    }
    // Undo the steps back of the clock. Otherwise keys would outlive their leases.
    let clock_behind_ms = *lock(&history.clock_behind_ms);
    server.step_clock(clock_behind_ms);
}
