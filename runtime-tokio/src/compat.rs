//! The names of the first release, deprecated and hidden from the documentation.

use crate::{TokioOverStream, TokioRuntime};

tenure_client::old_names! {
    type OverStream<S> = TokioOverStream<S>;
    type TokioBinding = TokioRuntime;
}
