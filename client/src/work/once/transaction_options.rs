//! The options of `once` in a database transaction.

use crate::work::results::keep::Keep;

/// The options of `once` in a transaction. Pass them in place of `keep`.
///
/// ```
/// # use tenure_client as tenure;
/// use std::time::Duration;
/// use tenure::TransactionOnceOptions;
///
/// let options = TransactionOnceOptions::new(Duration::from_hours(24)).tenant("acme");
/// ```
#[derive(Clone, Debug)]
#[must_use]
#[cfg_attr(
    not(feature = "system"),
    allow(dead_code, reason = "only databases read them")
)]
pub struct TransactionOnceOptions {
    pub(crate) keep: Keep,
    pub(crate) tenant: Option<String>,
}

impl TransactionOnceOptions {
    /// Returns options that keep the result for this duration or period.
    pub fn new(keep: impl Into<Keep>) -> TransactionOnceOptions {
        TransactionOnceOptions {
            keep: keep.into(),
            tenant: None,
        }
    }

    /// Names the tenant, so that its results stay its own if its schema or database gets another
    /// name. By default, the search path or the current database identifies it.
    ///
    /// Each tenant needs its own name, of 1 to 1,024 bytes, and must keep it. A name also gets the
    /// older records of the database with that name, or of a path that begins with it. So if records
    /// exist, use their path up to the tenant's own schema, without spaces. With `v1,acme`, the
    /// records from `v1, acme, public` stay valid under `v2, acme, public`.
    pub fn tenant(mut self, name: impl Into<String>) -> TransactionOnceOptions {
        self.tenant = Some(name.into());
        self
    }
}

impl<K: Into<Keep>> From<K> for TransactionOnceOptions {
    fn from(keep: K) -> TransactionOnceOptions {
        TransactionOnceOptions::new(keep)
    }
}
