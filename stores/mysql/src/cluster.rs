//! Clusters in which several nodes can accept writes.
//!
//! A row lock counts on one node only. If transactions on two nodes change the same row, the
//! cluster rolls one of them back. So each transaction that relies on the row of a lock must
//! [change](claim) it.

use mysql_async::Row;

use crate::sql::{list, value};

/// Selects the rows for [`Cluster::of`] and [`settings`]. A `select` would fail on a server without
/// these variables.
pub(crate) const FIND_CLUSTER: &str = "show variables where variable_name in
  ('wsrep_on', 'wsrep_provider', 'group_replication_group_name', 'group_replication_single_primary_mode', 'group_replication_consistency')";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cluster {
    Galera,
    /// Group Replication with several primaries.
    Group,
}

impl Cluster {
    /// Reads the names and values of variables. `None` if only one server accepts writes.
    pub(crate) fn of(variables: &[(String, String)]) -> Option<Cluster> {
        let get = |name| value_of(variables, name);
        if get("wsrep_on") == "ON" && !matches!(get("wsrep_provider"), "" | "none") {
            return Some(Cluster::Galera);
        }
        let has_group = !get("group_replication_group_name").is_empty();
        (has_group && get("group_replication_single_primary_mode") == "OFF")
            .then_some(Cluster::Group)
    }

    pub(crate) fn of_rows(rows: &mut [Row]) -> Option<Cluster> {
        Cluster::of(&read_variables(rows))
    }

    /// Returns the name and the value of the fact for `tenure doctor`.
    pub(crate) fn fact(self) -> (&'static str, &'static str) {
        let name = match self {
            Cluster::Galera => "Galera",
            Cluster::Group => "Group Replication with several primaries",
        };
        ("several_writers", name)
    }
}

/// Returns the names and values in the rows of [`FIND_CLUSTER`].
pub(crate) fn read_variables(rows: &mut [Row]) -> Vec<(String, String)> {
    rows.iter_mut()
        .filter_map(|row| value(row, 0).zip(value(row, 1)))
        .collect()
}

fn value_of<'a>(variables: &'a [(String, String)], name: &str) -> &'a str {
    let found = variables.iter().find(|variable| variable.0 == name);
    found.map_or("", |(_, value)| value.as_str())
}

/// Returns the statement that lets a session see all that other nodes have confirmed, if it needs
/// one.
pub(crate) fn settings(variables: &[(String, String)]) -> Option<&'static str> {
    let get = |name| value_of(variables, name);
    let has_group = !get("group_replication_group_name").is_empty();
    match Cluster::of(variables) {
        // With `wsrep_dirty_reads`, reads and transactions would ignore `wsrep_sync_wait`.
        //
        // Galera must not repeat statements itself. It would then forget that it has rolled back
        // the earlier statements of the message, and confirm them.
        Some(Cluster::Galera) => Some(
            "set session wsrep_sync_wait = 7, wsrep_dirty_reads = 0, wsrep_retry_autocommit = 0",
        ),
        Some(Cluster::Group) => Some("set session group_replication_consistency = 'BEFORE'"),
        // This is the default of MySQL 8.0. In a planned switch, the new primary then accepts
        // writes before it has applied all those of the old one (rule S20).
        None if has_group && get("group_replication_consistency") == "EVENTUAL" => {
            Some("set session group_replication_consistency = 'BEFORE_ON_PRIMARY_FAILOVER'")
        }
        None => None,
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

    #[test]
    fn session_waits_for_the_backlog_of_a_new_single_primary() {
        let of = |group: &str, consistency: &str| {
            let variables = [
                ("group_replication_group_name", group),
                ("group_replication_single_primary_mode", "ON"),
                ("group_replication_consistency", consistency),
            ];
            settings(&variables.map(|(name, value)| (name.into(), value.into())))
        };
        assert!(of("a", "EVENTUAL").unwrap().contains("PRIMARY_FAILOVER"));
        assert_eq!(of("a", "AFTER").or(of("", "EVENTUAL")), None);
    }
}
