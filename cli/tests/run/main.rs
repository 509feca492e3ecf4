//! Tests of `tenure run`, `tenure lead` and `tenure schedule`, on real stores.

mod advice;
mod container;
mod descendants;
mod events;
mod guard_process;
mod harness;
mod history;
mod lead;
mod leftovers;
mod loss;
mod machine_settings;
mod many_runs;
mod nested;
mod once;
mod outages;
mod passwords;
mod periods;
mod recipes;
mod schedule;
mod secrets;
mod signal_main;
mod signals;
mod statuses;
mod terminal;
mod time_limit;
mod waiters;
