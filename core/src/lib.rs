//! The sans-IO core of Tenure: the logic of its distributed locks, without any I/O.
//!
//! Each lock has a name, and only one process can hold it at a time (unless it is a shared lock). The lock is stored on a server, such as
//! Redis, or in a database. The server grants the lock for a limited time, called the lease. While the holder works, it renews the lease.
//!
//! This crate decides what to do next: which command to send, when to renew, when to try again, and when a lock is lost. It does not open
//! sockets, read clocks, ask the system for random numbers or start threads. It leaves all of that to the calling code, the *driver*.
//!
//! # Do you need this crate?
//!
//! Most programs do not need it. The crate `tenure` has locks with futures and guards, and includes a driver. Use `tenure-core` directly
//! only in these cases:
//!
//! | if you have | start with |
//! |---|---|
//! | an event loop of your own, or no operating system, and a Redis or Valkey server | [`driver::Driver`] |
//! | the same with a cluster or sentinels, or a need to control each read and write | [`redis::RedisClient`] |
//! | a connection to Redis or Valkey that belongs to another client library | [`commands`] |
//! | another database or service that should store locks | [`store`], and [`leases::LeaseTable`] |
//! | a platform without a memory allocator | [`lease::Lease`] |
//!
//! # A complete event loop
//!
//! Implement [`driver::Host`] for your clock, your random bytes and your socket. Then take steps:
//!
#![cfg_attr(feature = "alloc", doc = concat!("```\n", include_str!("driver/example.rs"), "```"))]
//!
//! `sleep` waits for the socket or the timeout, for example with `poll(2)`. With the standard
//! library, `Config::step_driver` of the crate `tenure-client` takes the settings from a URL.
//!
//! The layers below the driver take the time as an argument `now`. Read the clock again for each
//! call. This crate does not panic on any input.
//!
//! # Modules
//!
//! | module | contents |
//! |---|---|
//! | [`driver`] | the steps of an event loop, in the right order |
//! | [`redis`] | a complete client for Redis and Valkey: many locks on one connection, and reconnecting |
//! | [`leases`] | the table of all locks of a process, and their local queues |
//! | [`lease`] | a single lock: when to acquire, renew, retry and release |
//! | [`config`], [`time`], [`error`] | timing settings; points in time and deadlines; errors |
//! | [`store`] | the interface between the table and a store: a `Command` goes in, a `Reply` comes out |
//! | [`memory`], [`record`] | a store in memory; what a store keeps for one lock, and how each command changes it |
//! | [`commands`], [`connection`], [`resp`] | the commands of Redis and Valkey; one connection to them; their protocol, RESP2 and RESP3 |
//! | [`queries`] | inspecting, listing and force-releasing locks |
//! | [`names`] | the keys and tokens on the server |
//! | [`fence`], [`replicas`] | fencing tokens; writes that replicas have to confirm |
//! | [`rng`] | random delays, which keep clients from sending at the same moment |
//!
//! # Features
//!
//! - `alloc` (on by default): everything that allocates memory. Without `alloc`, only `config`, `error`, `fence`, `lease`, `replicas`,
//!   `resp`, `rng` and `time` remain.
//! - `redis-protocol`: accepts replies from client libraries that decode them with the `redis-protocol` crate.
#![no_std]
// Without `alloc`, about half of the linked items do not exist, so their links are broken.
#![cfg_attr(not(feature = "alloc"), allow(rustdoc::broken_intra_doc_links))]

#[cfg(feature = "alloc")]
extern crate alloc;
#[cfg(test)]
extern crate std;

#[cfg(feature = "alloc")]
pub mod commands;
mod compat;
pub mod config;
#[cfg(feature = "alloc")]
pub mod connection;
mod decimal;
#[cfg(feature = "alloc")]
pub mod driver;
pub mod error;
pub mod fence;
#[cfg(feature = "alloc")]
#[doc(hidden)]
pub mod internal;
pub mod lease;
#[cfg(feature = "alloc")]
pub mod leases;
#[cfg(feature = "alloc")]
pub mod memory;
#[cfg(feature = "alloc")]
pub mod names;
#[cfg(feature = "alloc")]
pub mod queries;
#[cfg(feature = "alloc")]
mod reconnect;
#[cfg(feature = "alloc")]
pub mod record;
#[cfg(feature = "alloc")]
pub mod redis;
pub mod replicas;
pub mod resp;
pub mod rng;
#[cfg(feature = "alloc")]
pub mod store;
pub mod time;

#[cfg(feature = "alloc")]
#[doc(hidden)]
pub use compat::*;
