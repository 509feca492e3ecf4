//! Token rotation: every renewal writes a new token. Rotation detects a cloned virtual machine that believes it holds the same lock as the
//! original.

use super::{CurrentOp, Lease, OpKind};

/// Whether every renewal writes a new token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rotation {
    Off,
    On,
    /// The server is out of memory and cannot store a new token. The next renewal keeps the current token, and then rotation resumes.
    Paused,
}

impl Lease {
    /// If `rotate` is `true`, every renewal writes a new token.
    ///
    /// If a virtual machine is cloned while it holds a lock, both copies believe that they are the holder. With rotation, the first copy to
    /// renew the lease replaces the token, and the other copy loses the lock.
    ///
    /// A clone is detected only if it writes different tokens than the original, so every [rotation](OpKind::Rotate) needs fresh random
    /// bytes.
    pub fn with_rotation(mut self, rotate: bool) -> Lease {
        if rotate {
            self.rotation = Rotation::On;
        }
        self
    }

    /// Returns the attempts whose tokens prove that this lease still holds the lock. The last confirmed attempt comes first. The token
    /// rotations that got no reply follow, from oldest to newest.
    pub fn own_attempts(&self) -> impl Iterator<Item = u32> + '_ {
        let unanswered_rotations = self
            .attempts_to_clean_up
            .held_lock_attempts()
            .iter()
            .copied();
        core::iter::once(self.confirmed_attempt)
            .chain(unanswered_rotations.filter(|attempt| *attempt != self.confirmed_attempt))
    }

    /// Returns the attempt number of the oldest rotation that got no reply. The server may have executed that rotation, so its token may be
    /// in the key.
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

    /// Returns whether this holder wrote the token of `seen_attempt`. Call this when the server has refused an operation because the key
    /// contains that token.
    ///
    /// There are two ways in which the key can get a newer token than the holder expects:
    ///
    /// - An earlier rotation wrote the token, but the reply was lost.
    /// - A proxy sent the current rotation twice. The first copy wrote the token, so the server refused the second copy.
    pub(crate) fn was_written_by_this_holder(&self, kind: OpKind, seen_attempt: u32) -> bool {
        let is_written_by_this_rotation =
            matches!(kind, OpKind::Rotate { attempt, .. } if attempt == seen_attempt);
        self.state.is_held()
            && (is_written_by_this_rotation
                || self
                    .attempts_to_clean_up
                    .held_lock_attempts()
                    .contains(&seen_attempt))
    }

    /// Returns whether every renewal writes a new token.
    pub(crate) fn rotates(&self) -> bool {
        self.rotation != Rotation::Off
    }

    pub(super) fn next_renewal_op(&self) -> OpKind {
        // Do not rotate the token while `attempts_to_clean_up` is full. If the reply were lost, there would be no room to record the new
        // token, and the clean-up could not delete it.
        let (old, attempt) = (self.confirmed_attempt, self.attempt + 1);
        match self.rotation == Rotation::On && !self.attempts_to_clean_up.is_full() {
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
                self.attempts_to_clean_up.remove(old);
            }
            OpKind::Rotate { attempt, .. } => {
                self.confirmed_attempt = attempt;
                // Forget the earlier rotations that got no reply. They can no longer succeed, because the key no longer contains the old
                // token.
                self.attempts_to_clean_up.remove_held_lock_attempts();
            }
            OpKind::Renew { .. } if self.rotation == Rotation::Paused => {
                self.rotation = Rotation::On;
            }
            OpKind::Renew { .. } | OpKind::Read { .. } | OpKind::Release => {}
        }
    }
}
