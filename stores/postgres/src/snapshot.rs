//! Keeps `statements.sql`, in which a database administrator can review the SQL of each command.

use crate::{batch, fair, message, plain, results, row_locks, shared};

const HEAD: &str = "\
-- The statements that Tenure sends to PostgreSQL for leases. A test generates this file from src/.
-- Those without indentation come from src/statements/, where each step has a comment.
--
-- Each message is one transaction: the settings, the row locks, the commands, and the end. A single plain command
-- needs no row locks. Forced releases and results leave out the end, so they wait for the disk.
-- Behind a pooler, the settings end with `set local search_path`.
-- A read is first executed with nulls, to wait for its tables. Words in capitals are parameters:
--
--   KEY, KEYS        the key of a lock, and the keys of a batch
--   TOKEN, NEW, OLD  the token to write, and the token that the key must have. Without OLD, the lock must be free
--   OWN, EARLIER     the tokens of the request, and those of its unanswered attempts
--   TTL, TTLS        the lease in microseconds
--   FLOOR, FLOORS    the new fence must be above this. Null for a lock without a fence
--   WAITING, LEAVING the token under which a request joins the queue, or leaves it
--   AGE, LEASE       for how long the request has waited, and for how long it keeps its place
--   MOST, WAITERS    the limits for holders (4294967295: none) and for waiters
--   PLACES           the position of each key in the setting tenure.locked, which has a 1 for each locked row
--   ALWAYS, WAITS    whether a row is needed even if its lock is held, and whether to wait for it, for at most MS
--   RELEASE(S)       whether the replacement is a release
--   ONLY, NOTE       the only token to remove by force, and who removes it
--   RECORD, KEEP     a result of `once`, and for how many microseconds to keep it
";

#[test]
fn statements_are_those_of_the_snapshot() {
    let commands: [(&str, &[&str]); 18] = [
        ("The settings", &[message::SETTINGS, message::SEND_WARNINGS]),
        ("Row locks", &[row_locks::CREATE, row_locks::MARK]),
        (
            "Row locks, if a row was skipped",
            &[row_locks::WAIT, row_locks::MARK],
        ),
        (
            "Acquire or release a plain lock, and renew an exclusive one",
            &[plain::REPLACE],
        ),
        (
            "Acquire a plain lock as a single command, without and with a fence",
            &[plain::ACQUIRE_ONE, plain::ACQUIRE_FENCED],
        ),
        (
            "Remove or replace a token, as a single command",
            &[plain::RELEASE_ONE, plain::SWAP_ONE],
        ),
        (
            "Notify after a minimum hold has begun, in a message of its own",
            &[batch::NOTIFY],
        ),
        ("Read a lock", &[plain::READ]),
        ("Acquire a fair lock", &[fair::ACQUIRE]),
        (
            "Acquire a shared lock",
            &[shared::REMOVE_OVER, shared::ACQUIRE],
        ),
        ("Renew a shared lock", &[shared::RENEW]),
        (
            "Release a fair or shared lock",
            &[shared::REMOVE_LEAVING, shared::RELEASE],
        ),
        (
            "Release by force",
            &[row_locks::LOCK_ONE, shared::FORCE_RELEASE],
        ),
        ("Read results", &[results::READ]),
        ("Store a result", &[results::STORE]),
        ("Remove a result as its holder", &[results::REMOVE]),
        ("Forget a result", &[results::FORGET]),
        (
            "The end: skip the disk unless a lock was granted or renewed",
            &[batch::CHOOSE_DISK],
        ),
    ];
    let section = |(title, statements): (&str, &[&str])| {
        format!(
            "\n-- {title}\n{};\n",
            statements.join(";\n").replace("\n    ", "\n")
        )
    };
    let text = HEAD.to_owned() + &commands.map(section).concat();
    tenure_support::assert_snapshot(
        concat!(env!("CARGO_MANIFEST_DIR"), "/statements.sql"),
        &text,
    );
}
