//! Runs the examples in the documentation of `tenure-macros`.

#[cfg(doctest)]
#[doc = include_str!("../../../macros/src/locked.md")]
struct Locked;

#[cfg(doctest)]
#[doc = include_str!("../../../macros/src/once.md")]
struct Once;
