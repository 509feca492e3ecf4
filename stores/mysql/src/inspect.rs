//! Reads who holds locks.

use std::collections::{HashMap, HashSet};

use tenure_client::engine::{Bytes, KeyInfo};

use crate::error::MySqlError;
use crate::key_row::{MySqlKeyRow, Select};
use crate::sql::{NOW, bytes, list, unsigned};
use crate::table::MySqlTable;

/// Returns the state of each of these keys that has a row.
pub(crate) fn keys(
    table: &mut MySqlTable<'_>,
    keys: &[Bytes],
) -> Result<HashMap<Bytes, KeyInfo>, MySqlError> {
    // Only shared locks have their holders in `tenure_holders`, so it is read only for them.
    let distinct_keys: HashSet<&[u8]> = keys.iter().map(|key| &**key).collect();
    let mut found = HashMap::new();
    let mut shared_keys = Vec::new();
    for state in table.states(Select::ROW.of(distinct_keys))? {
        if state.is_shared() {
            shared_keys.push(state.key);
        } else {
            found.insert(state.key.clone(), without_shares(state));
        }
    }
    if shared_keys.is_empty() {
        return Ok(found);
    }

    // A lock may have changed hands by now. So one statement reads its row again, with its shares.
    let rows = table.query(format!(
        "select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, {NOW} as now_us, holder.token as holder_token
          from tenure_locks lock_row left join tenure_holders holder
            on holder.name = lock_row.name and left(lock_row.token, 1) = '*' and holder.until_us > {NOW}
          where lock_row.name in ({})",
        list(shared_keys)
    ))?;
    for mut row in rows {
        let share = bytes(&mut row, "holder_token");
        let state = MySqlKeyRow::of(row);
        let entry = found.entry(state.key.clone());
        let info = entry.or_insert_with(|| without_shares(state));
        info.tokens.extend(share);
    }
    Ok(found)
}

fn without_shares(state: MySqlKeyRow) -> KeyInfo {
    let mut info = KeyInfo {
        fence: (state.fence > 0).then(|| unsigned(state.fence)),
        remaining: None,
        tokens: Vec::new(),
    };
    if state.is_held() {
        info.remaining = state.remaining();
        if !state.is_shared() {
            info.tokens = Vec::from_iter(state.token);
        }
    }
    info
}
