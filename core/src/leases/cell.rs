//! Storage for one `Lease`, the state machine of a lock request. In a large `LeaseTable`, most requests hold their lock and are idle until
//! the next renewal. To save memory, the table stores these requests in a compact form.

use alloc::boxed::Box;
use alloc::sync::Arc;
use core::cell::OnceCell;
use core::ops::{Deref, DerefMut};

use crate::lease::{CompactHeldLease, Lease, LeaseSettings};

pub(super) type CachedSettings = Option<Arc<LeaseSettings>>;

/// A lease in its full or its compact form. When a compact lease is used, its full form is restored.
#[derive(Clone)]
pub(super) struct LeaseCell {
    /// The complete `Lease`. If this cell is empty, the next access rebuilds the `Lease` from the field `compact`.
    full: OnceCell<Box<Lease>>,
    /// A smaller representation of the `Lease`, which saves memory. It is valid only while `full` is empty.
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
    pub(super) fn compact(&mut self, cached: &mut CachedSettings) {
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

    #[cold]
    fn expand(&self) -> &Lease {
        let Some((compact, settings)) = &self.compact else {
            unreachable!("a lease is full or compact")
        };
        let restore = || Box::new(Lease::from_compact(compact, settings));
        self.full.get_or_init(restore)
    }
}

impl Deref for LeaseCell {
    type Target = Lease;

    fn deref(&self) -> &Lease {
        self.full.get().map_or_else(|| self.expand(), Box::as_ref)
    }
}

impl DerefMut for LeaseCell {
    #[cfg_attr(not(target_os = "none"), inline(always))]
    fn deref_mut(&mut self) -> &mut Lease {
        if self.full.get().is_none() {
            self.expand();
        }
        self.full.get_mut().expect("the lease was just expanded")
    }
}
