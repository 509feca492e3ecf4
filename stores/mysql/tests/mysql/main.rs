//! Tests on MariaDB and MySQL. They are one program, so that they can share a server.

mod caller;
mod cluster;
mod faults;
mod galera;
mod granting;
mod group;
mod imitations;
mod interruptions;
mod leases;
mod other_driver;
mod refused_locks;
mod sessions;
mod settings;
mod shared;
mod slow_replies;
mod tenants;
#[cfg(feature = "tls")]
mod tls;
#[cfg(feature = "tls")]
mod tokens;
mod transactions;
mod undo;
