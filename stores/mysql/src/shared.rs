//! Shared locks, which several requests hold at the same time: readers and permits.
//!
//! Each holder has a row in `tenure_holders`. Meanwhile the row in `tenure_locks` contains the
//! token `*`, followed by the common fencing token of the holders, and the latest end of their
//! leases. So a request for an exclusive lock finds it taken. If that row has another token, or
//! none, the rows in `tenure_holders` are old and have no meaning.
//!
//! As for a [fair lock](crate::fair), the statements run in a transaction. If there are waiters, a
//! second message grants the lock to those that can share it. If that message is lost, the first
//! waiter detects this itself.

use std::collections::{BTreeMap, BTreeSet};

use tenure_client::engine::{Action, Bytes, Command, QueueInfo};
use tenure_core::internal::server_code;
use tenure_core::store::{AfterRelease, TokenFactory, Waiter};

use crate::cluster::{Cluster, claim};
use crate::error::MySqlError;
use crate::key_row::Select;
use crate::plain::{new_token, tokens, ttl_by_token};
use crate::queue::{AttemptParameters, first, join};
use crate::sql::{DAY_US, Hex, NOW, begin, bytes, clamp, column, fill, list, value};
use crate::table::MySqlTable;

/// The release of a share, or the end of a wait for one.
pub(crate) struct Release {
    /// The tokens of the request. The first `holder_token_count` may be those of a holder.
    pub(crate) tokens: Vec<Bytes>,
    pub(crate) holder_token_count: usize,
    /// The token under which the request waits.
    pub(crate) leaving: Bytes,
    /// The request of the same client that joins the queue.
    pub(crate) next: Option<(Bytes, Waiter)>,
}

impl Release {
    /// Returns `None` for every other command.
    pub(crate) fn of(command: &Command<'_>) -> Option<Release> {
        let Action::Release {
            attempts,
            holder_token_count,
            after_release: AfterRelease::HandOver { next_request, .. },
        } = command.action
        else {
            return None;
        };
        command.sharing.is_shared().then(|| Release {
            tokens: tokens(command, attempts),
            holder_token_count,
            leaving: waiter_token(command.tokens),
            next: next_request.map(|(tokens, waiter)| (waiter_token(tokens), waiter)),
        })
    }

    /// Returns the tokens that may be those of a holder, as SQL.
    pub(crate) fn held(&self) -> String {
        list(self.tokens.iter().take(self.holder_token_count).cloned())
    }

    pub(crate) fn next_token(&self) -> Option<&Bytes> {
        self.next.as_ref().map(|(token, _)| token)
    }
}

pub(crate) fn waiter_token(tokens: TokenFactory<'_>) -> Bytes {
    tokens.waiter_token().as_bytes().into()
}

/// Returns statements that acquire a share of the lock if there is room and no earlier waiter, or
/// if the request was already admitted. Otherwise the request can join the queue. Rows that its
/// `earlier` attempts have written are removed.
///
/// If this attempt already holds a share, the message was sent twice, and the share is kept. The
/// first copy may be executed last, after the lock was granted for the second one.
pub(crate) fn acquire(request: &AttemptParameters<'_>, earlier: &[Bytes]) -> String {
    // All holders have the same fencing token. With different ones, the protected resource would
    // accept only the newest holder.
    let (fence, fence_ok, shared_token) = match request.floor.map(clamp) {
        None => (
            "fence".to_owned(),
            "true".to_owned(),
            "if(@holders > 0, token, '*')",
        ),
        Some(floor) => {
            let common = format!("(@holders > 0 and length(@token) > 1 and @fence > {floor})");
            (
                format!("if({common}, fence, greatest(fence + 1, @now_us, {floor} + 1))"),
                format!("({common} or greatest(@fence, {floor}) <= @now_us + {DAY_US})"),
                "concat('*', fence)",
            )
        }
    };

    let full = request.full("@waiters - @passes");
    let select = Select {
        now: "@now_us",
        is_own: "@grants",
        is_turn: "@turn",
        is_full: &full,
        admits: &format!("@grants and {}", is_awaited(request.key)),
        ahead: &request.ahead(),
    };

    let ended_until = "if(@joins, 0, if(@shared, @now_us, 9223372036854775807))";
    fill(
        server_code!(Sql, "statements/", "acquire_shared.sql", []),
        &[
            ("name", &Hex(request.key)),
            ("token", &Hex(&request.token)),
            ("ttl", &request.ttl_us),
            ("most", &request.sharing.max_holders()),
            ("waiting", &request.waiting()),
            ("came", &request.came()),
            ("earlier", &list(earlier.to_vec())),
            ("first", &first(request.key)),
            ("remove_ended", &remove_ended(request.key, ended_until)),
            ("fence_ok", &fence_ok),
            ("fence", &fence),
            ("shared_token", &shared_token),
            ("last_lease_end", &last(request.key)),
            ("join", &request.join(&full)),
            ("select", &select.of([request.key])),
        ],
    )
}

/// Returns statements that remove the shares of a request. It leaves the queue, and the next
/// request joins it.
pub(crate) fn release(key: &[u8], release: &Release) -> String {
    let select = Select {
        now: "@now_us",
        is_own: "@was_held",
        admits: &format!("@last > @now_us and {}", is_awaited(key)),
        ..Select::ROW
    };
    fill(
        server_code!(Sql, "statements/", "release_shared.sql", []),
        &[
            ("name", &Hex(key)),
            ("own", &list(release.tokens.iter().cloned())),
            ("held", &release.held()),
            ("leaving", &Hex(&release.leaving)),
            ("join", &join(key, release.next.as_ref(), "true")),
            ("first", &first(key)),
            ("remove_ended", &remove_ended(key, "if(@taken, @now_us, 0)")),
            ("select", &select.of([key])),
        ],
    )
}

/// Returns statements that remove holders whose leases have ended before `until`. If there are
/// none, no row is locked.
pub(crate) fn remove_ended(key: &[u8], until: &str) -> String {
    let name = Hex(key);
    format!(
        "select min(until_us) into @oldest from tenure_holders where name = {name};
        delete from tenure_holders where name = if(@oldest <= {until}, {name}, null) and until_us <= {until};"
    )
}

/// Returns the end of the last lease, as SQL.
fn last(key: &[u8]) -> String {
    let name = Hex(key);
    format!("ifnull((select max(until_us) from tenure_holders where name = {name}), 0)")
}

/// Returns the condition, as SQL, that the first waiter wants to share the lock. If it wants an
/// exclusive lock, the waiters behind it must wait too.
fn is_awaited(key: &[u8]) -> String {
    format!(
        "ifnull((select most > 1 from {} first_waiter), false)",
        first(key)
    )
}

/// Returns statements that grant the lock to the next waiters that can share it, up to 100 at once,
/// if `condition` is true. In rare cases a waiter already holds a share. It does not get a second
/// one.
pub(crate) fn admit(key: &[u8], condition: &str) -> String {
    fill(
        server_code!(Sql, "statements/", "admit.sql", []),
        &[
            ("name", &Hex(key)),
            ("condition", &condition),
            ("now", &NOW),
            (
                "remove_ended",
                &remove_ended(key, "if(@shared, @now_us, 0)"),
            ),
            ("last_lease_end", &last(key)),
        ],
    )
}

/// Returns statements that renew the shares of these commands, and replace their tokens if
/// necessary.
///
/// They move the expiry of a lock back only if `@locked` says that the transaction has locked all
/// rows. If one was missing, a new holder can create it meanwhile. MariaDB then reads the shares
/// before it waits for that row, and so does not see the new one (rule S20).
pub(crate) fn renew(commands: &[&Command<'_>]) -> String {
    let mut sql = String::new();
    for command in commands {
        if let Action::Swap {
            old_attempt,
            new_attempt,
        } = command.action
            && old_attempt != new_attempt
        {
            let place = place(command.key, command.tokens.token(old_attempt).as_bytes());
            sql += &format!(
                "update tenure_holders set token = {} where {place} and {IS_SHARED};",
                Hex(&new_token(command))
            );
        }
    }
    // Each lock has its own subquery, because the server finds a maximum in the index only if the
    // name is a constant.
    let keys = BTreeSet::from_iter(commands.iter().map(|command| command.key));
    let last_ends = keys
        .iter()
        .map(|key| format!("when {} then {} ", Hex(key), last(key)));
    format!(
        "{sql}update tenure_holders set until_us = {NOW} + {} where {};
        update tenure_locks set until_us = greatest(if(@locked, 0, until_us), case name {}end) where name in ({}) and left(token, 1) = '*';",
        ttl_by_token(commands),
        places(commands),
        String::from_iter(last_ends),
        list(keys.iter().copied()),
    )
}

/// The condition that the lock of a row in `tenure_holders` is still shared.
const IS_SHARED: &str = "(select left(lock_row.token, 1) = '*' from tenure_locks lock_row where lock_row.name = tenure_holders.name)";

/// Returns the condition, as SQL, that a row of `tenure_holders` is the valid share of one of these
/// commands.
pub(crate) fn places(commands: &[&Command<'_>]) -> String {
    // With pairs, the server looks up each row directly, however many other holders a lock has.
    let pairs = commands
        .iter()
        .map(|command| place(command.key, &new_token(command)));
    format!("({}) and {IS_SHARED}", Vec::from_iter(pairs).join(" or "))
}

fn place(key: &[u8], token: &[u8]) -> String {
    format!("name = {} and token = {}", Hex(key), Hex(token))
}

/// Returns the statement that selects the state of the lock, and whether the request of this
/// command holds a share.
pub(crate) fn read(command: &Command<'_>) -> String {
    let is_own = &has_place(&list([new_token(command)]));
    Select {
        is_own,
        ..Select::ROW
    }
    .of([command.key])
}

/// Returns the waiters and the limit of each of these keys.
pub(crate) fn queues(
    table: &mut MySqlTable<'_>,
    keys: &[Bytes],
) -> Result<Vec<QueueInfo>, MySqlError> {
    let names = list(keys.to_vec());
    let rows = table.query(format!(
        "select name, token from tenure_queue where name in ({names}) and alive_us > {NOW} order by came_us, token"
    ))?;
    let mut waiters: BTreeMap<Bytes, Vec<Bytes>> = BTreeMap::new();
    for mut row in rows {
        if let (Some(key), Some(token)) = (bytes(&mut row, 0), bytes(&mut row, 1)) {
            waiters.entry(key).or_default().push(token);
        }
    }
    // Only shared locks have a limit, so `tenure_holders` is read only if there is one.
    let shared = format!("lock_row.name in ({names}) and left(lock_row.token, 1) = '*'");
    let mut limits = BTreeMap::new();
    if !table
        .query(format!(
            "select 1 from tenure_locks lock_row where {shared} limit 1"
        ))?
        .is_empty()
    {
        let rows = table.query(format!(
            "select lock_row.name, min(holder.most) from tenure_locks lock_row join tenure_holders holder on holder.name = lock_row.name
              where {shared} and holder.until_us > {NOW} group by lock_row.name"
        ))?;
        let read = |mut row| Some((bytes(&mut row, 0)?, value::<u32>(&mut row, 1)?));
        limits.extend(rows.into_iter().filter_map(read));
    }
    let info = |key| {
        QueueInfo::new(
            waiters.get(key).cloned().unwrap_or_default(),
            limits.get(key).copied(),
        )
    };
    Ok(keys.iter().map(info).collect())
}

/// Returns the condition, as SQL, that one of these waiters holds a share of the lock `lock_row`.
pub(crate) fn has_place(waiting: &str) -> String {
    format!(
        "left(lock_row.token, 1) = '*' and exists (select 1 from tenure_holders holder where holder.name = lock_row.name and holder.token in ({waiting}))"
    )
}

/// Returns the condition of [`has_place`], or that one of these waiters is the first in the queue
/// and can share the lock because another lease has ended.
pub(crate) fn finds_room(waiting: &str) -> String {
    format!(
        "{has_place} or exists (select 1 from tenure_queue waiter where waiter.name = lock_row.name and waiter.token in ({waiting}) and waiter.most > 1
            and not exists (select 1 from tenure_queue earlier where earlier.name = waiter.name and earlier.alive_us > {NOW}
              and (earlier.came_us, earlier.token) < (waiter.came_us, waiter.token))
            and (select count(*) < least(min(holder.most), waiter.most) from tenure_holders holder where holder.name = waiter.name and holder.until_us > {NOW}))",
        has_place = has_place(waiting)
    )
}

/// Releases a shared lock by force, for all holders or only for the one with the token
/// `expected_token`. Returns one of the removed tokens.
pub(crate) fn force_release(
    table: &mut MySqlTable<'_>,
    key: &[u8],
    by: &[u8],
    expected_token: Option<&[u8]>,
) -> Result<Option<Bytes>, MySqlError> {
    let sql = force_release_message(key, by, expected_token, table.connection.cluster);
    Ok(column(table.query(sql)?).next())
}

/// Returns the transaction of [`force_release`].
pub(crate) fn force_release_message(
    key: &[u8],
    by: &[u8],
    expected_token: Option<&[u8]>,
    cluster: Option<Cluster>,
) -> String {
    let (only, whose) = match expected_token {
        Some(token) => (format!("and token = {}", Hex(token)), "@removed"),
        None => (String::new(), "'*'"),
    };
    fill(
        server_code!(Sql, "statements/", "force_release_shared.sql", []),
        &[
            ("begin", &(begin([key]) + &claim(cluster, [key], "true"))),
            ("name", &Hex(key)),
            ("note", &Hex(by)),
            ("only", &only),
            ("whose", &whose),
            ("now", &NOW),
            ("last_lease_end", &last(key)),
        ],
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql::micros;
    use crate::table::with_table;
    use std::time::Duration;
    use tenure_core::config::Sharing;
    use tenure_support::servers::mysql::{Server, on_both};

    const TIMEOUT: Duration = Duration::from_mins(1);
    /// One holder, which has a permit of a lock that at most two can share.
    const ONE_HOLDER: &str =
        "insert into tenure_locks (name, token, until_us) values ('lock', '*', 1 << 60);
        insert into tenure_holders values ('lock', 'holder', 1 << 60, 2)";
    const WAITER: Waiter = Waiter {
        lease: TIMEOUT,
        waited: Duration::ZERO,
        sharing: Sharing::Limited(2),
    };

    fn holders(server: &Server) -> Vec<String> {
        server.sql("select cast(token as char) from tenure_holders order by token")
    }

    #[test]
    fn rule_s20_expired_waiter_gets_no_permit() {
        on_both(|server| {
            with_table(server, |table| {
                table.query(ONE_HOLDER.to_owned()).unwrap();
                server.sql("insert into tenure_queue values ('lock', 'dead', 1, 1, 1000000, 2), ('lock', 'alive', 2, 1 << 60, 1000000, 2)");
                table.query(admit(b"lock", "true")).unwrap();
                assert_eq!(holders(server), ["alive", "holder"]);
            });
        });
    }

    #[test]
    fn rule_s20_repeated_attempt_keeps_its_permit() {
        on_both(|server| {
            with_table(server, |table| {
                table.query(ONE_HOLDER.to_owned()).unwrap();
                let mut attempt = |token: &[u8], waiting: &[u8]| {
                    let request = AttemptParameters {
                        key: b"lock",
                        token: token.into(),
                        ttl_us: micros(TIMEOUT),
                        floor: None,
                        sharing: WAITER.sharing,
                        waiter: Some((waiting.into(), WAITER)),
                        max_waiters: None,
                    };
                    table
                        .states(format!(
                            "set @now_us = {NOW}, @joins = false;{}",
                            acquire(&request, &[])
                        ))
                        .unwrap()[0]
                        .is_own
                };
                assert!(attempt(b"second", b"waiting 2"));
                assert!(!attempt(b"third", b"waiting 3"));
                assert!(attempt(b"second", b"waiting 2"));
                assert_eq!(holders(server), ["holder", "second"]);
            });
        });
    }
}
