//! The statements for session locks. Each is a PL/SQL block with one part for each lock.
//!
//! A user lock of `DBMS_LOCK` has the same name on every instance. The server releases it when its
//! session ends.
//! <https://docs.oracle.com/en/database/oracle/oracle-database/18/arpls/DBMS_LOCK.html>

use oracledb::{Connection, DB_TYPE_NUMBER, DB_TYPE_VARCHAR, Error, Row, ToDbValue};

/// The results of `DBMS_LOCK.REQUEST` and `DBMS_LOCK.RELEASE`.
pub(crate) const SUCCESS: i32 = 0;
pub(crate) const TIMEOUT: i32 = 1;
/// For a request, the session holds the lock already. For a release, it does not hold it.
pub(crate) const NO_CHANGE: i32 = 4;

/// The largest number of locks in one block.
pub(crate) const MAX_LOCKS: usize = 50;

/// Returns the handle of each name. The server writes a row for each, and commits.
pub(crate) fn allocate(connection: &Connection, names: &[&str]) -> Result<Vec<String>, Error> {
    let part = "sys.dbms_lock.allocate_unique(:n#, h); :h# := h;";
    let row = execute(connection, part, names, &[&DB_TYPE_VARCHAR])?;
    (0..names.len()).map(|at| row.get(at)).collect()
}

/// Requests each lock, and waits for it for this many seconds. Returns the handle and the status of
/// each.
pub(crate) fn request(
    connection: &Connection,
    names: &[&str],
    seconds: u64,
) -> Result<Vec<(String, i32)>, Error> {
    let part = "sys.dbms_lock.allocate_unique(:n#, h); :h# := h; \
        :r# := sys.dbms_lock.request(lockhandle => h, lockmode => 6, timeout => :t#, release_on_commit => false);";
    let others: [&dyn ToDbValue; 3] = [&DB_TYPE_VARCHAR, &DB_TYPE_NUMBER, &seconds];
    let row = execute(connection, part, names, &others)?;
    let result = |at: usize| Ok((row.get(2 * at)?, row.get(2 * at + 1)?));
    (0..names.len()).map(result).collect()
}

/// Releases each lock, and returns its status.
pub(crate) fn release(connection: &Connection, handles: &[&str]) -> Result<Vec<i32>, Error> {
    let part = "s := sys.dbms_lock.release(lockhandle => :h#); :r# := s;";
    let row = execute(connection, part, handles, &[&DB_TYPE_NUMBER])?;
    (0..handles.len()).map(|at| row.get(at)).collect()
}

/// Requests each lock in the weakest mode that conflicts with a holder, and releases it if it was
/// free. Returns the status of each request. The views that show locks would need further
/// privileges.
pub(crate) fn probe(connection: &Connection, handles: &[&str]) -> Result<Vec<i32>, Error> {
    let part = "s := sys.dbms_lock.request(lockhandle => :h#, lockmode => 2, timeout => 0); :r# := s; \
        if s = 0 then s := sys.dbms_lock.release(lockhandle => :h#); end if;";
    let row = execute(connection, part, handles, &[&DB_TYPE_NUMBER])?;
    (0..handles.len()).map(|at| row.get(at)).collect()
}

/// Executes `part` for each input, with its position in place of `#`. The input is the first
/// parameter of its part, and `others` are the remaining ones. Returns the output parameters.
fn execute(
    connection: &Connection,
    part: &str,
    inputs: &[&str],
    others: &[&dyn ToDbValue],
) -> Result<Row, Error> {
    let mut sql = "declare h varchar2(128); s integer; begin".to_owned();
    let mut parameters: Vec<&dyn ToDbValue> = Vec::new();
    for (at, input) in inputs.iter().enumerate() {
        sql.extend(["\n", &part.replace('#', &at.to_string())]);
        parameters.push(input);
        parameters.extend(others);
    }
    let mut result = connection.execute(&(sql + "\nend;"), &parameters)?;
    Ok(result.out_bind_data())
}
