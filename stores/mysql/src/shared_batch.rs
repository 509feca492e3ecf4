//! Lets the commands of a batch for one [shared lock](crate::shared) share their statements.
//!
//! Alone, each has about twenty. A busy client sends many alike: attempts without a place in the
//! queue, and releases. A group of these has the same effect as its commands one after the other,
//! except that the client's next request joins the queue once, and not again after its admission.

use std::collections::{HashMap, HashSet};

use tenure_client::engine::{Action, Bytes, Command};
use tenure_core::internal::server_code;

use crate::key_row::Select;
use crate::plain::new_token;
use crate::queue::{first, join};
use crate::shared::{Release, admit, has_place, remove_ended, waiter_token};
use crate::sql::{Hex, fill, list, micros};

/// Returns whether this is an attempt for a share that takes no place in the queue, and has no
/// earlier attempt to clean up.
pub(crate) fn only_tries(command: &Command<'_>) -> bool {
    matches!(command.action, Action::Acquire { queue: Some(queue), .. } if queue.waiter.is_none())
        && command.sharing.is_shared()
        && command.unanswered_attempts.is_empty()
}

/// Returns the positions of the commands in the order in which to execute them.
///
/// A busy client alternates releases and attempts that [only try](only_tries). In each such run for
/// one key, the releases go first. No command passes another of its own request, or one that has a
/// place in the queue.
pub(crate) fn order(commands: &[&Command<'_>]) -> Vec<usize> {
    let mut runs: Vec<Vec<usize>> = Vec::new();
    // For each key, the run that can still grow, and its requests.
    let mut open: HashMap<&[u8], (usize, HashSet<Bytes>)> = HashMap::new();
    for (position, command) in commands.iter().enumerate() {
        if !only_tries(command) && Release::of(command).is_none() {
            open.remove(command.key);
            runs.push(vec![position]);
            continue;
        }

        let request = waiter_token(command.tokens);
        if let Some((run, requests)) = open.get_mut(command.key)
            && requests.insert(request.clone())
        {
            runs[*run].push(position);
        } else {
            open.insert(command.key, (runs.len(), HashSet::from([request])));
            runs.push(vec![position]);
        }
    }

    for run in &mut runs {
        run.sort_by_key(|position| only_tries(commands[*position]));
    }
    runs.concat()
}

/// Returns how many of these commands share their statements with the first one, itself included.
pub(crate) fn group_size(commands: &[&Command<'_>]) -> usize {
    let head = commands[0];
    let others = commands[1..].iter().take_while(|it| it.key == head.key);
    let Some(release) = Release::of(head) else {
        let is_equal = |it: &&&Command<'_>| {
            only_tries(head)
                && only_tries(it)
                && (it.sharing, it.ttl, it.fence) == (head.sharing, head.ttl, head.fence)
        };
        return 1 + others.take_while(is_equal).count();
    };

    // A group lets only one request join the queue, and that request does not leave in it.
    let mut requests: HashSet<Bytes> = release.next_token().cloned().into_iter().collect();
    requests.insert(release.leaving.clone());
    let fits = |other: &Release| {
        (other.next.is_none() || other.next_token() == release.next_token())
            && requests.insert(other.leaving.clone())
    };
    1 + others
        .map_while(|it| Release::of(it))
        .take_while(fits)
        .count()
}

/// Returns the statements of an attempt that follows an equal one, whose variables it uses.
///
/// It gets a share if that one did, nobody waits, and there is still room (rule S20). Both have the
/// same time and fencing token, so the row of the lock is right already.
pub(crate) fn follow(command: &Command<'_>) -> String {
    debug_assert!(only_tries(command));
    let name = Hex(command.key);
    let token = list([new_token(command)]);
    let ttl = micros(command.ttl);
    let most = command.sharing.max_holders();
    let select = Select {
        now: "@now_us",
        // If the message was sent twice, the attempt may have its share already.
        is_own: &has_place(&token),
        is_turn: "@turn and not @grants",
        ..Select::ROW
    };
    format!(
        "set @holders = @holders + 1;
        insert into tenure_holders (name, token, until_us, most) select {name}, {token}, @now_us + {ttl}, {most} from dual
          where @grants and @first is null and @holders < least(@most, {most}) on duplicate key update until_us = @now_us + {ttl};
        {}",
        select.of([command.key])
    )
}

/// Returns statements that execute several releases, select a row for each, and admit waiters.
pub(crate) fn release_all(key: &[u8], releases: &[Release]) -> String {
    let head = &releases[0];

    // The first release removes the shares that have expired, unless all of them have.
    let select = |(position, release): (usize, &Release)| {
        let is_own = format!(
            "left(lock_row.token, 1) = '*' and exists (select 1 from tenure_holders holder where holder.name = lock_row.name
              and holder.token in ({}){})",
            release.held(),
            if position == 0 { "" } else { " and (holder.until_us > @now_us or lock_row.until_us <= @now_us)" },
        );
        Select {
            is_own: &is_own,
            ..Select::ROW
        }
        .of([key])
    };
    let selects = String::from_iter(releases.iter().enumerate().map(select));

    let own = list(releases.iter().flat_map(|it| it.tokens.iter().cloned()));
    let leaving = list(releases.iter().map(|it| it.leaving.clone()));
    let of_head = list(head.tokens.iter().chain([&head.leaving]).cloned());
    fill(
        server_code!(Sql, "statements/", "release_shared_batch.sql", []),
        &[
            ("name", &Hex(key)),
            ("own", &own),
            ("leaving", &leaving),
            ("of_head", &of_head),
            ("selects", &selects),
            ("join", &join(key, head.next.as_ref(), "true")),
            ("first", &first(key)),
            ("remove_ended", &remove_ended(key, "if(@taken, @now_us, 0)")),
            ("admit", &admit(key, "true")),
        ],
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tenure_client::internal::latest_server_time_us;
    use tenure_core::config::Sharing;
    use tenure_core::names::Names;
    use tenure_core::store::{AfterRelease, QueueOptions, TokenFactory};
    use tenure_support::ServerVersion;
    use tenure_support::servers::mysql::{Server, on_both};

    use super::*;
    use crate::batch;
    use crate::table::with_table;

    const LEASE: Duration = Duration::from_mins(10);
    const TRY: Action<'_> = Action::Acquire {
        attempt: 1,
        queue: Some(QueueOptions {
            waiter: None,
            max_waiters: None,
        }),
    };
    const RELEASE: Action<'_> = Action::Release {
        attempts: &[1],
        holder_token_count: 1,
        after_release: AfterRelease::HandOver {
            waiter_lease: LEASE,
            next_request: None,
        },
    };

    /// Passes commands for one of three permits, each with the number of its request.
    fn with_commands<T>(
        actions: &[(u8, Action<'_>)],
        test: impl FnOnce(&[&Command<'_>]) -> T,
    ) -> T {
        let names = Names::new("", "").unwrap();
        let secrets = Vec::from_iter(actions.iter().map(|(request, _)| [*request; 16]));
        let commands = actions
            .iter()
            .zip(&secrets)
            .map(|((_, action), secret)| Command {
                key: b"lock",
                tokens: TokenFactory::new(&names, secret, 1),
                ttl: LEASE,
                is_renewed: true,
                fence: None,
                sharing: Sharing::Limited(3),
                unanswered_attempts: &[],
                action: *action,
            });
        test(&Vec::from_iter(Vec::from_iter(commands).iter()))
    }

    #[test]
    fn releases_pass_only_the_attempts_of_other_requests() {
        let read = Action::Read { attempt: 1 };
        let actions = [
            (1, TRY),
            (2, RELEASE),
            (3, TRY),
            (3, RELEASE),
            (4, TRY),
            (9, read),
            (5, RELEASE),
        ];
        assert_eq!(with_commands(&actions, order), [1, 0, 2, 3, 4, 5, 6]);
    }

    #[test]
    fn further_commands_of_a_busy_client_have_few_statements() {
        let statements = |pairs: u8| {
            let actions = (0..pairs).flat_map(|at| [(at, RELEASE), (100 + at, TRY)]);
            with_commands(&Vec::from_iter(actions), |commands| {
                let ordered = Vec::from_iter(order(commands).into_iter().map(|at| commands[at]));
                batch::message(&ordered, None).matches(';').count()
            })
        };
        assert_eq!(statements(50) - statements(2), 48 * 4);
    }

    /// The holder of a share may send nothing else for months, and its deadlines need that time.
    #[test]
    fn renewal_of_a_share_reads_the_time_of_the_server() {
        let renew = Action::Swap {
            old_attempt: 1,
            new_attempt: 1,
        };
        with_table(&Server::start(ServerVersion::MariaDb), |table| {
            with_commands(&[(1, TRY)], |it| batch::execute(table, it)).unwrap();
            let now_us = latest_server_time_us(table.clock);
            table.clock.handle_reply(3 * now_us);

            with_commands(&[(1, renew)], |it| batch::renew_shares(table, it)).unwrap();
            assert!(latest_server_time_us(table.clock) < 2 * now_us);
        });
    }

    #[test]
    fn rule_s20_releases_that_arrive_twice_leave_the_other_shares_alone() {
        on_both(|server| {
            with_table(server, |table| {
                let mut granted = |requests: &[u8], action| {
                    let actions = Vec::from_iter(requests.iter().map(|it| (*it, action)));
                    let sql = with_commands(&actions, |commands| batch::message(commands, None));
                    let rows = table.states(sql).unwrap();
                    Vec::from_iter(rows.iter().map(|row| row.is_own))
                };
                assert_eq!(granted(&[1, 2, 3], TRY), [true; 3]);
                assert_eq!(granted(&[1, 2], RELEASE), [true; 2]);
                assert_eq!(granted(&[4], TRY), [true]);
                assert_eq!(granted(&[1, 2], RELEASE), [false; 2]);
                assert_eq!(granted(&[5, 6], TRY), [true, false]);
            });
        });
    }

    #[test]
    fn rule_s20_equal_attempts_keep_the_limit_also_if_their_message_arrives_twice() {
        on_both(|server| {
            with_table(server, |table| {
                let mut granted = |requests: &[u8]| {
                    let actions = Vec::from_iter(requests.iter().map(|it| (*it, TRY)));
                    let sql = with_commands(&actions, |commands| batch::message(commands, None));
                    let rows = table.states(sql).unwrap();
                    Vec::from_iter(rows.iter().map(|row| row.is_own))
                };
                assert_eq!(granted(&[9]), [true]);
                for _ in 0..2 {
                    assert_eq!(granted(&[1, 2, 3, 4]), [true, true, false, false]);
                }
                assert_eq!(granted(&[5, 6]), [false, false]);
                assert_eq!(
                    server.sql("select cast(count(*) as char) from tenure_holders"),
                    ["3"]
                );
            });
        });
    }
}
