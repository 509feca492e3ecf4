//! The tests on real Redis and Valkey servers that can share a process.

mod bad_input;
mod bad_servers;
mod blocking;
mod cancellation;
mod closing;
mod connections;
mod fair;
mod fake_server;
mod fencing;
mod imitations;
mod interop;
mod lead;
mod min_hold;
mod notifications;
mod operator;
mod parallel;
mod paused_process;
mod permissions;
mod refused_results;
mod replicas;
mod rotation;
mod secrets;
mod stopped_work;
mod tls;
mod tokens;
mod tracking;
