//! Keeps tenants that share a table of records from getting each other's results.
//!
//! The tenant is in the label of a record, not in its key. So clients that know no tenants still
//! find the record, and so do two services whose paths differ: neither repeats the work.

use crate::types::error::Error;
use crate::types::escape::escape;
use crate::work::results::record::Record;

/// Separates the host from the tenant in a label.
const MARK: &str = " schema=";

/// The schemas in which a transaction finds its tables, in their order and separated by commas. On
/// MySQL, that is the current database.
#[derive(Debug, PartialEq, Eq)]
pub struct Tenant(pub Vec<u8>);

impl Tenant {
    /// Returns what follows the host in the label of a record.
    pub(super) fn label(&self) -> String {
        format!("{MARK}{}", self.text())
    }

    /// Checks that the record is not that of another tenant. Schemas that only one of two paths
    /// has at its end make no difference, because they hide no table of the other.
    ///
    /// # Errors
    /// [`Error::Misconfigured`], because a consumer would acknowledge its message after `NoResult`.
    pub fn check(&self, record: &Record) -> Result<(), Error> {
        let Some((_, other)) = record.label().and_then(|label| label.split_once(MARK)) else {
            return Ok(());
        };
        let own = self.text();
        let mut schemas = own.split(',').zip(other.split(','));
        if schemas.all(|(own, other)| own == other) {
            return Ok(());
        }
        Err(Error::invalid_input(format!(
            "the work of this name has already run with the schemas {other:?}, but this \
             transaction has {own:?}; it did not run again, and its result may be another tenant's"
        )))
    }

    /// Returns the error for work that has selected another tenant.
    pub fn switched(&self) -> Error {
        Error::invalid_input(format!(
            "the work of once has left the database {:?}, and was undone; select the tenant \
             before the call",
            self.text()
        ))
    }

    fn text(&self) -> String {
        escape(&String::from_utf8_lossy(&self.0))
    }
}
