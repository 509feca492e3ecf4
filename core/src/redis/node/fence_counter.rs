//! Keeps the counter of a fence alive while its lock is held.

use core::time::Duration;

use super::Node;
use crate::commands::scripts::EXTEND_FENCE_COUNTER;
use crate::leases::{LeaseTable, Op};
use crate::names::FENCE_SUFFIX;
use crate::redis::request_tag::RequestTag;
use crate::resp::{Arg, encode_to};

impl Node {
    /// Follows `op` with an extension. It is a request of its own, so that its failure costs no lock.
    #[cold]
    pub(super) fn extend_fence_counter(&mut self, leases: &LeaseTable, op: &Op, timeout: Duration) {
        let Some(command) = leases.command(op) else {
            return;
        };
        let counter = (command.tokens.names).helper_key_parts(command.key, FENCE_SUFFIX);
        let script = EXTEND_FENCE_COUNTER.into();
        let args = ["EVAL".into(), script, Arg::Int(1), Arg::Parts(&counter)];
        self.connection
            .submit(RequestTag::FenceCounter, timeout, |out| {
                encode_to(&args, out);
                1
            });
    }
}
