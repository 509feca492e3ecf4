//! Decides in which schema the tables are, and creates them. Clients that use different schemas do
//! not exclude each other.

use tenure_client::internal::search_path;
use tenure_client::{DatabaseUrl, StoreFault};

use crate::error::{self, PostgresError};
use crate::message::bytes;
use crate::table::{
    CREATE_TABLES, GREETING, Greeting, PostgresTable, create_results, finish_tables,
    schema_of_locks,
};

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

/// Selects a row if several schemas have the tables.
const SECOND_SET: &str = "select 1 from pg_class
    where relname = 'tenure_locks' and relkind in ('r', 'p') and relpersistence <> 't' offset 1";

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

/// Selects the schema for a new connection, and reads the greeting there. `known` is the schema of
/// an earlier connection.
pub(crate) fn select(
    table: &PostgresTable<'_>,
    url: &DatabaseUrl,
    known: Option<&str>,
) -> Result<Greeting, PostgresError> {
    let is_pooled = table.connection.is_pooled_sql();
    // Behind a pooler, the path ends with this message, so that the application never gets it.
    let set_path = |path: &str| {
        let (.., path) = bytes("", Some(path.as_bytes()));
        format!("select set_config('search_path', convert_from({path}, 'UTF8'), {is_pooled})")
    };
    let greet_after =
        |sql: String| table.read_greeting(&table.query(&format!("{sql};{GREETING}"))?);

    let greeting = if let Some(path) = known.or(url.setting("search_path")) {
        greet_after(set_path(path))?
    } else if let Some(path) = search_path(url) {
        // The server applies `options` itself, but a pooler may ignore them.
        let set_path = set_path(&path.replace('\\', ""));
        greet_after(format!("{set_path} where {is_pooled}"))?
    } else {
        match greet_without_a_path(table)? {
            (greeting, None) => greeting,
            (_, Some(default)) => greet_after(set_path(&default))?,
        }
    };
    if table.connection.is_pooled(greeting.process) {
        table.connection.set_pooled(greeting.schema.as_deref());
    }
    Ok(greeting)
}

/// Reads the greeting with the session's path. If only the user's default path has the locks, also
/// returns their schema.
///
/// The two paths differ only behind a pooler. The session's may come from the pooler's settings, or
/// from an application. So it counts only if no other schema has locks.
fn greet_without_a_path(
    table: &PostgresTable<'_>,
) -> Result<(Greeting, Option<String>), PostgresError> {
    let results = table.query_all(&format!(
        "{GREETING}; select {} from set_config('search_path', null, true) where {}",
        schema_of_locks!(),
        table.connection.is_pooled_sql()
    ))?;
    let [greeting, default] = &results[..] else {
        return Err(error::closed());
    };
    let greeting = table.read_greeting(greeting)?;
    let Some(row) = default.first() else {
        return Ok((greeting, None));
    };
    let default = row.get(0);
    if !greeting.has_locks_table {
        return Ok((greeting, default.map(String::from)));
    }
    if default != greeting.schema.as_deref() && !table.query(SECOND_SET)?.is_empty() {
        return Err(PostgresError::advised(
            StoreFault::WrongSettings,
            "add schema=NAME to the URL, with the schema that the other clients use",
            "several schemas have locks, and somebody has changed the search path of the pooler's session",
        ));
    }
    Ok((greeting, None))
}

/// Checks that a client that finds no tables has looked in the right schema. Otherwise, it would
/// report held locks as free.
pub(crate) fn check_without_tables(
    table: &PostgresTable<'_>,
    is_schema_named: bool,
) -> Result<(), PostgresError> {
    let check = second_set_check(is_schema_named);
    table
        .query(&format!("{check}{REFUSE_MISSING_SCHEMA}"))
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
    table.query(&create).map(drop).map_err(|error| match error.fault {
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
    table.query(&create).is_ok()
}

fn second_set_check(is_schema_named: bool) -> &'static str {
    if is_schema_named {
        ""
    } else {
        REFUSE_SECOND_SET
    }
}
