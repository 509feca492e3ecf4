//! Sends random commands to a store, and compares its replies with those of a [`Record`].
//!
//! To let leases expire, the test shifts the times in the store instead of sleeping. Leases are so
//! long that real time does not matter.

mod bursts;
mod crowd;
mod generator;
pub mod redis;

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tenure_client::engine::{
    Action, AfterRelease, Bytes, Command, Engine, KeyHolder, KeyInfo, KeyState, Reply, StoreError,
};
use tenure_core::fence;
use tenure_core::names::Names;
use tenure_core::record::Record;
use tenure_core::store::OwnedCommand;
use tenure_support::Failure;

use bursts::Bursts;
use generator::Generator;

/// How many steps a sequence has.
const STEPS: usize = 60;
/// The maximum number of runs used to shrink a failing sequence.
const MAX_SHRINK_RUNS: usize = 400;
/// How long a command may take.
const TIMEOUT: Duration = Duration::from_mins(1);
/// Stores round times to whole milliseconds or whole seconds.
const ROUNDING: Duration = Duration::from_millis(1_010);

/// A step of a sequence.
#[derive(Clone, Debug)]
enum Step {
    /// A command of this request. If `joins` is set, it is in one batch with the previous command.
    Execute {
        request: usize,
        command: Box<OwnedCommand>,
        joins: bool,
    },
    /// A forced release, optionally only of this token.
    ForceRelease {
        key: Bytes,
        expected_token: Option<Bytes>,
    },
    /// Reads all keys.
    Inspect,
    /// Advances the time by this many seconds. A negative number sets the clock back.
    AdvanceTime(i64),
}

/// The response of a store to a step.
#[derive(Clone, Debug, PartialEq)]
enum Response {
    Replies(Vec<Result<Reply, StoreError>>),
    Removed(Result<Option<Bytes>, StoreError>),
    Keys(Result<(Vec<KeyInfo>, Vec<Bytes>), StoreError>),
    Nothing,
}

/// A store, and the functions with which the test manipulates it.
pub struct TestedStore {
    /// The engine of an empty store.
    pub engine: Box<dyn Engine>,
    /// Removes all rows.
    pub clear: Box<dyn FnMut() -> Result<(), Failure>>,
    /// Simulates that this many seconds pass, by subtracting them from all times and fences in the
    /// store.
    pub advance_time: Box<dyn FnMut(i64) -> Result<(), Failure>>,
    /// How the store differs from the reference.
    pub quirks: Quirks,
}

/// The ways in which stores may differ.
#[derive(Clone, Copy, Debug, Default)]
pub struct Quirks {
    /// An expired lease cannot be renewed or released, even if no other client has taken the lock.
    pub forgets_expired: bool,
    /// The limit of a shared lock still applies for a while after the holder that set it has left.
    pub keeps_limits: bool,
    /// The store has no clock. Time passes on the client, and only forwards. The age of a waiter
    /// counts only when it joins the queue. Expired holders are forgotten as soon as the last other
    /// holder has left.
    pub has_no_clock: bool,
    /// In a batch, releases of shares go before the attempts of other requests that take no place
    /// in the queue. If releases in a row add the same request to the queue, only the first does.
    /// The later ones hand a shared lock over without making it exclusive in between.
    pub releases_first: bool,
}

/// Runs a sequence for each seed, and compares the replies with those of the reference.
///
/// # Errors
/// If a reply differs. The error contains the seed and the shortest failing sequence that was
/// found.
pub fn compare(
    store: &mut TestedStore,
    seeds: impl IntoIterator<Item = u64>,
) -> Result<(), Failure> {
    let mixes_limits = !store.quirks.keeps_limits;
    compare_steps(store, seeds, |seed| Generator::new(seed, mixes_limits))
}

/// Like [`compare`], with the large batches that a busy client sends for one shared lock.
///
/// # Errors
/// As [`compare`].
pub fn compare_bursts(
    store: &mut TestedStore,
    seeds: impl IntoIterator<Item = u64>,
) -> Result<(), Failure> {
    compare_steps(store, seeds, Bursts::new)
}

/// Like [`compare`], with a fixed sequence in which waiters claim the permits of a full semaphore.
///
/// # Errors
/// As [`compare`].
pub fn compare_crowd(store: &mut TestedStore) -> Result<(), Failure> {
    compare_steps(store, [0], |_| crowd::steps())
}

fn compare_steps<I: Iterator<Item = Step>>(
    store: &mut TestedStore,
    seeds: impl IntoIterator<Item = u64>,
    generate: impl Fn(u64) -> I,
) -> Result<(), Failure> {
    store.engine.open(TIMEOUT)?;
    for seed in seeds {
        let steps: Vec<Step> = generate(seed).take(STEPS).collect();
        if let Some(difference) = run_sequence(store, &steps)? {
            let (steps, difference) = shrink(store, steps, difference);
            let mut text = format!("seed {seed}, {} steps:\n", steps.len());
            for step in &steps {
                let _ = writeln!(text, "  {step}");
            }
            return Err(readable(&(text + &difference)).into());
        }
    }
    Ok(())
}

/// Returns the first difference.
fn run_sequence(store: &mut TestedStore, steps: &[Step]) -> Result<Option<String>, Failure> {
    let names = names();
    (store.clear)()?;
    let began = Instant::now();
    let mut reference = Reference {
        now: SystemTime::now().duration_since(UNIX_EPOCH)?.as_micros() as i64,
        passed: 0,
        records: BTreeMap::new(),
        quirks: store.quirks,
    };
    let joins = |step: &Step, next: &Step| {
        matches!(step, Step::Execute { .. }) && matches!(next, Step::Execute { joins: true, .. })
    };
    for steps in steps.chunk_by(joins) {
        let commands = steps.iter().filter_map(|step| match step {
            Step::Execute { command, .. } => Some(command.borrow(&names)),
            _ => None,
        });
        let commands: Vec<_> = commands.collect();
        let engine = &mut store.engine;
        let (actual, expected) = match &steps[0] {
            Step::Execute { .. } => {
                let expected = reference.execute_batch(&commands);
                let expected = expected.into_iter().map(Ok).collect();
                let actual = tenure_support::engine::execute(&mut **engine, &commands, TIMEOUT);
                (Response::Replies(actual), Response::Replies(expected))
            }
            Step::ForceRelease {
                key,
                expected_token,
            } => {
                let removed = reference.remove(key, expected_token.as_deref());
                let actual = engine.force_release(
                    key,
                    generator::OPERATOR,
                    expected_token.as_deref(),
                    TIMEOUT,
                );
                (Response::Removed(actual), Response::Removed(Ok(removed)))
            }
            Step::Inspect => {
                let keys = generator::keys();
                let actual = engine.inspect(&keys, TIMEOUT);
                let actual =
                    actual.and_then(|infos| Ok((infos, engine.list(generator::PREFIX, TIMEOUT)?)));
                (
                    Response::Keys(actual),
                    Response::Keys(Ok(reference.inspect(&keys))),
                )
            }
            Step::AdvanceTime(..0) if store.quirks.has_no_clock => continue,
            Step::AdvanceTime(seconds) => {
                (store.advance_time)(*seconds)?;
                reference.advance_time(*seconds);
                (Response::Nothing, Response::Nothing)
            }
        };
        if !agree(&expected, &actual, began.elapsed() + ROUNDING) {
            let last = steps.last().unwrap_or(&steps[0]);
            return Ok(Some(format!(
                "at the step {last}\n  expected {expected}\n  but got  {actual}"
            )));
        }
    }
    Ok(None)
}

/// Removes steps for as long as the sequence still fails, and the store can be cleared.
fn shrink(
    store: &mut TestedStore,
    mut steps: Vec<Step>,
    mut difference: String,
) -> (Vec<Step>, String) {
    let (mut runs, mut size) = (0, steps.len() / 2);
    while size > 0 {
        let (mut at, before) = (0, steps.len());
        while at < steps.len() && runs < MAX_SHRINK_RUNS {
            let mut fewer = steps.clone();
            fewer.drain(at..(at + size).min(steps.len()));
            runs += 1;
            match run_sequence(store, &fewer) {
                Ok(Some(other)) => (steps, difference) = (fewer, other),
                Ok(None) => at += size,
                Err(_) => return (steps, difference),
            }
        }
        if steps.len() == before || size > 1 {
            size /= 2;
        }
    }
    (steps, difference)
}

/// Computes the expected replies. Apart from explicit steps, its clock advances by one microsecond
/// per access.
struct Reference {
    now: i64,
    /// The simulated time that has passed, in microseconds. The fences in the store are lower by
    /// this amount.
    passed: i64,
    records: BTreeMap<Bytes, Record>,
    quirks: Quirks,
}

impl Reference {
    /// Returns the record of a key, and the current time.
    fn record(&mut self, key: &[u8]) -> (&mut Record, u64) {
        self.now += 1;
        let now = self.now.unsigned_abs();
        let record = self.records.entry(key.into()).or_default();
        if self.quirks.has_no_clock && !record.is_held(now) {
            record.holders.clear();
        }
        (record, now)
    }

    fn execute_batch(&mut self, commands: &[Command<'_>]) -> Vec<Reply> {
        let mut commands = commands.to_vec();
        let mut order = Vec::from_iter(0..commands.len());
        let mut followers = Vec::new();
        if self.quirks.releases_first {
            order = bursts::releases_first(&commands);
            followers = bursts::join_once(&mut commands, &order);
        }
        let replies = order.into_iter().map(|at| {
            if followers.contains(&at) {
                (at, self.release_and_stay_shared(&commands[at]))
            } else {
                (at, self.execute(&commands[at]))
            }
        });
        BTreeMap::from_iter(replies).into_values().collect()
    }

    /// Executes a release. A waiter that follows the last share gets the lock with its own limit.
    fn release_and_stay_shared(&mut self, command: &Command<'_>) -> Reply {
        let (record, now) = self.record(command.key);
        let mut holders = record.holders.iter();
        let was_shared = holders.any(|it| it.sharing.is_shared() && it.until > now);
        let queue = record.queue.clone();
        let reply = self.execute(command);

        if was_shared
            && let [holder] = &mut self.record(command.key).0.holders[..]
            && let Some(waiter) = queue.iter().find(|waiter| waiter.token == holder.token)
        {
            holder.sharing = waiter.sharing;
            // Repeating the release admits the other waiters that fit.
            self.execute(command);
        }
        reply
    }

    fn execute(&mut self, command: &Command<'_>) -> Reply {
        let passed = self.passed;
        // Floors that are times refer to the clock of the store.
        let fence = command.fence.map(|floor| match floor {
            0..=1_000 | u64::MAX => floor,
            floor => floor.saturating_add_signed(passed),
        });
        let (mut command, has_no_clock) = (Command { fence, ..*command }, self.quirks.has_no_clock);
        let (record, now) = self.record(command.key);
        let waiter = match &mut command.action {
            Action::Acquire { queue, .. } => {
                (queue.as_mut()).and_then(|queue| Some((command.tokens, queue.waiter.as_mut()?)))
            }
            Action::Release {
                after_release: AfterRelease::HandOver { next_request, .. },
                ..
            } => (next_request.as_mut()).map(|(tokens, waiter)| (*tokens, waiter)),
            _ => None,
        };
        if let (Some((tokens, waiter)), true) = (waiter, has_no_clock) {
            let token = tokens.waiter_token().as_bytes().into();
            if record.inspect_queue(now).waiters.contains(&token) {
                waiter.waited = Duration::ZERO;
            }
        }
        match record.execute(now, &command) {
            Reply::Granted { fence: Some(fence) } => Reply::Granted {
                fence: Some(fence.saturating_add_signed(-passed)),
            },
            reply => reply,
        }
    }

    fn remove(&mut self, key: &[u8], expected_token: Option<&[u8]>) -> Option<Bytes> {
        let (record, now) = self.record(key);
        record.force_release(now, generator::OPERATOR, expected_token)
    }

    /// Returns the state of each key, and the keys that are taken.
    fn inspect(&mut self, keys: &[Bytes]) -> (Vec<KeyInfo>, Vec<Bytes>) {
        let passed = self.passed;
        let mut info = |key: &Bytes| {
            let (record, now) = self.record(key);
            KeyInfo {
                fence: record.fence.map(|it| it.saturating_add_signed(-passed)),
                ..record.inspect(now)
            }
        };
        let infos: Vec<KeyInfo> = keys.iter().map(&mut info).collect();
        let taken = keys.iter().zip(&infos);
        let taken = taken.filter(|(_, info)| !info.tokens.is_empty());
        let taken = taken.map(|(key, _)| key.clone()).collect();
        (infos, taken)
    }

    fn advance_time(&mut self, seconds: i64) {
        self.now += seconds * 1_000_000;
        if !self.quirks.has_no_clock {
            self.passed += seconds * 1_000_000;
        }
        if !self.quirks.forgets_expired {
            return;
        }
        let now = self.now.unsigned_abs();
        for record in self.records.values_mut() {
            if !record.is_held(now) {
                record.holders.clear();
            }
            if record.queue.iter().all(|entry| entry.until <= now) {
                record.queue.clear();
            }
            record
                .force_release_marker
                .take_if(|(_, until)| *until <= now);
            let is_kept = |fence: &u64| fence::counter_expiry_ms(*fence) > now / 1_000;
            record.fence = record.fence.filter(is_kept);
        }
    }
}

/// Returns whether two responses are equal. Times and fences may differ by `tolerance`.
fn agree(expected: &Response, actual: &Response, tolerance: Duration) -> bool {
    let near = |one: &Option<Duration>, other: &Option<Duration>| match (one, other) {
        (Some(one), Some(other)) => one.abs_diff(*other) <= tolerance,
        _ => one == other,
    };
    let near_fence = |one: &Option<u64>, other: &Option<u64>| {
        let span = |fence: &Option<u64>| fence.map(Duration::from_micros);
        near(&span(one), &span(other))
    };
    let same_found = |one: &KeyState, other: &KeyState| {
        one.holder == other.holder
            && one.force_release_marker == other.force_release_marker
            && near(&one.remaining, &other.remaining)
    };
    let same_reply = |one: &Reply, other: &Reply| match (one, other) {
        (Reply::Granted { fence: one }, Reply::Granted { fence: other }) => near_fence(one, other),
        (Reply::Refused(one), Reply::Refused(other))
        | (Reply::QueueFull(one), Reply::QueueFull(other)) => same_found(one, other),
        _ => one == other,
    };
    match (expected, actual) {
        (Response::Replies(expected), Response::Replies(actual)) => {
            let mut pairs = expected.iter().zip(actual);
            let same = |(one, other): (&Result<_, _>, &Result<_, _>)| match (one, other) {
                (Ok(one), Ok(other)) => same_reply(one, other),
                _ => false,
            };
            expected.len() == actual.len() && pairs.all(same)
        }
        (Response::Keys(Ok((expected, names))), Response::Keys(Ok((actual, listed)))) => {
            let mut pairs = expected.iter().zip(actual);
            names == listed
                && expected.len() == actual.len()
                && pairs.all(|(one, other)| {
                    sorted(&one.tokens) == sorted(&other.tokens)
                        && near(&one.remaining, &other.remaining)
                        && near_fence(&one.fence, &other.fence)
                })
        }
        // For a shared lock, the store may return the token of any holder.
        (Response::Removed(Ok(expected)), Response::Removed(Ok(actual))) => {
            expected.is_some() == actual.is_some()
        }
        _ => expected == actual,
    }
}

fn sorted(tokens: &[Bytes]) -> Vec<&Bytes> {
    let mut tokens: Vec<&Bytes> = tokens.iter().collect();
    tokens.sort();
    tokens
}

/// Writes keys and tokens as text. `Debug` shows them as lists of numbers.
fn readable(text: &str) -> String {
    let mut parts = text.split('[');
    let mut readable = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (list, rest) = part.split_once(']').unwrap_or((part, ""));
        let bytes: Result<Vec<u8>, _> = list.split(", ").map(str::parse).collect();
        let _ = match bytes {
            Ok(bytes) if bytes.len() > 4 => {
                write!(readable, "{}{rest}", String::from_utf8_lossy(&bytes))
            }
            _ => write!(readable, "[{part}"),
        };
    }
    readable
}

/// Returns the prefix and the label that all commands use.
fn names() -> Names {
    Names::new("lock:", "me").unwrap_or_else(|error| panic!("{error}"))
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Execute {
                request,
                command,
                joins,
            } => {
                let names = names();
                let Command {
                    key,
                    ttl,
                    fence,
                    action,
                    ..
                } = command.borrow(&names);
                let joins = if *joins { "and " } else { "" };
                write!(
                    f,
                    "{joins}request {request} of {key:?}: {action:?}, lease {ttl:?}, fence {fence:?}"
                )
            }
            Step::ForceRelease {
                key,
                expected_token,
            } => {
                let token = expected_token.as_deref().map(String::from_utf8_lossy);
                write!(
                    f,
                    "force release of {}, token {token:?}",
                    key.escape_ascii()
                )
            }
            other => write!(f, "{other:?}"),
        }
    }
}

// `Debug` hides keys and tokens. In this test they are not secret, and two responses may differ
// only in them.
impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut hidden: Vec<&Bytes> = Vec::new();
        match self {
            Response::Replies(replies) => {
                for reply in replies.iter().flatten() {
                    match reply {
                        Reply::Refused(state) | Reply::QueueFull(state) => {
                            if let KeyHolder::Token(token) = &state.holder {
                                hidden.push(token);
                            }
                            hidden.extend(&state.force_release_marker);
                        }
                        Reply::Released {
                            force_release_marker,
                            ..
                        } => hidden.extend(force_release_marker),
                        _ => {}
                    }
                }
            }
            Response::Removed(Ok(token)) => hidden.extend(token),
            Response::Keys(Ok((infos, keys))) => {
                hidden.extend(infos.iter().flat_map(|info| &info.tokens).chain(keys))
            }
            _ => {}
        }
        write!(f, "{self:?}")?;
        hidden
            .iter()
            .try_for_each(|bytes| write!(f, "\n    {}", bytes.escape_ascii()))
    }
}

impl fmt::Debug for TestedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestedStore").finish_non_exhaustive()
    }
}
