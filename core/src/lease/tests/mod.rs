//! Tests of a single lease: its safety rules, all its state transitions, and the generated state
//! diagram.

mod diagram;
mod random;
mod rules;
