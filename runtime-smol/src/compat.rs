//! The names of the first release, deprecated and hidden from the documentation.

use crate::{SmolOverStream, SmolRuntime};

tenure_client::old_names! {
    type OverStream<S> = SmolOverStream<S>;
    type SmolBinding = SmolRuntime;
}
