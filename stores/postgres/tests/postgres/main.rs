//! Tests on PostgreSQL. They are one program, so that they can share a server.

mod batches;
#[cfg(feature = "tls")]
mod crashes;
mod driver_errors;
mod faults;
mod files;
mod hosts;
mod leases;
mod neighbours;
mod newer_pooler;
mod pooled_schemas;
mod pooler;
mod rebuilds;
mod refused_locks;
mod schemas;
mod sessions;
mod shared;
mod slow_link;
mod stalls;
mod tenants;
#[cfg(feature = "tls")]
mod tls;
mod transactions;
