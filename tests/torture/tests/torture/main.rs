//! Tests that run the client under the checker, and tests of the checker itself.

mod fair;
mod histories;
mod scenarios;
