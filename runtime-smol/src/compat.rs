//! The names of release 22098952, deprecated and hidden from the documentation.

use crate::{SmolOverStream, SmolRuntime};

tenure_client::old_names! {
    type OverStream<S> = SmolOverStream<S>;
    type SmolBinding = SmolRuntime;
}
