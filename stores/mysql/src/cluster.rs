//! Clusters in which several nodes can accept writes.
//!
//! A row lock counts on one node only. If transactions on two nodes change the same row, the
//! cluster rolls one of them back. So each transaction that relies on the row of a lock must
//! [change](claim) it.

use mysql_async::Row;

use crate::sql::{list, value};

/// Selects the rows for [`Cluster::of`]. A `select` would fail on a server without these variables.
pub(crate) const FIND_CLUSTER: &str = "show variables where variable_name in
  ('wsrep_on', 'wsrep_provider', 'group_replication_group_name', 'group_replication_single_primary_mode')";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cluster {
    Galera,
    /// Group Replication with several primaries.
    Group,
}

impl Cluster {
    /// Reads the names and values of variables. `None` if only one server accepts writes.
    pub(crate) fn of(variables: &[(String, String)]) -> Option<Cluster> {
        let get = |name| {
            let found = variables.iter().find(|variable| variable.0 == name);
            found.map_or("", |(_, value)| value.as_str())
        };
        if get("wsrep_on") == "ON" && !matches!(get("wsrep_provider"), "" | "none") {
            return Some(Cluster::Galera);
        }
        let has_group = !get("group_replication_group_name").is_empty();
        (has_group && get("group_replication_single_primary_mode") == "OFF")
            .then_some(Cluster::Group)
    }

    pub(crate) fn of_rows(rows: &mut [Row]) -> Option<Cluster> {
        let variables = rows
            .iter_mut()
            .filter_map(|row| value(row, 0).zip(value(row, 1)));
        Cluster::of(&Vec::from_iter(variables))
    }

    /// Returns the name and the value of the fact for `tenure doctor`.
    pub(crate) fn fact(self) -> (&'static str, &'static str) {
        let name = match self {
            Cluster::Galera => "Galera",
            Cluster::Group => "Group Replication with several primaries",
        };
        ("several_writers", name)
    }

    /// Returns the statement that lets a session see all that other nodes have confirmed.
    ///
    /// Galera must not repeat statements itself. It would then forget that it has rolled back the
    /// earlier statements of the message, and confirm them.
    pub(crate) fn settings(self) -> &'static str {
        match self {
            Cluster::Galera => "set session wsrep_sync_wait = 7, wsrep_retry_autocommit = 0",
            Cluster::Group => "set session group_replication_consistency = 'BEFORE'",
        }
    }
}

/// Returns the statement that makes a transaction conflict with those of other nodes for these
/// keys, if `condition` is true. It moves the end of the note by a microsecond, which has no other
/// effect. Returns nothing for a single server.
pub(crate) fn claim<'a>(
    cluster: Option<Cluster>,
    keys: impl IntoIterator<Item = &'a [u8]>,
    condition: &str,
) -> String {
    if cluster.is_none() {
        return String::new();
    }
    format!(
        "update tenure_locks force index (primary) set note_until_us = note_until_us ^ 1 where name in ({}) and ({condition});",
        list(keys)
    )
}

/// Makes the statements of a transaction fail together. They must contain one `commit`.
///
/// A node can roll a transaction back between two statements of a message, and report that only
/// later. Without `autocommit`, the remaining statements form a new transaction. It lacks the
/// savepoint, so it does not reach the commit.
pub(crate) fn all_or_nothing(statements: &str) -> String {
    let statements = statements.replacen("commit", "release savepoint whole;commit", 1);
    format!("set session autocommit = 0;savepoint whole;{statements}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_settings_that_allow_several_writers_count() {
        let of = |variables: [(&str, &str); 2]| {
            Cluster::of(&variables.map(|(name, value)| (name.into(), value.into())))
        };
        let galera = |on, provider| of([("wsrep_on", on), ("wsrep_provider", provider)]);
        assert_eq!(galera("ON", "galera.so"), Some(Cluster::Galera));
        assert_eq!(galera("OFF", "galera.so").or(galera("ON", "none")), None);
        let group = |name, single| {
            of([
                ("group_replication_group_name", name),
                ("group_replication_single_primary_mode", single),
            ])
        };
        assert_eq!(group("a", "OFF"), Some(Cluster::Group));
        assert_eq!(group("a", "ON").or(group("", "OFF")), None);
    }
}
