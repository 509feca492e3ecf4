//! Runs random histories and reports the rules that they violate.
//!
//! - `--seeds A..B` runs a range of seeds. Default: `0..1000`.
//! - `--seed N` runs one seed and prints the end of its trace. `--all` prints the whole trace.
//! - `--level core` tests only the state machine of `tenure-core`, instead of complete clients.
//! - `--minutes M` stops after this time, even if seeds are left.
//! - `--complete` fails the run if a kind of fault or a transition of a lease never occurred.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

#[cfg(feature = "cells")]
use tenure_core::lease::table::{Input, State, transitions};
use tenure_sim::internal::Counts;
use tenure_torture::core_level;
use tenure_torture::history::{self, Fault, Report};

/// The number of trace lines that are printed without `--all`.
const TRACE_LINES: usize = 120;

fn main() -> ExitCode {
    match TortureOptions::parse() {
        Ok(options) => torture(&options),
        Err(text) => {
            eprintln!(
                "{text}\n\ntorture --seeds A..B [--minutes M] [--complete] | --seed N [--all] \
                 [--level client|core]"
            );
            ExitCode::from(64)
        }
    }
}

struct TortureOptions {
    seeds: std::ops::Range<u64>,
    /// Run one seed and print its trace.
    replay: bool,
    /// Print the whole trace.
    all: bool,
    /// Test only the state machine of `tenure-core`.
    core: bool,
    /// Fail unless every fault and every transition has occurred.
    complete: bool,
    /// No history starts after this time.
    limit: Option<Duration>,
}

impl TortureOptions {
    fn parse() -> Result<TortureOptions, String> {
        let mut options = TortureOptions {
            seeds: 0..1_000,
            replay: false,
            all: false,
            core: false,
            complete: false,
            limit: None,
        };
        let mut words = std::env::args().skip(1);
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or(format!("{word} needs a value"));
            match word.as_str() {
                "--seeds" => {
                    let range = value()?;
                    let (from, to) = range.split_once("..").ok_or("--seeds takes A..B")?;
                    options.seeds = number(from)?..number(to)?;
                }
                "--seed" => {
                    let seed = number(&value()?)?;
                    options.seeds = seed..seed + 1;
                    options.replay = true;
                }
                "--all" => options.all = true,
                "--complete" if cfg!(feature = "cells") => options.complete = true,
                "--complete" => return Err("--complete needs `--features cells`".into()),
                "--minutes" => {
                    let minutes: f64 = value()?.parse().map_err(|_| "--minutes takes a number")?;
                    options.limit = Some(Duration::from_secs_f64(minutes.clamp(0.0, 1e6) * 60.0));
                }
                "--level" => match value()?.as_str() {
                    "core" => options.core = true,
                    "client" => options.core = false,
                    other => return Err(format!("unknown level {other}: expected client or core")),
                },
                other => return Err(format!("unknown option {other}")),
            }
        }
        Ok(options)
    }
}

fn number(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| format!("{text} is not a number"))
}

#[derive(Default)]
struct Totals {
    histories: u64,
    events: u64,
    commands: u64,
    requests: u64,
    grants: u64,
    losses: u64,
    fair_grants: u64,
    overtakes: u64,
    confirmed: u64,
    unconfirmed: u64,
    faults: BTreeMap<Fault, u64>,
    counts: Counts,
    failed_seeds: Vec<u64>,
}

/// A run stops when this many seeds have failed.
const MAX_FAILED_SEEDS: usize = 20;

fn torture(options: &TortureOptions) -> ExitCode {
    // A panic is reported as a violation, so the hook does not have to print it.
    std::panic::set_hook(Box::new(|_| {}));

    let started_at = Instant::now();
    let totals = Mutex::new(Totals::default());
    let next = AtomicU64::new(options.seeds.start);

    // Each history runs on one thread, so every processor can run its own history.
    let threads = if options.replay {
        1
    } else {
        std::thread::available_parallelism().map_or(1, usize::from)
    };
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    let late = options
                        .limit
                        .is_some_and(|limit| started_at.elapsed() >= limit);
                    if late || seed >= options.seeds.end {
                        return;
                    }

                    let report = if options.core {
                        core_level::run(seed, options.replay)
                    } else {
                        history::run(seed, options.replay)
                    };
                    let mut totals = totals
                        .lock()
                        .unwrap_or_else(|poisoned| poisoned.into_inner());
                    totals.add(seed, &report);
                    if options.replay {
                        print_trace(&report.trace, options.all);
                    }
                    if totals.failed_seeds.len() >= MAX_FAILED_SEEDS {
                        // Stop all threads. The gap keeps their last increments from wrapping.
                        next.store(u64::MAX - 1_000, Ordering::Relaxed);
                    }
                }
            });
        }
    });

    let totals = totals
        .into_inner()
        .unwrap_or_else(|poisoned| poisoned.into_inner());
    let end = options.seeds.start + totals.histories;
    println!(
        "ran seeds {}..{end} (a few at the end may be missing)",
        options.seeds.start
    );
    totals.print(started_at.elapsed().as_secs_f64());

    // A run without violations says nothing about the faults and transitions that never occurred.
    let kinds = if options.core {
        core_level::FAULTS.to_vec()
    } else {
        history::faults().collect()
    };
    let mut missing = totals.missing_faults(&kinds);
    let (core_level_only, transitions) = transitions(options.core);
    missing.extend(transitions);
    if !core_level_only.is_empty() {
        println!(
            "expected only with --level core: {}",
            core_level_only.join(", ")
        );
    }
    match missing.as_slice() {
        [] => println!("all expected faults and transitions occurred"),
        missing => println!("NEVER OCCURRED: {}", missing.join(", ")),
    }

    totals.print_result();
    let incomplete = options.complete && !missing.is_empty();
    ExitCode::from(u8::from(!totals.failed_seeds.is_empty() || incomplete))
}

/// Prints the lines that lead to the first violation, or to the end of the trace. With `all`,
/// prints every line.
fn print_trace(trace: &str, all: bool) {
    let lines: Vec<&str> = trace.lines().collect();
    let end = lines.iter().position(|line| line.contains("VIOLATION"));
    let end = end.map_or(lines.len(), |at| (at + 4).min(lines.len()));
    let (start, end) = if all {
        (0, lines.len())
    } else {
        (end.saturating_sub(TRACE_LINES), end)
    };
    for line in &lines[start..end] {
        println!("{line}");
    }
}

impl Totals {
    fn add(&mut self, seed: u64, report: &Report) {
        self.histories += 1;
        self.events += report.events;
        self.commands += report.commands;
        self.requests += report.requests;
        self.grants += report.grants;
        self.losses += report.losses;
        self.fair_grants += report.fair_grants_and_overtakes.0;
        self.overtakes += report.fair_grants_and_overtakes.1;
        self.confirmed += report.confirmed_and_unconfirmed.0;
        self.unconfirmed += report.confirmed_and_unconfirmed.1;
        self.counts.late_commands += report.counts.late_commands;
        self.counts.repeated += report.counts.repeated;
        self.counts.failed_scripts += report.counts.failed_scripts;
        self.counts.partial_writes += report.counts.partial_writes;
        for (fault, n) in &report.faults {
            *self.faults.entry(*fault).or_default() += n;
        }
        // A history that is too small tests nothing, so it must not pass silently.
        let too_small = report.too_small();
        let violations: Vec<_> = report.violations.iter().chain(&too_small).collect();
        if !violations.is_empty() {
            self.failed_seeds.push(seed);
            println!("seed {seed}: {} violations", violations.len());
            for violation in violations.iter().take(5) {
                println!("    {violation}");
            }
        }
    }

    fn print(&self, seconds: f64) {
        println!(
            "{} histories in {seconds:.1} s, {:.0} per second: {} events, {} commands, {} \
             requests, {} grants, {} losses",
            self.histories,
            self.histories as f64 / seconds,
            self.events,
            self.commands,
            self.requests,
            self.grants,
            self.losses
        );
        println!(
            "{} fair requests were granted; {} other requests overtook a queue",
            self.fair_grants, self.overtakes
        );
        println!(
            "{} writes were confirmed by the required replicas, {} were not",
            self.confirmed, self.unconfirmed
        );
        let times_taken = self.faults.iter();
        let times_taken: Vec<_> = times_taken
            .map(|(fault, n)| format!("{fault:?} {n}"))
            .collect();
        println!("faults: {}", times_taken.join(", "));
        println!("{:?}", self.counts);
    }

    fn missing_faults(&self, kinds: &[Fault]) -> Vec<String> {
        let missing = kinds
            .iter()
            .filter(|fault| !self.faults.contains_key(fault));
        missing.map(|fault| format!("fault {fault:?}")).collect()
    }

    fn print_result(&self) {
        match self.failed_seeds.as_slice() {
            [] => println!("no violation"),
            failed_seeds => println!("violations in seeds {failed_seeds:?}"),
        }
    }
}

/// Transitions that complete clients are not expected to make. With `--level core`, they occur
/// every few thousand histories.
///
/// A lock that is being released has no guard that could be dropped. If the caller drops the future
/// of the release, the release continues.
///
/// The other transitions occur at most a few times in 100,000 histories. They need a token
/// replacement, a confirmation or a check in flight, which lasts less than a millisecond. In this
/// time, one of these things must happen:
///
/// - Another client writes the key right after a repeated command.
/// - A connection is cut while its socket is full.
/// - The token replacement is delayed by half a lease.
#[cfg(feature = "cells")]
const CORE_LEVEL_ONLY: &[(State, Input)] = &[
    (State::Releasing, Input::Drop),
    (State::ReplacingOldToken, Input::FinalRefusal),
    (State::ReplacingOldToken, Input::GrantedLate),
    (State::ReplacingOldToken, Input::Unsent),
    (State::RenewingBeforeGrant, Input::Unsent),
    (State::Checking, Input::Unsent),
];

/// Prints how many transitions occurred, and the counts of the rarest ones. Returns two lists of
/// missing transitions: those that are not expected at this level, and all others.
#[cfg(feature = "cells")]
fn transitions(core: bool) -> (Vec<String>, Vec<String>) {
    let reached =
        transitions::all().filter(|(state, input, _)| transitions::times_taken(*state, *input) > 0);
    println!(
        "transitions made: {} of {}",
        reached.count(),
        transitions::all().count()
    );
    let mut core_level_only = Vec::new();
    let mut missing = Vec::new();
    for (state, input, _) in transitions::all() {
        let transition = format!("transition {state:?} {input:?}");
        match transitions::times_taken(state, input) {
            0 if !core && CORE_LEVEL_ONLY.contains(&(state, input)) => {
                core_level_only.push(transition)
            }
            0 => missing.push(transition),
            times_taken @ 1..10 => println!("    {state:?} {input:?}: {times_taken}"),
            _ => {}
        }
    }
    (core_level_only, missing)
}

#[cfg(not(feature = "cells"))]
fn transitions(_core: bool) -> (Vec<String>, Vec<String>) {
    (Vec::new(), Vec::new())
}
