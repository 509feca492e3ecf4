//! What `tenure doctor` learns about the server.

use tenure_client::StoreFault;
use tenure_client::engine::Bytes;

use crate::cluster::Cluster;
use crate::error::MySqlError;
use crate::schema::TABLES;
use crate::table::{MySqlTable, bytes};

impl MySqlTable<'_> {
    /// Returns the version of the server, and what can cost locks: settings, a lack of connections, and backups of other tables.
    pub(crate) fn facts(&mut self) -> Result<Vec<(Bytes, Bytes)>, MySqlError> {
        let variables = [
            "version",
            "innodb_flush_log_at_trx_commit",
            "sync_binlog",
            "max_connections",
        ];
        let variables =
            variables.map(|name| format!("select '{name}', cast(@@global.{name} as char);"));
        let rows = self.query(format!(
            "{}select 'other_tables', count(*) from information_schema.tables
              where table_schema = database() and table_name not in {TABLES};
            show global status like 'Threads_connected'",
            variables.concat()
        ))?;
        let fact = |mut row| match (bytes(&mut row, 0)?, bytes(&mut row, 1)?) {
            (name, value) if *name == *b"Threads_connected" => {
                Some(("used_connections".into(), value))
            }
            fact => Some(fact),
        };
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

    /// Returns `false` if the server says that the user has no permission to delete rows. Deletes nothing.
    fn may_delete(&mut self) -> bool {
        let tables = ["tenure_locks", "tenure_holders", "tenure_queue"];
        let statements = tables.map(|table| format!("explain delete from {table} where false"));
        let result = self.query(statements.join(";"));
        !result.is_err_and(|error| error.fault == StoreFault::Denied)
    }
}
