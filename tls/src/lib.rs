//! Turns on TLS in those stores of Tenure that a program uses. This crate has no code.
//!
//! `tenure` could write `tenure-mysql?/tls` instead. But Cargo lists every crate that such a weak
//! feature names in `Cargo.lock`, so a program for Redis would list the drivers of all databases.
