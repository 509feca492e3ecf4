//! Turns on TLS in those stores of Tenure that a program uses. This crate has no code.
//!
//! `tenure` could write `tenure-mysql?/tls` instead. But Cargo lists every crate that such a weak
//! feature names in `Cargo.lock`, so a program for Redis would list the drivers of all databases.

#[cfg(feature = "etcd")]
use tenure_etcd as _;
#[cfg(feature = "mysql")]
use tenure_mysql as _;
#[cfg(feature = "postgres")]
use tenure_postgres as _;
