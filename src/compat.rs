//! The names of the first release, deprecated and hidden from the documentation.
//!
//! An item that has only moved is a re-export, so a program may import it from both places.

#![allow(deprecated)]

#[doc(hidden)]
pub use tenure_client::{
    Acquiring, Closing, Driver, Examination, Examining, Flavour, Forcing, Inspecting, LinkFault,
    Listing, Pump, Room, Tick, Trying, Unfit, Unwatched, asking, binding, connect_with,
    memory_with,
};
#[cfg(feature = "tokio")]
#[doc(hidden)]
pub use tenure_tokio::{OverStream, TokioBinding, TokioOver, TokioStream, TokioTimer, open_with};

#[cfg(feature = "smol")]
pub(crate) mod smol {
    #[doc(hidden)]
    pub use tenure_smol::{
        OverStream, SmolBinding, SmolOver, SmolStream, SmolTimer, open_with, spawn,
    };
}
