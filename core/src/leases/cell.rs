//! Storage for one lease. Most leases in a large table are held locks that wait for their next renewal. To save memory, they are stored in
//! a compact form.

use alloc::boxed::Box;
use alloc::sync::Arc;
use core::cell::OnceCell;
use core::ops::{Deref, DerefMut};

use crate::lease::{CompactHold, Lease, LeaseSettings};

/// A lease in its full or its compact form. When a compact lease is used, its full form is restored.
#[derive(Clone)]
pub(super) struct LeaseCell {
    /// The full form. It is restored from `compact` on first use.
    full: OnceCell<Box<Lease>>,
    /// The compact form. It is discarded when the lease is borrowed mutably.
    compact: Option<(CompactHold, Arc<LeaseSettings>)>,
}

impl LeaseCell {
    pub(super) fn new(lease: Lease) -> LeaseCell {
        LeaseCell {
            full: OnceCell::from(Box::new(lease)),
            compact: None,
        }
    }

    /// Converts the lease to its compact form if no operation is under way. To save memory, the lease shares the settings in `cached` if
    /// they equal its own. Otherwise, it stores its own settings in `cached`.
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

    /// Replaces the compact form with the full form.
    #[cold]
    fn expand(&mut self) {
        self.full.get_or_init(|| self.restore());
        self.compact = None;
    }

    fn restore(&self) -> Box<Lease> {
        match &self.compact {
            Some((compact, settings)) => Box::new(Lease::from_compact(compact, settings)),
            None => unreachable!("a lease is full or compact"),
        }
    }
}

impl Deref for LeaseCell {
    type Target = Lease;

    fn deref(&self) -> &Lease {
        self.full.get_or_init(|| self.restore())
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
