//! Refuses tables in which row-level security hides rows. The server does that without an error, so
//! a held lock would look free, and finished work would run again.

use tenure_client::StoreFault;

use crate::error::PostgresError;
use crate::table::PostgresTable;

const RESULTS: &str = "tenure_results";

/// Selects the tables without a policy that lets this user read, update and delete all rows, or with
/// one that restricts them. The role 0 is `public`.
const HIDDEN_TABLES: &str = "select distinct name::text
    from unnest(array['tenure_locks', 'tenure_holders', 'tenure_queue', 'tenure_results']) name,
      unnest(array['r', 'w', 'd']) command, lateral (
      select bool_or(polpermissive and condition = 'true') admits, bool_or(not polpermissive and condition <> 'true') restricts
      from pg_policy, pg_get_expr(polqual, polrelid) condition
      where polrelid = to_regclass(name) and polcmd::text in ('*', command)
        and exists (select from unnest(polroles) id where id = 0 or pg_has_role(nullif(id, 0), 'usage'))) policies
    where row_security_active(to_regclass(name)::oid) and (admits is not true or restricts)
      and has_table_privilege(to_regclass(name), case command when 'r' then 'select' when 'w' then 'update' else 'delete' end)
    order by 1";

/// Returns nothing for a user who may not read the policies, because nothing is known then.
pub(crate) fn hidden_tables(table: &PostgresTable<'_>) -> Result<Vec<String>, PostgresError> {
    match table.query(HIDDEN_TABLES) {
        Err(error) if error.fault == StoreFault::Denied => Ok(Vec::new()),
        rows => Ok(rows?
            .iter()
            .filter_map(|row| row.get(0))
            .map(String::from)
            .collect()),
    }
}

/// Fails if locks are hidden. Returns whether results are, without which locks still work.
pub(crate) fn check_locks(table: &PostgresTable<'_>) -> Result<bool, PostgresError> {
    let hidden = hidden_tables(table)?;
    if hidden.iter().any(|name| name != RESULTS) {
        return Err(refusal(StoreFault::Denied, &hidden.join(", ")));
    }
    Ok(!hidden.is_empty())
}

pub(crate) fn check_results(table: &PostgresTable<'_>) -> Result<(), PostgresError> {
    match check_locks(table)? {
        true => Err(refusal(StoreFault::ResultsDenied, RESULTS)),
        false => Ok(()),
    }
}

fn refusal(fault: StoreFault, tables: &str) -> PostgresError {
    let advice = "let a policy with `using (true)` admit only this user, and no other restrict it: \
        see docs/postgres.md#schemas";
    let text = format!("row-level security can hide rows of {tables} from this user");
    PostgresError::advised(fault, advice, text)
}
