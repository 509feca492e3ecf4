//! Tests of locks in an SQLite file.

mod clock;
mod dotnet;
mod earlier_version;
mod faults;
mod transactions;
