//! What `tenure doctor` learns about the server.

use mysql_async::Row;
use tenure_client::StoreFault;
use tenure_client::engine::Bytes;

use crate::cluster::Cluster;
use crate::error::MySqlError;
use crate::schema::TABLES;
use crate::sql::bytes;
use crate::table::MySqlTable;

/// Counts the replicas. Only MariaDB tells this to every user.
pub(crate) const STANDBYS: &str =
    "show global status where variable_name = 'Slaves_connected' and value > 0";

/// Reads a name and a value.
pub(crate) fn fact(mut row: Row) -> Option<(Bytes, Bytes)> {
    let name = bytes(&mut row, 0)?;
    let name = match &*name {
        b"Threads_connected" => "used_connections".into(),
        b"Slaves_connected" => "standbys".into(),
        _ => name,
    };
    Some((name, bytes(&mut row, 1)?))
}

impl MySqlTable<'_> {
    /// Returns the version of the server, and what can cost locks: settings, a lack of connections,
    /// and backups of other tables.
    pub(crate) fn facts(&mut self) -> Result<Vec<(Bytes, Bytes)>, MySqlError> {
        let variables = [
            "version",
            "innodb_flush_log_at_trx_commit",
            "sync_binlog",
            "max_connections",
        ];
        let variables =
            variables.map(|name| format!("select '{name}', cast(@@global.{name} as char);"));
        let tables = TABLES.join(", ");
        let rows = self.query(format!(
            "{}select 'other_tables', count(*) from information_schema.tables
              where table_schema = database() and table_name not in ({tables});
            show global variables like 'log_bin';
            {STANDBYS}; show global status like 'Threads_connected'",
            variables.concat()
        ))?;
        let may_delete = if self.may_delete() { "yes" } else { "no" };
        let others = [
            ("may_delete", may_delete),
            ("encryption", self.connection.encryption),
        ];
        let others = others
            .into_iter()
            .chain(self.connection.cluster.map(Cluster::fact))
            .map(|(name, value)| (name.into(), value.into()));
        Ok(rows.into_iter().filter_map(fact).chain(others).collect())
    }

    /// Returns `false` if the server says that the user has no permission to delete rows. Deletes
    /// nothing.
    fn may_delete(&mut self) -> bool {
        let tables = ["tenure_locks", "tenure_holders", "tenure_queue"];
        let statements = tables.map(|table| format!("explain delete from {table} where false"));
        let result = self.query(statements.join(";"));
        !result.is_err_and(|error| error.fault == StoreFault::Denied)
    }
}
