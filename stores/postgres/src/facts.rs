//! Reads the facts about the server and the tables that `tenure doctor` checks. The tables may be
//! missing.

use tenure_client::engine::Bytes;
use tokio_postgres::SimpleQueryRow;

use crate::error::PostgresError;
use crate::row_security;
use crate::table::PostgresTable;

/// Selects settings that matter for locks, and the state of the tables. A fact that does not apply
/// is null.
const FACTS: &str = "with t as (select to_regclass(name) id from unnest(array['tenure_locks', 'tenure_holders', 'tenure_queue']) name)
    select name, setting from pg_settings where name in ('server_version', 'synchronous_commit', 'fsync', 'full_page_writes',
      'synchronous_standby_names', 'statement_timeout', 'max_connections', 'superuser_reserved_connections')
    union all select 'used_connections', sum(numbackends)::text from pg_stat_database
    union all select 'has_tables', case when count(id) = 3 then 'yes' else 'no' end from t
    union all select 'schema', relnamespace::regnamespace::text from pg_class where oid = to_regclass('tenure_locks')
    union all select 'table_bytes', pg_total_relation_size(to_regclass('tenure_locks'))::text
    union all select 'other_schemas', string_agg(relnamespace::regnamespace::text, ', ') from pg_class
      where relname = 'tenure_locks' and oid <> to_regclass('tenure_locks')
    union all select 'open_to_anon', string_agg(relnamespace::regnamespace::text || '.' || relname, ', ' order by relname) from pg_class c, pg_roles anon
      where c.oid in (select id from t union all select to_regclass('tenure_results'))
        and rolname = 'anon' and anon.oid <> relowner and not relrowsecurity and has_schema_privilege(anon.oid, relnamespace, 'usage')
        and has_table_privilege(anon.oid, c.oid, 'select, insert, update, delete')
    union all select 'may_delete', case when bool_and(has_table_privilege(id, 'delete')) then 'yes' else 'no' end from t";

/// Selects the publications that cover the tables, or would cover them. `$more` is a further
/// condition for the publication `p`.
macro_rules! publications {
    ($more:literal) => {
        concat!(
            "select 'publications', string_agg(pubname, ', ' order by pubname) from pg_publication p where puballtables
              or p.oid in (select prpubid from pg_publication_rel where prrelid = to_regclass('tenure_locks'))",
            $more
        )
    };
}

const PUBLICATIONS: &str = publications!("");
/// Since PostgreSQL 15, a publication can cover a schema.
const PUBLICATIONS_SINCE_15: &str = publications!(
    " or p.oid in (select pnpubid from pg_publication_namespace where pnnspid = coalesce(
      (select relnamespace from pg_class where oid = to_regclass('tenure_locks')), (select oid from pg_namespace where nspname = current_schema())))"
);

/// Selects a row if commits wait for a synchronous standby that is missing or silent. For most
/// users, `sync_state` is null.
///
/// The server shows only when a statement began, not when its commit did. So only the messages of
/// Tenure count, which are short: a long statement of the application is old during every commit.
const STANDBY: &str = "select 'synchronous_standby', 'missing' where current_setting('synchronous_standby_names') <> ''
    and current_setting('synchronous_commit') not in ('off', 'local')
    and (not exists (select from pg_stat_replication where coalesce(sync_state, 'sync') in ('sync', 'quorum'))
      or exists (select from pg_stat_activity where wait_event = 'SyncRep' and query_start < now() - interval '500 ms'
        and query ~ '^(set transaction .*force_generic_plan;)?set local lock_timeout = [0-9]+;'))";

/// Selects the number of standbys, if there are any. A subscriber of logical replication has a
/// database.
pub(crate) const STANDBYS: &str =
    "select 'standbys', count(*)::text from pg_stat_replication join pg_stat_activity a using (pid)
    where a.datid is null having count(*) > 0";

/// Returns whether commits wait for a synchronous standby that is missing or silent.
pub(crate) fn lacks_standby(table: &PostgresTable<'_>) -> Result<bool, PostgresError> {
    Ok(!table.query(STANDBY)?.is_empty())
}

pub(crate) fn read(table: &PostgresTable<'_>) -> Result<Vec<(Bytes, Bytes)>, PostgresError> {
    let publications = if table.greet()?.version >= 150_000 {
        PUBLICATIONS_SINCE_15
    } else {
        PUBLICATIONS
    };
    let mut rows = table.query(FACTS)?;
    rows.extend(table.query(publications)?);
    rows.extend(table.query(STANDBY)?);
    rows.extend(table.query(STANDBYS)?);

    let text = |row: &SimpleQueryRow, column: usize| row.get(column).map(Bytes::from);
    let facts = rows.iter().filter_map(|row| text(row, 0).zip(text(row, 1)));
    let hidden = row_security::hidden_tables(table)?.join(", ");
    let hidden = (!hidden.is_empty()).then(|| ("hidden_tables".into(), hidden.as_str().into()));
    Ok(facts.chain(hidden).collect())
}
