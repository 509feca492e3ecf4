//! Tests of `#[locked]`. They belong to this crate, because cargo would build every dependency
//! again for the tests of a macro crate.

mod async_functions;
mod blocking;
mod futures;
mod generated;
mod kept_names;
mod lifecycle;
mod names;
mod once;
mod stacked;
