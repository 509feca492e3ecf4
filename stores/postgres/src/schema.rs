//! Decides in which schema the tables are, and creates them. Clients that use different schemas do
//! not exclude each other.

use tenure_client::StoreFault;
use tokio_postgres::types::Type;

use crate::connection::Param;
use crate::error::PostgresError;
use crate::table::{CREATE_TABLES, PostgresTable, create_results, finish_tables};

/// Lets only one client create the tables at a time, because `create table if not exists` fails if
/// it runs twice at once. With `read committed`, the second client sees what the first one has
/// created.
const ONE_AT_A_TIME: &str = "set transaction isolation level read committed; select pg_advisory_xact_lock(7885632091244113779);";

/// Selects the schema that already has `tenure_locks`. Otherwise, an upgrade could create a second
/// table in another schema.
const USE_EXISTING_SCHEMA: &str =
    "select set_config('search_path', relnamespace::regnamespace::text, true)
    from pg_class where oid = to_regclass('tenure_locks');";

/// Continues as the owner of `tenure_locks`, or fails. A table with another owner would break that
/// owner's backups and migrations.
const BECOME_OWNER: &str = "select set_config('role', pg_get_userbyid(relowner), true) from pg_class where oid = to_regclass('tenure_locks');";

/// Fails if only other schemas have the tables. `crate::error` knows the code.
const REFUSE_SECOND_SET: &str = "do $$ declare others text := (select string_agg(relnamespace::regnamespace::text, ', ') from pg_class
      where relname = 'tenure_locks' and relkind in ('r', 'p') and relpersistence <> 't');
    begin if others is not null and to_regclass('tenure_locks') is null then
      raise sqlstate 'TN001' using message = 'the locks are in the schema ' || others || ', which this user does not search or may not use';
    end if; end $$;";

/// Fails while `pg_restore` runs, because it fails if a table exists already. `crate::error` knows
/// the code.
const REFUSE_DURING_RESTORE: &str = "do $$ begin
    if exists (select from pg_stat_activity where datname = current_database() and application_name = 'pg_restore') then
      raise undefined_table using message = 'the tables are missing, and pg_restore is running';
    end if; end $$;";

/// Fails if no schema of the search path exists.
const REFUSE_MISSING_SCHEMA: &str = "do $$ begin if current_schema() is null then
      raise invalid_schema_name using message = 'no schema has been selected';
    end if; end $$;";

/// Selects the schema in which the session finds the tables or would create them: as a name, and in
/// quotes. Also selects the search path.
const CURRENT: &str = "select name, '\"' || replace(name, '\"', '\"\"') || '\"', current_setting('search_path') from (select coalesce(
    (select nspname from pg_class c join pg_namespace n on n.oid = relnamespace where c.oid = to_regclass('tenure_locks')),
    current_schema(), '')::text as name) s";

/// Returns the schema of the tables, in quotes.
pub(crate) fn current(table: &PostgresTable<'_>) -> Result<Option<String>, PostgresError> {
    let rows = table.connection.query(table.timeout, CURRENT, Vec::new())?;
    Ok(rows.first().map(|row| row.get(1)))
}

/// Makes the session use this search path.
pub(crate) fn select(table: &PostgresTable<'_>, path: &str) -> Result<(), PostgresError> {
    let sql = "select set_config('search_path', $1, false)";
    let path: Param = (Box::new(path.to_owned()), Type::TEXT);
    table
        .connection
        .query(table.timeout, sql, vec![path])
        .map(drop)
}

/// Checks that the session has this search path already. A pooler gives each statement another
/// session, and may ignore `options`.
pub(crate) fn check_behind_pooler(
    table: &PostgresTable<'_>,
    path: &str,
) -> Result<(), PostgresError> {
    let rows = table.connection.query(table.timeout, CURRENT, Vec::new())?;
    let mut names = rows
        .iter()
        .flat_map(|row| (0..3).map(|column| row.get::<_, &str>(column)));
    let squash = |text: &str| text.replace([' ', '\\'], "");
    if names.any(|name| squash(name) == squash(path)) {
        return Ok(());
    }
    Err(PostgresError::advised(
        StoreFault::WrongSettings,
        format!("connect directly, or as a new user whose search_path is {path}"),
        "a pooler cannot select a schema",
    ))
}

/// Checks that a client that finds no tables has looked in the right schema. Otherwise, it would
/// report held locks as free.
pub(crate) fn check_without_tables(
    table: &PostgresTable<'_>,
    is_schema_named: bool,
) -> Result<(), PostgresError> {
    let check = second_set_check(is_schema_named);
    table
        .connection
        .message(table.timeout, format!("{check}{REFUSE_MISSING_SCHEMA}"))
        .map(drop)
}

/// Creates the tables that are missing. If another schema has tables already, the URL must have
/// named a schema.
pub(crate) fn create_tables(
    table: &PostgresTable<'_>,
    is_schema_named: bool,
) -> Result<(), PostgresError> {
    let check = second_set_check(is_schema_named);
    let create = format!(
        "{ONE_AT_A_TIME}{REFUSE_DURING_RESTORE}{check}{USE_EXISTING_SCHEMA}{CREATE_TABLES}"
    );
    let created = table.connection.message(table.timeout, create);
    created.map(drop).map_err(|error| match error.fault {
        StoreFault::Denied => {
            let advice = "create the tables as another user, with the SQL from `tenure schema` or \
                tenure_postgres::CREATE_TABLES";
            PostgresError::advised(StoreFault::Denied, advice, error.text)
        }
        _ => error,
    })
}

/// Adds the table for results to the tables of an earlier version. Returns whether that has worked.
pub(crate) fn create_results_table(table: &PostgresTable<'_>) -> bool {
    let create = concat!(create_results!(), finish_tables!("'tenure_results'"));
    let create = format!(
        "set local lock_timeout = 500;{ONE_AT_A_TIME}{REFUSE_DURING_RESTORE}{USE_EXISTING_SCHEMA}{BECOME_OWNER}{create}"
    );
    table.connection.message(table.timeout, create).is_ok()
}

fn second_set_check(is_schema_named: bool) -> &'static str {
    if is_schema_named {
        ""
    } else {
        REFUSE_SECOND_SET
    }
}
