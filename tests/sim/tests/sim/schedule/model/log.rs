//! What has happened in a simulation.

use std::ops::Range;

/// The end of something that still lasts. Adding a duration to it does not overflow.
pub(super) const NEVER: u64 = u64::MAX / 2;

/// For how long after a fault leases and reconnects can still delay a run.
const AFTERMATH: u64 = 50_000;

#[derive(Default)]
pub(super) struct Log {
    pub(super) runs: Vec<Run>,
    pub(super) faults: Vec<Fault>,
    pub(super) reports: Vec<Report>,
}

#[derive(Debug)]
pub(super) struct Run {
    pub(super) host: usize,
    pub(super) period: u64,
    pub(super) attempt: u32,
    pub(super) time: Range<u64>,
    pub(super) end: End,
    /// The period whose success was in the store when this run began.
    pub(super) stored_success: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Succeeded,
    Failed,
    /// By its time limit, the loss of its lock, a crash, or the end of the simulation.
    CutOff,
}

pub(super) struct Fault {
    pub(super) kind: FaultKind,
    pub(super) host: usize,
    pub(super) time: Range<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultKind {
    ServerStops,
    ServerFreezes,
    Partition,
    RepliesAreHeld,
    ConnectionIsCut,
    Deployment,
    Crash,
}

/// A host has told its observers of an interrupted run.
#[derive(Debug)]
pub(super) struct Report {
    pub(super) host: usize,
    pub(super) at: u64,
}

impl Log {
    /// Returns the faults that can have had an effect in this time.
    pub(super) fn faults_in(&self, time: Range<u64>) -> impl Iterator<Item = &Fault> {
        self.faults.iter().filter(move |fault| {
            fault.time.start <= time.end && time.start <= fault.time.end + AFTERMATH
        })
    }

    pub(super) fn is_calm(&self, time: Range<u64>) -> bool {
        self.faults_in(time).next().is_none()
    }
}
