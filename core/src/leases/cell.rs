//! Storage for one `Lease`, the state machine of a lock request. In a large `LeaseTable`, most requests hold their lock and are idle until
//! the next renewal. To save memory, the table stores these requests in a compact form.

use alloc::boxed::Box;
use alloc::sync::Arc;
use core::cell::OnceCell;
use core::ops::{Deref, DerefMut};

use crate::lease::{CompactHeldLease, Lease, LeaseSettings};

/// A lease in its full or its compact form. When a compact lease is used, its full form is restored.
#[derive(Clone)]
pub(super) struct LeaseCell {
    /// The complete `Lease`. If this cell is empty, the next access rebuilds the `Lease` from the field `compact`.
    full: OnceCell<Box<Lease>>,
    /// A smaller representation of the `Lease`, which saves memory. Borrowing the `Lease` mutably sets this field to `None`.
    compact: Option<(CompactHeldLease, Arc<LeaseSettings>)>,
}

impl LeaseCell {
    pub(super) fn new(lease: Lease) -> LeaseCell {
        LeaseCell {
            full: OnceCell::from(Box::new(lease)),
            compact: None,
        }
    }

    /// Replaces the `Lease` with a smaller representation, if its state allows that. If `cached` contains the same settings as the `Lease`,
    /// this method reuses that `Arc`. Otherwise, it creates a new `Arc` and stores it in `cached`.
    pub(super) fn compact(&mut self, cached: &mut Option<Arc<LeaseSettings>>) {
        let Some(compact) = self.to_compact() else {
            return;
        };
        let settings = self.settings();
        let settings = match cached {
            Some(cached) if **cached == settings => Arc::clone(cached),
            _ => Arc::clone(cached.insert(Arc::new(settings))),
        };
        self.compact = Some((compact, settings));
        self.full = OnceCell::new();
    }

    /// Rebuilds the `Lease` from `self.compact` if necessary, and then clears `self.compact`.
    #[cold]
    fn expand(&mut self) {
        self.full.get_or_init(|| self.to_full_lease());
        self.compact = None;
    }

    fn to_full_lease(&self) -> Box<Lease> {
        match &self.compact {
            Some((compact, settings)) => Box::new(Lease::from_compact(compact, settings)),
            None => unreachable!("a lease is full or compact"),
        }
    }
}

impl Deref for LeaseCell {
    type Target = Lease;

    fn deref(&self) -> &Lease {
        self.full.get_or_init(|| self.to_full_lease())
    }
}

impl DerefMut for LeaseCell {
    fn deref_mut(&mut self) -> &mut Lease {
        if self.compact.is_some() {
            self.expand();
        }
        match self.full.get_mut() {
            Some(lease) => lease,
            None => unreachable!("a lease is full or compact"),
        }
    }
}
