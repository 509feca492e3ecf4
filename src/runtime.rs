//! Runs a client on another async runtime or executor.
//!
//! Most programs use [`connect`](crate::connect), which does everything here for tokio. Use this
//! module in these cases:
//!
//! - To run the client on an executor or `LocalSet` of your own, pass a [`TokioRuntime`] to
//!   [`connect_with`], and spawn the [`watched`] driver there.
//! - To support another async runtime, implement [`Runtime`], [`Stream`] and [`Timer`].
//! - To use a store that this crate does not know, pass its `open` function to [`open_with`].

pub use crate::open::connect_with;
#[doc(inline)]
pub use tenure_client::runtime::*;
#[cfg(feature = "tokio")]
pub use tenure_tokio::{
    TokioOver, TokioOverStream, TokioRuntime, TokioStream, TokioTimer, open_with, watched,
};
