//! Keeps the counter of a fence alive while its lock is held.

use core::time::Duration;

use super::Node;
use crate::commands::scripts::EXTEND_FENCE_COUNTER;
use crate::leases::{LeaseTable, Op};
use crate::names::FENCE_SUFFIX;
use crate::redis::request_tag::RequestTag;
use crate::resp::{Arg, encode_to};

impl Node {
    /// Sends an extension ahead of `op`, if one is due. It is a request of its own, so that its
    /// failure costs no lock.
    #[cold]
    #[inline(never)] // Inlining would slow down the commands of all locks.
    pub(super) fn extend_fence_counter(&mut self, leases: &LeaseTable, op: &Op) {
        if !leases.extends_fence_counter(op) {
            return;
        }
        let Some(lease) = leases.lease(op.id) else {
            return;
        };
        let Some(command) = leases.command(op) else {
            return;
        };
        let timeout = lease.reply_timeout() + Duration::from_micros(self.replica_delay_us(None));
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
