//! Deletes rows that are no longer needed. By then, the clock yields higher fencing tokens than the
//! deleted ones.
//!
//! Each sweep reads about 100 random pages of each table. So it takes the same short time for
//! tables of any size, and clients need not agree on where to continue. These pages hold several
//! times as many rows as the commands between two sweeps can add.

use std::time::Duration;

use crate::connection::PostgresConnection;
use crate::message::Message;
use crate::table::{day, now};

/// How many commands are executed between two sweeps.
pub(crate) const EVERY: usize = 1_000;

/// Deletes the rows in which `$time` is more than `$age` ago.
macro_rules! sweep {
    ($table:literal, $time:literal, $age:expr) => {
        concat!(
            "delete from ",
            $table,
            " where ctid = any (array(select ctid from ",
            $table,
            " tablesample system (100.0 * 819200 / greatest(pg_relation_size('",
            $table,
            "'), 819200)) where ",
            $time,
            " < (select ",
            now!(),
            " - ",
            $age,
            ") for update skip locked))"
        )
    };
}

const SKIP_DISK: &str = "set local synchronous_commit = off";

const STATEMENTS: [&str; 4] = [
    SKIP_DISK,
    sweep!("tenure_queue", "alive_us", "0"),
    sweep!("tenure_holders", "until_us", day!()),
    sweep!(
        "tenure_locks",
        "greatest(until_us, fence, note_until_us)",
        day!()
    ),
];

/// Results are large and may stay for years, so an index finds the expired ones. Each result takes
/// at least two commands.
pub(crate) const RESULTS: &str = concat!(
    "delete from tenure_results where ctid = any (array(select ctid from tenure_results where until_us < (select ",
    now!(),
    ")
      order by until_us limit 1000 for update skip locked))"
);

/// Starts a sweep, and does not wait for its result.
pub(crate) fn start(connection: &PostgresConnection, has_results_table: bool) {
    send(connection, &STATEMENTS);
    if has_results_table {
        // This has its own transaction, because the user may lack the privileges for this table.
        send(connection, &[SKIP_DISK, RESULTS]);
    }
}

fn send(connection: &PostgresConnection, statements: &[&str]) {
    let mut message = Message::new(connection, Duration::ZERO);
    for statement in statements {
        message.add_unprepared(statement, &[]);
    }
    message.start();
}
