//! Keeps `statements.sql`, in which a database administrator can review the SQL of each command.

use std::time::Duration;

use tenure_core::config::Sharing;
use tenure_core::names::Names;
use tenure_core::store::{Action, AfterRelease, Command, QueueOptions, TokenFactory, Waiter};

use crate::cluster::Cluster;
use crate::queue::AttemptParameters;
use crate::sql::{Hex, NOW};
use crate::{batch, fair, shared};

const HEAD: &str = "\
-- The messages that Tenure sends to MySQL and MariaDB for leases. A test generates this file from src/.
-- Those without indentation come from src/statements/, where each step has a comment.
--
-- Most messages here have one command, with a lease of 30 s. A batch joins the statements of several. In a cluster with several
-- writers, an update of note_until_us follows each change. Words in capitals stand for values:
--
--   NOW               {NOW}
--   KEY               the key of the lock
--   TOKEN, NEW        the token of the request, and the one that replaces it
--   WAITING           the token under which the request waits
--   OTHER             the token of a second request. It waits as OTHER_WAITING
--   NOTE              who releases a lock by force
--   COOLING           the token that keeps a released lock taken until its minimum hold time ends
--
-- The statements of a message talk through these session variables:
--
--   @now_us           the time of the command, read after its row was locked
--   @locked           the transaction has locked the rows of all its renewals: none was missing
--   @joins, @joinsN   the attempt only joins the queue, so it does not lock the row. N is its position in the batch
--   @token, @fence    what the row of the lock had
--   @taken            the lock is held. @shared: by several requests. @alone: by one
--   @first            the token of the first waiter. @first_came: when it came. @first_lease, @lease: its lease
--   @since, @waiters  when this request joined the queue, and the number of waiters
--   @holders, @most   the number of holders of a shared lock, and their lowest limit
--   @oldest           the earliest end of their leases
--   @has_place        this request has a share already
--   @turn, @grants    it is the turn of this request, and it gets the lock
--   @passes, @gives   the lock goes to the first waiter
--   @leaving          the number of shares that a release removes. @was_held: one of them was that of a holder
--   @removed          one of the tokens that a forced release removes
--   @first_shares     the first waiter can share the lock. @stays: so several releases do not hand it over, but leave it shared
--   @last             in a release, the end of the last lease
--   @admitted         above 0 if an admission has written a share
";

#[test]
fn statements_are_those_of_the_snapshot() {
    let names = Names::new("", "").unwrap();
    let tokens = TokenFactory::new(&names, &[0; 16], 1);
    let ttl = Duration::from_secs(30);
    let command = |sharing, fence, action| Command {
        key: b"key",
        tokens,
        ttl,
        is_renewed: true,
        fence,
        sharing,
        unanswered_attempts: &[],
        action,
    };
    let queue = |sharing| QueueOptions {
        waiter: Some(Waiter {
            lease: ttl,
            waited: Duration::ZERO,
            sharing,
        }),
        max_waiters: None,
    };
    let acquire = |queue| Action::Acquire { attempt: 1, queue };
    let swap = |new_attempt| Action::Swap {
        old_attempt: 1,
        new_attempt,
    };
    let release = |after_release| Action::Release {
        attempts: &[1],
        holder_token_count: 1,
        after_release,
    };
    let hand_over = release(AfterRelease::HandOver {
        waiter_lease: ttl,
        next_request: None,
    });
    let [alone, three] = [1, 3].map(Sharing::limited);
    let commands = [
        ("Acquire a plain lock", alone, None, acquire(None)),
        ("Acquire it with a fence", alone, Some(0), acquire(None)),
        ("Renew an exclusive lock", alone, None, swap(1)),
        ("Replace its token", alone, None, swap(2)),
        ("Read it", alone, None, Action::Read { attempt: 1 }),
        (
            "Release a plain lock",
            alone,
            None,
            release(AfterRelease::Delete),
        ),
        (
            "Release it before its minimum hold time",
            alone,
            None,
            release(AfterRelease::KeepLocked(ttl)),
        ),
        (
            "Acquire a fair lock with a fence",
            alone,
            Some(0),
            acquire(Some(queue(alone))),
        ),
        ("Release a fair lock", alone, None, hand_over),
        (
            "Acquire one of three permits with a fence",
            three,
            Some(0),
            acquire(Some(queue(three))),
        ),
        ("Renew a permit", three, None, swap(1)),
        ("Release a permit", three, None, hand_over),
    ];
    let mut messages = Vec::from(commands.map(|(title, sharing, fence, action)| {
        (
            title,
            batch::message(&[&command(sharing, fence, action)], None),
        )
    }));
    let other = TokenFactory::new(&names, &[1; 16], 1);
    let only_try = acquire(Some(QueueOptions {
        waiter: None,
        max_waiters: None,
    }));
    for (title, action) in [
        (
            "Try to acquire two permits. The second insert checks the limit too",
            only_try,
        ),
        ("Release two permits", hand_over),
    ] {
        let first = command(three, None, action);
        let second = Command {
            tokens: other,
            ..first
        };
        messages.push((title, batch::message(&[&first, &second], None)));
    }
    let renewal = command(three, None, swap(1));
    let attempt = Command {
        tokens: other,
        ..command(alone, None, acquire(None))
    };
    let mixed = batch::message(&[&renewal, &attempt], None);
    messages.push(("Renew a permit in a batch that creates missing rows", mixed));
    let waiter = AttemptParameters::of(&command(three, None, acquire(None)), queue(three));
    messages.push(("Keep a place in the queue", fair::keep_places(&[waiter])));
    messages.push((
        "Admit waiters, after the row is locked",
        shared::admit(b"key", "true"),
    ));

    for (title, sharing) in [
        ("Retry a fair lock, with at most five waiters", alone),
        ("Retry a permit, with at most five waiters", three),
    ] {
        let queue = Some(QueueOptions {
            max_waiters: Some(5),
            ..queue(sharing)
        });
        let retry = Command {
            unanswered_attempts: &[1],
            ..command(sharing, None, Action::Acquire { attempt: 2, queue })
        };
        messages.push((title, batch::message(&[&retry], None)));
    }
    for (title, sharing) in [
        ("Release a fair lock, and queue the next request", alone),
        ("Release a permit, and queue the next request", three),
    ] {
        let action = release(AfterRelease::HandOver {
            waiter_lease: ttl,
            next_request: queue(sharing).waiter.map(|waiter| (other, waiter)),
        });
        messages.push((
            title,
            batch::message(&[&command(sharing, None, action)], None),
        ));
    }
    let holder = tokens.token(1);
    for (title, token, cluster) in [
        ("Release all shares by force", None, None),
        ("Release one share by force", Some(holder.as_bytes()), None),
        (
            "Release all by force in a cluster",
            None,
            Some(Cluster::Galera),
        ),
    ] {
        let sql = shared::force_release_message(b"key", b"note", token, cluster);
        messages.push((title, sql));
    }

    let section = |(title, sql): (&str, String)| {
        let statements = Vec::from_iter(sql.split_terminator(';').map(str::trim));
        format!(
            "\n-- {title}\n{};\n",
            statements.join(";\n").replace("\n        ", "\n")
        )
    };
    let mut text = String::from_iter(messages.into_iter().map(section));
    text = text
        .replace(NOW, "NOW")
        .replace(&Hex(b"key").to_string(), "KEY")
        .replace(&Hex(b"note").to_string(), "NOTE");
    for (token, word) in [
        (tokens.token(1), "TOKEN"),
        (tokens.token(2), "NEW"),
        (tokens.waiter_token(), "WAITING"),
        (tokens.placeholder(), "COOLING"),
        (other.token(1), "OTHER"),
        (other.waiter_token(), "OTHER_WAITING"),
    ] {
        text = text.replace(&Hex(token.as_bytes()).to_string(), word);
    }
    let text = HEAD.replace("{NOW}", NOW) + &text;
    tenure_support::assert_snapshot(
        concat!(env!("CARGO_MANIFEST_DIR"), "/statements.sql"),
        &text,
    );
}
