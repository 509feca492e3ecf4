//! Runs Tenure through random calls and faults in the simulator, and checks the safety rules.
//!
//! The [`checker`] checks a run against the rules. [`history`] generates random runs of whole
//! clients, and [`core_level`] those of the state machine alone. The program `torture` runs many.

pub mod checker;
pub mod core_level;
pub mod history;
