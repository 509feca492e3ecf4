//! Tests of all subcommands of `tenure` except `run` and `lead`, on real servers.

mod bench_and_completions;
mod databases;
mod doctor;
mod first_job;
mod harness;
mod help_texts;
mod installed_files;
#[cfg(feature = "kubernetes")]
mod kubernetes;
mod long_jobs;
mod refusals;
mod refused_threads;
mod ruvio;
mod selected_locks;
mod snapshots;
mod standby;
mod status_and_release;
mod topologies;
mod waiters;
mod watch_command;
