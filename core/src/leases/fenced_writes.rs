//! Keeps the release of a lock behind the fenced writes that were made under it.

use super::{LeaseId, LeaseTable, Slot};
use crate::fenced_write::{FencedWrite, WriteError};
use crate::lease::State;
use crate::names::Names;
use crate::time::Tick;

impl LeaseTable {
    /// Returns the prefix and the label.
    pub fn names(&self) -> &Names {
        &self.names
    }

    /// Returns the fence of the lock's grant, if it has one. This says nothing about its validity.
    pub(crate) fn fence(&self, id: LeaseId) -> Option<u64> {
        self.slot(id)?.extras.as_ref()?.fence
    }

    /// After a loss, only the server can judge a write.
    pub(crate) fn begin_write(
        &mut self,
        id: LeaseId,
        key: &[u8],
        value: &[u8],
    ) -> Result<FencedWrite, WriteError> {
        let slot = self.slot_mut(id).filter(|slot| !slot.is_ending());
        let slot = slot.ok_or(WriteError::Released)?;
        let was_granted = slot.state.is_held() || slot.state == State::Lost;
        let may_write = was_granted && !slot.is_shared();
        let extras = slot
            .extras
            .as_mut()
            .filter(|_| may_write)
            .ok_or(WriteError::NoFence)?;
        let fence = extras.fence.ok_or(WriteError::NoFence)?;
        extras.pending_writes += 1;
        Ok(FencedWrite::of_key(
            &self.names,
            self.key(id).into(),
            fence,
            key,
            value,
        ))
    }

    /// Lets the release go out after the last write.
    pub(crate) fn end_write(&mut self, now: Tick, id: LeaseId) {
        if let Some(extras) = self.slot_mut(id).and_then(|slot| slot.extras.as_mut()) {
            extras.pending_writes -= 1;
            self.update_lease(now, id, |_, _| {});
        }
    }
}

impl Slot {
    pub(super) fn is_ending(&self) -> bool {
        matches!(self.state, State::Releasing | State::CleaningUp)
    }

    /// Sending the release behind the writes would not do: after a reconnect, it would go first.
    #[inline]
    pub(super) fn awaits_writes(&self) -> bool {
        self.extras.as_ref().is_some_and(|it| it.pending_writes > 0) && self.is_ending()
    }
}
