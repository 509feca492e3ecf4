//! What `once` in a database transaction has in common on all databases. It has no client, so it
//! uses the default prefix and label.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::UNIX_EPOCH;

use tenure_core::store::Bytes;

use super::tenant::Tenant;
use super::transaction_options::TransactionOnceOptions;
use crate::MAX_NAME_LENGTH;
use crate::config::Config;
use crate::os::host::host_label;
use crate::types::error::Error;
use crate::types::outcome::{Once, Origin};
use crate::work::results::attempt::Attempt;
use crate::work::results::record::{Record, Terms};
use crate::work::results::value::Value;

/// One call of `once` in a transaction.
#[derive(Debug)]
pub struct InTransaction {
    /// The name of the work.
    pub name: Box<[u8]>,
    /// The key of the record.
    pub key: Vec<u8>,
    /// A name for the savepoint before the work. No other running call has it, because the work
    /// may call `once` too.
    pub savepoint: String,
    /// The HTTP request that limits the wait for another transaction. Other callers have no limit.
    pub attempt: Option<Arc<Attempt>>,
    _number: CallNumber,
    terms: Terms,
    tenant_name: Option<String>,
}

impl InTransaction {
    /// Checks the arguments, and decides to which period the call belongs.
    ///
    /// # Errors
    /// [`Error::Misconfigured`] if the name or an option is not valid.
    pub fn new(name: &[u8], options: TransactionOnceOptions) -> Result<InTransaction, Error> {
        if let Some(tenant) = &options.tenant
            && !(1..=MAX_NAME_LENGTH).contains(&tenant.len())
        {
            let text = format!("the name of a tenant must have 1 to {MAX_NAME_LENGTH} bytes");
            return Err(Error::invalid_input(text));
        }
        let number = CallNumber::take();
        Ok(InTransaction {
            name: name.into(),
            key: Config::in_memory().key(name)?,
            savepoint: format!("tenure_once_{}", number.0),
            _number: number,
            terms: Terms::new(&options.keep, unix_ms())?,
            attempt: options.keep.attempt,
            tenant_name: options.tenant,
        })
    }

    /// Returns the stored record if it keeps the work from running.
    pub fn done(&self, stored: Option<Vec<u8>>) -> Option<Record> {
        let record = stored.map(|bytes| Record::parse(bytes.into()));
        record.filter(|record| self.terms.is_met_by(record))
    }

    /// Returns the path of the record, unless that is known to be the tenant's own.
    ///
    /// # Errors
    /// [`Error::Misconfigured`] if the caller or the record names a tenant, and the two do not match.
    pub fn other_path(&self, tenant: &Tenant, record: &Record) -> Result<Option<Tenant>, Error> {
        tenant.other_path(
            self.tenant_name.as_deref(),
            record.label().unwrap_or_default(),
        )
    }

    /// Call this before the work.
    pub fn begin_work(&self) {
        self.attempt.iter().for_each(|it| it.begin_work());
    }

    /// Returns the record of a success, and for how many microseconds to keep it.
    pub fn success(&self, tenant: &Tenant, value: &impl Value) -> (Bytes, i64) {
        let label = host_label() + &tenant.label(self.tenant_name.as_deref());
        let (record, keep) = self.terms.success(&label, unix_ms(), value);
        (record, keep.as_micros() as i64)
    }

    /// Returns the result of a call that has run the work and stored its record.
    pub fn ran<T>(value: T) -> Once<T> {
        Once {
            value,
            origin: Origin::Ran,
        }
    }
}

/// A number that no other running call has. Numbers are reused, because servers keep statistics for
/// each name of a savepoint, and have room for only a few thousand.
///
/// A cancelled call leaves its savepoint behind. A new one with the same name hides it.
#[derive(Debug)]
struct CallNumber(u64);

impl CallNumber {
    fn take() -> CallNumber {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let reused = free_numbers().pop();
        CallNumber(reused.unwrap_or_else(|| NEXT.fetch_add(1, Ordering::Relaxed)))
    }
}

impl Drop for CallNumber {
    fn drop(&mut self) {
        free_numbers().push(self.0);
    }
}

fn free_numbers() -> MutexGuard<'static, Vec<u64>> {
    static FREE: Mutex<Vec<u64>> = Mutex::new(Vec::new());
    FREE.lock().unwrap_or_else(PoisonError::into_inner)
}

fn unix_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use super::*;

    #[test]
    fn savepoints_have_only_as_many_names_as_calls_run_at_once() {
        let call = || InTransaction::new(b"a", Duration::from_mins(1).into()).unwrap();
        let mut names = BTreeSet::new();
        for _ in 0..1_300 {
            let [outer, inner] = [call(), call()];
            assert_ne!(outer.savepoint, inner.savepoint);
            names.extend([outer.savepoint, inner.savepoint]);
        }
        assert_eq!(names.len(), 2);
    }
}
