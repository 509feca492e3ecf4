//! Shares state between clients that replace each other, as in a loop that disconnects between its
//! runs.

use std::any::Any;
use std::sync::{Arc, Mutex, PoisonError};

use crate::types::debug::opaque_debug;

/// What the earlier clients have learnt: one value of each type.
#[derive(Clone, Default)]
pub(crate) struct Succession(Arc<Mutex<Vec<Arc<dyn Any + Send + Sync>>>>);

impl Succession {
    pub(crate) fn get<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = all.iter().find_map(|it| Arc::clone(it).downcast().ok());
        known.unwrap_or_else(|| {
            let new = Arc::<T>::default();
            all.push(new.clone());
            new
        })
    }
}

opaque_debug! { Succession }
