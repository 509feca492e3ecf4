//! Rotation: every renewal writes a new token. If a virtual machine is cloned, both copies believe that they hold the same lock. Rotation
//! detects this.

use super::{CurrentOp, Lease, OpKind};

/// Whether every renewal writes a new token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rotation {
    Off,
    On,
    /// The server has no memory for a new token, so the next renewal keeps the current token. After that renewal, rotation is on again.
    Paused,
}

impl Lease {
    /// If `rotate` is `true`, every renewal writes a new token. If this machine is cloned, both copies believe that they hold the lock.
    /// After the first renewal by one copy, the other copy finds that it has lost the lock.
    ///
    /// The copies must not create the same tokens. So every [rotation](OpKind::Rotate) needs new random bytes for its token.
    pub fn with_rotation(mut self, rotate: bool) -> Lease {
        if rotate {
            self.rotation = Rotation::On;
        }
        self
    }

    /// Returns the attempts whose tokens prove that the lock is still held. The last confirmed attempt comes first. The unanswered
    /// rotations follow, from oldest to newest.
    pub fn own_attempts(&self) -> impl Iterator<Item = u32> + '_ {
        let unanswered_renewals = self.attempts_on_server.of_held_lock().iter().copied();
        core::iter::once(self.confirmed_attempt)
            .chain(unanswered_renewals.filter(|attempt| *attempt != self.confirmed_attempt))
    }

    /// Returns the oldest rotation without a reply. The key may have the token of this rotation instead of the last confirmed token.
    pub fn oldest_unanswered_rotation(&self) -> Option<u32> {
        self.own_attempts().nth(1).filter(|_| self.state.is_held())
    }

    /// Returns whether the next operation is a rotation.
    pub fn is_rotation_due(&self) -> bool {
        matches!(self.current_op, CurrentOp::Due(OpKind::Rotate { .. }))
    }

    /// Turns the next rotation into a renewal that keeps the current token. Call this if no random bytes are available for a new token.
    pub fn renew_without_rotation(&mut self) {
        if self.is_rotation_due() {
            self.current_op = CurrentOp::Due(OpKind::Renew {
                attempt: self.confirmed_attempt,
            });
        }
    }

    /// Returns whether `seen_attempt` belongs to the held lock. Call this when the server has refused an operation because the key has the
    /// token of `seen_attempt`.
    ///
    /// The attempt belongs to the held lock in two cases:
    ///
    /// - It is an earlier rotation whose reply was lost.
    /// - It is the rotation that was just refused. If a proxy sends a rotation twice, the first copy writes the token, and the server
    ///   refuses the second copy.
    pub(crate) fn is_attempt_of_held_lock(&self, kind: OpKind, seen_attempt: u32) -> bool {
        let is_token_of_op =
            matches!(kind, OpKind::Rotate { attempt, .. } if attempt == seen_attempt);
        self.state.is_held()
            && (is_token_of_op
                || self
                    .attempts_on_server
                    .of_held_lock()
                    .contains(&seen_attempt))
    }

    /// Returns whether every renewal writes a new token.
    pub(crate) fn rotates(&self) -> bool {
        self.rotation != Rotation::Off
    }

    pub(super) fn next_renewal_op(&self) -> OpKind {
        // Rotate only if `attempts_on_server` has room for the new attempt. Otherwise, the client could not delete the new token from the
        // server if the reply is lost.
        let (old, attempt) = (self.confirmed_attempt, self.attempt + 1);
        match self.rotation == Rotation::On && !self.attempts_on_server.is_full() {
            true => OpKind::Rotate { attempt, old },
            false => OpKind::Renew { attempt: old },
        }
    }

    /// Remembers which token the key has after this successful operation.
    pub(super) fn update_confirmed_attempt(&mut self, kind: OpKind) {
        match kind {
            OpKind::Acquire { attempt } => self.confirmed_attempt = attempt,
            OpKind::Adopt { attempt, old } => {
                self.confirmed_attempt = attempt;
                self.attempts_on_server.remove(old);
            }
            OpKind::Rotate { attempt, .. } => {
                self.confirmed_attempt = attempt;
                // Forget the earlier unanswered rotations. They can no longer succeed, because they expect an old token that the key will
                // never have again.
                self.attempts_on_server.remove_attempts_of_held_lock();
            }
            OpKind::Renew { .. } if self.rotation == Rotation::Paused => {
                self.rotation = Rotation::On;
            }
            OpKind::Renew { .. } | OpKind::Check { .. } | OpKind::Clear => {}
        }
    }
}
