//! Keeps tenants that share a table of records from getting each other's results.
//!
//! The tenant is in the label of a record, not in its key. So clients that know no tenants still
//! find the record, and so do two services whose paths differ: neither repeats the work.
//!
//! A label ends with the caller's name for the tenant, if any, and then with the path.

use percent_encoding::percent_decode_str;

use crate::types::error::Error;
use crate::types::escape::escape;

const NAME_MARK: &str = " tenant=";
const PATH_MARK: &str = " schema=";

/// The schemas in which a transaction finds its tables, in their order and separated by commas. On
/// MySQL, that is the current database.
#[derive(Debug, PartialEq, Eq)]
pub struct Tenant(pub Vec<u8>);

impl Tenant {
    /// Returns whether the paths are equal, apart from schemas that only one has at its end. Those
    /// hide no table of the other.
    pub fn matches(&self, other: &Tenant) -> bool {
        let is_comma = |byte: &u8| *byte == b',';
        let mut schemas = self.0.split(is_comma).zip(other.0.split(is_comma));
        schemas.all(|(own, other)| own == other)
    }

    /// Returns the error for a record with the path `other`. It is [`Error::Misconfigured`], because
    /// a consumer would acknowledge its message after `NoResult`.
    pub fn refuse(&self, other: &Tenant) -> Error {
        Error::invalid_input(format!(
            "the work of this name has already run with the schemas {:?}, but this transaction has \
             {:?}; it did not run again, and its result may be another tenant's. For one tenant \
             whose schemas were renamed, see TransactionOnceOptions::tenant",
            other.text(),
            self.text()
        ))
    }

    /// Returns the error for work that has selected another tenant.
    pub fn switched(&self) -> Error {
        Error::invalid_input(format!(
            "the work of once has left the tenant {:?}, and was undone; select the tenant before \
             the call",
            self.text()
        ))
    }

    /// Returns what follows the host in the label of a record.
    pub(super) fn label(&self, name: Option<&str>) -> String {
        let name = name.map_or_default(|name| format!("{NAME_MARK}{}", escape_name(name)));
        format!("{name}{PATH_MARK}{}", self.text())
    }

    /// Returns the path in the label of a record, unless a name or the paths show that it is this
    /// tenant's.
    ///
    /// # Errors
    /// If the caller or the record names a tenant, and the two do not match.
    pub(super) fn other_path(
        &self,
        name: Option<&str>,
        label: &str,
    ) -> Result<Option<Tenant>, Error> {
        let Some((start, path)) = label.split_once(PATH_MARK) else {
            return Ok(None);
        };
        let other = Tenant(percent_decode_str(path).collect());
        match (name, start.split_once(NAME_MARK)) {
            (Some(name), Some((_, other))) if escape_name(name) == other => Ok(None),
            (Some(name), Some((_, other))) => Err(Error::invalid_input(format!(
                "the work of this name has already run for the tenant {other:?}, not for \
                 {name:?}; it did not run again. Give each tenant's work its own name"
            ))),
            (Some(name), None)
                if name.len() <= other.0.len() && Tenant(name.into()).matches(&other) =>
            {
                Ok(None)
            }
            _ if self.matches(&other) => Ok(None),
            // Names are for tenants whose schemas may look alike.
            (Some(_), None) | (None, Some(_)) => Err(self.refuse(&other)),
            (None, None) => Ok(Some(other)),
        }
    }

    fn text(&self) -> String {
        escape(&String::from_utf8_lossy(&self.0))
    }
}

/// Without `=`, a name contains no mark.
fn escape_name(name: &str) -> String {
    escape(name).replace('=', "%3D")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a caller gets a record. Each has a path, and perhaps a name.
    fn is_own(writer: (&str, Option<&str>), reader: (&str, Option<&str>)) -> bool {
        let label = format!("host{}", Tenant(writer.0.into()).label(writer.1));
        Tenant(reader.0.into()).other_path(reader.1, &label) == Ok(None)
    }

    #[test]
    fn names_decide_if_both_have_one_and_paths_otherwise() {
        for name in ["acme", "a schema=v2", "a tenant=b\n%3D"] {
            assert!(is_own(("v1", Some(name)), ("v2", Some(name))));
            assert!(!is_own(("v1", Some(name)), ("v1", Some("a"))));
            for (first, second) in [(Some(name), None), (None, Some(name))] {
                assert!(is_own(("v:1,public", first), ("v:1", second)));
                assert!(!is_own(("v1,public", first), ("v2,public", second)));
            }
        }
    }

    #[test]
    fn name_stands_for_the_start_of_the_path_of_a_record_without_one() {
        assert!(is_own(("v1,public", None), ("v2,public", Some("v1"))));
        assert!(is_own(("v1,a,public", None), ("v2,a", Some("v1,a"))));
        assert!(!is_own(("v1,b,public", None), ("v2,a", Some("v1,a"))));
        assert!(!is_own(("v1", None), ("v2,a", Some("v1,a"))));
        assert!(!is_own(("v10,public", None), ("v2,public", Some("v1"))));
    }
}
