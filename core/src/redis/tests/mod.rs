//! Tests of the Redis client with a simulated server, and with invalid bytes.

mod behind_sentinel;
mod capabilities;
mod clock;
mod driver;
mod fencing;
mod messages;
mod min_hold;
mod notifications;
mod outages;
mod proxies;
mod queries;
mod random;
mod release_and_loss;
mod replicas;
mod rotation;
mod rules;
mod sentinel;
mod server;
mod server_checks;
mod short_waits;
mod timeouts;
mod wait_results;
mod waiting;
mod world;

/// For the module `driver`.
const HAS_SENTINEL: bool = false;
