//! Tests of batches with commands of all kinds, which are passed directly to the engine.

use std::assert_matches;
use std::thread;
use std::time::Duration;

use tenure_client::engine::{
    Action, AfterRelease, Command, Engine, QueueOptions, Reply, ResultChange, StoreError,
    TokenFactory, Waiter,
};
use tenure_client::{Config, StoreFault};
use tenure_core::config::Sharing;
use tenure_core::names::Names;
use tenure_support::engine;
use tenure_support::servers::postgres::{Database, Server};
use tenure_support::wait::LONG;
use tenure_support::wait_until;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Kind {
    Plain,
    Fair,
    Shared,
}

const KINDS: [Kind; 3] = [Kind::Plain, Kind::Fair, Kind::Shared];

/// Creates the commands of one request.
pub(crate) struct Request {
    key: Vec<u8>,
    kind: Kind,
    names: Names,
    secret: [u8; 16],
}

impl Request {
    pub(crate) fn new(key: impl Into<Vec<u8>>, kind: Kind, number: usize) -> Request {
        Request {
            key: key.into(),
            kind,
            names: Names::new("", &"x".repeat(128)).unwrap(),
            secret: (number as u128).to_le_bytes(),
        }
    }

    fn command<'a>(&'a self, action: Action<'a>) -> Command<'a> {
        Command {
            key: &self.key,
            tokens: TokenFactory::new(&self.names, &self.secret, 1),
            ttl: 10 * LONG,
            is_renewed: true,
            fence: None,
            sharing: self.sharing(),
            unanswered_attempts: &[],
            action,
        }
    }

    fn sharing(&self) -> Sharing {
        match self.kind {
            Kind::Shared => Sharing::Unlimited,
            Kind::Plain | Kind::Fair => Sharing::Exclusive,
        }
    }

    pub(crate) fn acquire(&self) -> Command<'_> {
        let waiter = Some(Waiter {
            lease: LONG,
            waited: Duration::ZERO,
            sharing: self.sharing(),
        });
        let queue = (self.kind != Kind::Plain).then_some(QueueOptions {
            waiter,
            max_waiters: None,
        });
        self.command(Action::Acquire { attempt: 1, queue })
    }

    fn acquire_above(&self, floor: u64) -> Command<'_> {
        Command {
            fence: Some(floor),
            ..self.acquire()
        }
    }

    pub(crate) fn renew(&self) -> Command<'_> {
        self.command(Action::Swap {
            old_attempt: 1,
            new_attempt: 1,
        })
    }

    pub(crate) fn read(&self) -> Command<'_> {
        self.command(Action::Read { attempt: 1 })
    }

    pub(crate) fn release(&self) -> Command<'_> {
        let after_release = match self.kind {
            Kind::Plain => AfterRelease::Delete,
            Kind::Fair | Kind::Shared => AfterRelease::HandOver {
                waiter_lease: LONG,
                next_request: None,
            },
        };
        self.command(Action::Release {
            attempts: &[1],
            holder_token_count: 1,
            after_release,
        })
    }

    pub(crate) fn begin_minimum_hold(&self) -> Command<'_> {
        self.command(Action::Release {
            attempts: &[1],
            holder_token_count: 1,
            after_release: AfterRelease::KeepLocked(LONG),
        })
    }

    fn whole_life(&self) -> [Command<'_>; 3] {
        [self.acquire(), self.renew(), self.release()]
    }
}

/// Creates rows for the keys 0 to 5, which no sweep deletes.
const CREATE_ROWS: &str = "insert into tenure_locks (key, note_until_us) select n::text::bytea, 1::bigint << 60 from generate_series(0, 5) n";

const OLD_HOLDER: &str =
    "insert into tenure_locks (key, token, until_us) values ('0', 'old', 9e15)";

const GRANTED: Reply = Reply::Granted { fence: None };
const WHOLE_LIFE: [Reply; 3] = [GRANTED, GRANTED, Reply::released(true)];

pub(crate) fn open(database: &Database<'_>) -> impl Engine + use<> {
    open_url(&database.url())
}

pub(crate) fn open_url(url: &str) -> impl Engine + use<> {
    let mut engine = tenure_postgres::internal::engine(&Config::from_url(url).unwrap()).unwrap();
    engine.open(LONG).unwrap();
    engine
}

pub(crate) fn execute(engine: &mut impl Engine, commands: &[Command<'_>]) -> Vec<Reply> {
    let replies = engine::execute(engine, commands, LONG);
    replies.into_iter().map(Result::unwrap).collect()
}

/// Returns requests of all kinds, for this many keys.
fn requests(count: usize) -> Vec<Request> {
    let request = |number: usize| Request::new(number.to_string(), KINDS[number % 3], number);
    (0..count).map(request).collect()
}

#[test]
fn rule_s7_locked_rows_fail_only_their_own_commands() {
    let database = Server::shared().database();
    let (mut engine, program, requests) = (open(&database), database.session(), requests(8));
    let commands: Vec<_> = requests.iter().flat_map(Request::whole_life).collect();
    program.run(CREATE_ROWS);
    // The row of the last key is being created.
    program.run("begin; select 1 from tenure_locks where key < '3' for update; insert into tenure_locks (key) values ('7')");
    let replies = engine::execute(&mut engine, &commands, LONG);
    for (number, replies) in replies.chunks(3).enumerate() {
        match number {
            3..=6 => assert_eq!(replies, WHOLE_LIFE.map(Ok)),
            _ => assert!(
                replies
                    .iter()
                    .all(|reply| reply.as_ref().unwrap_err().fault == StoreFault::Busy)
            ),
        }
    }
    program.run("rollback");
    assert_eq!(engine.list(b"", LONG).unwrap(), []);
}

#[test]
fn batches_with_the_same_keys_in_different_orders_do_not_deadlock() {
    let database = Server::shared().database();
    thread::scope(|scope| {
        for client in 0..3 {
            let mut engine = open(&database);
            scope.spawn(move || {
                let mut requests = requests(9);
                for _ in 0..20 {
                    requests.rotate_left(client + 1);
                    let commands: Vec<_> = requests.iter().flat_map(Request::whole_life).collect();
                    for replies in engine::execute(&mut engine, &commands, LONG).chunks(3) {
                        // On a slow machine, the wait for a row may time out.
                        assert!(
                            replies == WHOLE_LIFE.map(Ok) || replies.iter().all(Result::is_err),
                            "{replies:?}"
                        );
                    }
                }
            });
        }
    });
    assert_eq!(database.statements(0, "deadlock detected"), 0);
}

#[test]
fn rule_s1_commit_waits_for_the_disk_exactly_if_it_grants_or_renews_a_lock() {
    let database = Server::shared().database();
    let (mut engine, admin) = (open(&database), database.session());
    // A sweep may delete the free row after any command. The next grant then inserts it.
    admin.run(
        "create table commits (setting text);
        create function record() returns trigger language plpgsql as $$ begin
          insert into commits values (current_setting('synchronous_commit')); return null; end $$;
        create constraint trigger record after insert or update on tenure_locks initially deferred for each row execute function record()",
    );
    let mut settings = |commands: &[Command<'_>]| {
        execute(&mut engine, commands);
        admin.run(
            "with old as (delete from commits returning setting) select distinct setting from old",
        )
    };
    for kind in KINDS {
        let [holder, other] = [1, 2].map(|number| Request::new("a", kind, number));
        let writer = Request::new("a", Kind::Fair, 3);
        assert_eq!(settings(&[holder.acquire_above(0)]), ["on"], "{kind:?}");
        assert_eq!(settings(&[holder.renew()]), ["on"], "{kind:?}");
        assert_eq!(settings(&[holder.release()]), ["off"], "{kind:?}");
        assert_eq!(
            settings(&[holder.acquire(), writer.acquire(), writer.release()]),
            ["on"],
            "{kind:?}"
        );
        assert_eq!(
            settings(&[other.release(), holder.renew(), holder.release()]),
            ["on"],
            "{kind:?}"
        );
        assert_eq!(settings(&[holder.acquire()]), ["on"], "{kind:?}");
        assert_eq!(settings(&[holder.release()]), ["off"], "{kind:?}");
    }
}

/// A trigger function. It refuses a write unless this transaction has locked or written the row of
/// the same key in `tenure_locks`. A sweep needs no such lock, because its rows have expired.
const REQUIRE_ROW_LOCK: &str = "create function require_row_lock() returns trigger language plpgsql as $$ begin
      if current_query() not like '%where ctid = any%' and not exists (select from tenure_locks
          where key = coalesce(new.key, old.key) and txid_current()::text in (xmin::text, xmax::text)) then
        raise '% on % without the row lock', tg_op, tg_table_name;
      end if; return coalesce(new, old);
    end $$";

/// Otherwise a write could fall between two statements of another client. Races rarely show that.
#[test]
fn holders_and_waiters_change_only_while_the_row_of_their_lock_is_locked() {
    let database = Server::shared().database();
    let (mut engine, admin) = (open(&database), database.session());
    admin.run(CREATE_ROWS);
    admin.run(REQUIRE_ROW_LOCK);
    for table in ["tenure_holders", "tenure_queue"] {
        admin.run(&format!(
            "create trigger guard before insert or update or delete on {table} for each row execute function require_row_lock()"
        ));
    }
    let [writer, next_writer] = [1, 2].map(|number| Request::new("0", Kind::Fair, number));
    let [reader, next_reader] = [3, 4].map(|number| Request::new("0", Kind::Shared, number));
    let neighbor = Request::new("1", Kind::Plain, 5);
    let commands = [
        // Waiters join the queue, keep a place, and leave.
        writer.acquire(),
        reader.acquire(),
        next_reader.acquire(),
        next_writer.acquire(),
        next_writer.acquire(),
        next_writer.release(),
        // The first reader gets the lock, and admits the second one.
        writer.release(),
        reader.acquire(),
        next_reader.acquire(),
        reader.renew(),
        reader.release(),
    ];
    // A batch with several keys locks its rows in another way.
    for key_count in [1, 2] {
        for command in commands {
            execute(&mut engine, &[command, neighbor.acquire()][..key_count]);
        }
        assert_eq!(admin.number("select count(*) from tenure_holders"), 1);
        engine.force_release(b"0", "me", None, LONG).unwrap();
        assert_eq!(admin.number("select count(*) from tenure_holders"), 0);
    }
}

/// Executes a command that begins before another holder's grant commits, and ends after it. Checks
/// that this holder keeps the lock.
fn lose_race(database: &Database<'_>, engine: &mut impl Engine, command: Command<'_>) -> Reply {
    lose_race_with(database, || {
        engine::execute(engine, &[command], LONG).remove(0)
    })
}

fn lose_race_with<T>(
    database: &Database<'_>,
    mut call: impl FnMut() -> Result<T, StoreError>,
) -> T {
    let winner = database.session();
    let observer = database.session();
    let blocked = "select count(*) from pg_stat_activity
        where datname = current_database() and wait_event_type = 'Lock'";
    // Like a client, the winner locks the row first and writes later.
    winner.run(
        "begin; insert into tenure_locks (key) values ('0')
        on conflict (key, slot) do update set key = '0' where false",
    );
    let reply = thread::scope(|scope| {
        let commit = scope.spawn(|| {
            wait_until("the command waits", || observer.number(blocked) > 0);
            winner.run("update tenure_locks set token = 'winner', until_us = 9e15 where key = '0'");
            winner.run("commit");
        });
        loop {
            let has_committed = commit.is_finished();
            match call() {
                // On a slow machine, the wait for the row may time out.
                Err(error) if error.fault == StoreFault::Busy && !has_committed => {}
                result => break result.unwrap(),
            }
        }
    });
    let holder = observer.run("select encode(token, 'escape') from tenure_locks where key = '0'");
    assert_eq!(holder, ["winner"]);
    reply
}

#[test]
fn rule_s20_single_attempt_that_loses_a_race_is_refused() {
    let database = Server::shared().database();
    let mut engine = open(&database);
    let admin = database.session();
    let request = Request::new("0", Kind::Plain, 1);
    // A fenced attempt uses another statement.
    for fence in [None, Some(0)] {
        for create_rows in ["", CREATE_ROWS] {
            admin.run(&format!("delete from tenure_locks; {create_rows}"));
            let attempt = Command {
                fence,
                ..request.acquire()
            };
            let reply = lose_race(&database, &mut engine, attempt);
            assert_matches!(reply, Reply::Refused(_));
        }
    }
}

#[test]
fn rule_s3_single_release_leaves_the_token_of_the_next_holder() {
    let database = Server::shared().database();
    let mut engine = open(&database);
    let request = Request::new("0", Kind::Plain, 1);
    assert_eq!(execute(&mut engine, &[request.acquire()]), [GRANTED]);
    let reply = lose_race(&database, &mut engine, request.release());
    assert_eq!(reply, Reply::released(false));
}

#[test]
fn rule_s3_single_renewal_leaves_the_token_of_the_next_holder() {
    let database = Server::shared().database();
    let mut engine = open(&database);
    let request = Request::new("0", Kind::Plain, 1);
    assert_eq!(execute(&mut engine, &[request.acquire()]), [GRANTED]);
    let reply = lose_race(&database, &mut engine, request.renew());
    assert_matches!(reply, Reply::Refused(_));
}

#[test]
fn rule_s14_fence_ahead_of_the_clock_grows_alone_and_in_a_batch() {
    let database = Server::shared().database();
    let mut engine = open(&database);
    let [request, neighbor] = ["0", "1"].map(|key| Request::new(key, Kind::Plain, 1));
    let floor = engine.unix_time_us() + 3_600_000_000;
    let commands = [request.acquire_above(floor), neighbor.acquire()];
    for (step, key_count) in (1..).zip([1, 2, 1]) {
        let replies = execute(&mut engine, &commands[..key_count]);
        let fence = Some(floor + step);
        assert_eq!(replies[0], Reply::Granted { fence });
        execute(&mut engine, &[request.release()]);
    }
}

#[test]
fn rule_s3_release_by_token_leaves_the_token_of_the_next_holder() {
    let database = Server::shared().database();
    let mut engine = open(&database);
    database.session().run(OLD_HOLDER);
    let release = || engine.force_release(b"0", "me", Some(b"old"), LONG);
    assert_eq!(lose_race_with(&database, release), None);
}

#[test]
fn rule_s25_holder_that_is_being_replaced_changes_no_result() {
    let database = Server::shared().database();
    let mut engine = open(&database);
    let winner = database.session();
    winner.run(OLD_HOLDER);
    winner.run("begin; update tenure_locks set token = 'winner'");
    for value in [Some(((*b"late").into(), LONG)), None] {
        let change = ResultChange::by_holder((*b"old").into(), value);
        let changed = engine.change_results(&[((*b"0").into(), change)], LONG);
        assert_eq!(changed.unwrap_err().fault, StoreFault::Busy);
    }
}

#[test]
fn single_commands_use_short_statements_and_keep_the_fence() {
    let database = Server::shared().database();
    let mut engine = open(&database);
    let admin = database.session();
    let holder = Request::new("0", Kind::Plain, 1);
    let other = Request::new("0", Kind::Plain, 2);
    admin.run(CREATE_ROWS);
    admin.run("update tenure_locks set token = 'expired', until_us = 1, fence = 7");
    assert_eq!(execute(&mut engine, &[holder.acquire()]), [GRANTED]);

    // A refusal only reads, so it does not wait for the row.
    admin.run("begin; select 1 from tenure_locks for update");
    for attempt in [other.acquire(), other.acquire_above(0)] {
        let replies = execute(&mut engine, &[attempt]);
        assert_matches!(replies[0], Reply::Refused(_), "{replies:?}");
    }
    admin.run("rollback");

    assert_eq!(execute(&mut engine, &[holder.renew()]), [GRANTED]);
    assert_eq!(
        execute(&mut engine, &[holder.release()]),
        [Reply::released(true)]
    );
    let row = admin.run("select (token, until_us, fence) from tenure_locks where key = '0'");
    assert_eq!(row, ["(,0,7)"]);
    // The statements for batches unpack arrays.
    assert_eq!(database.statements(0, "with ordinality"), 0);
}

#[test]
fn missing_standby_is_named_and_leaves_no_waiting_process() {
    let server = Server::start(&[
        "synchronous_standby_names=nobody",
        "synchronous_commit=local",
    ]);
    let database = server.database();
    let (mut engine, admin, requests) = (open(&database), database.session(), requests(2));
    admin.run(CREATE_ROWS);
    execute(&mut engine, &[requests[0].acquire()]);
    admin.run("alter role tenure set synchronous_commit = on");
    admin.run("alter role tenure set client_min_messages = error");
    engine.open(LONG).unwrap();
    let replies = engine::execute(
        &mut engine,
        &[requests[1].acquire(), requests[0].release()],
        Duration::from_secs(2),
    );
    assert_eq!(replies[1], Ok(Reply::released(true)));
    let error = replies[0].as_ref().unwrap_err();
    assert!(
        error.maybe_executed && error.to_string().contains("synchronous standby"),
        "{error:?}"
    );
    let waiting = "select count(*) from pg_stat_activity where wait_event = 'SyncRep'";
    wait_until("no process waits", || admin.number(waiting) == 0);
    // The commit of another client would keep its row locked like this.
    engine.open(LONG).unwrap();
    admin.run("begin; select 1 from tenure_locks for update");
    let error = engine
        .execute(&[requests[0].acquire()], LONG)
        .remove(0)
        .unwrap_err();
    assert!(
        error.to_string().contains("synchronous standby"),
        "{error:?}"
    );
}

#[test]
fn sweep_deletes_old_rows_of_a_large_table_in_small_steps() {
    let database = Server::shared().database();
    let (mut engine, admin) = (open(&database), database.session());
    admin.run("insert into tenure_locks (key, until_us) select ('old' || n)::bytea, n % 2 * 9e15 from generate_series(1, 40000) n");
    let request = Request::new("a", Kind::Plain, 0);
    let count = |condition| {
        admin.number(&format!(
            "select count(*) from tenure_locks where key > 'o' and {condition}"
        ))
    };
    admin.run("insert into tenure_results select n::text::bytea, '', n % 2 * 9e15 from generate_series(1, 5000) n");
    let results = |condition| {
        admin.number(&format!(
            "select count(*) from tenure_results where {condition}"
        ))
    };
    execute(&mut engine, &[request.acquire(); 1_001]);
    wait_until("expired results are deleted", || {
        results("until_us = 0") == 1_500
    });
    assert_eq!(results("until_us > 0"), 2_500);
    wait_until("old rows are deleted", || count("until_us = 0") < 20_000);
    assert!(count("until_us = 0") > 10_000);
    assert_eq!(count("until_us > 0"), 20_000);
}

/// Returns the key of a name of 1,024 bytes after a random prefix of 256 bytes. `is_escaped` says
/// which bytes are `%`, `{` or `}`.
fn long_key(mut is_escaped: impl FnMut(usize, u64) -> bool) -> Vec<u8> {
    let mut state = 1_u64;
    let mut random = || {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        state >> 33
    };
    let mut key: Vec<u8> = (0..256).map(|_| b'&' + (random() % 80) as u8).collect();
    for at in 0..1_024 {
        match is_escaped(at, random()) {
            true => key.extend([b"%25", b"%7B", b"%7D"][random() as usize % 3]),
            false => key.push((at / 2) as u8),
        }
    }
    key
}

#[test]
fn rule_s13_longest_keys_work_for_every_kind_of_lock() {
    let mut engine = open(&Server::shared().database());
    let random = (50..=100).step_by(5);
    let random = random.map(|percent| long_key(|_, random| random % 100 < percent));
    // Up to `end`, no four bytes repeat. The server's default compression gives up on such a key.
    let ends = (0..=1_024).step_by(32);
    let hard = ends.map(|end| long_key(|at, _| at % 2 == 0 || at > end));
    for key in random.chain(hard) {
        for kind in KINDS {
            let (holder, waiter) = (
                Request::new(&*key, kind, 1),
                Request::new(&*key, Kind::Fair, 2),
            );
            let replies = execute(
                &mut engine,
                &[holder.acquire(), waiter.acquire(), waiter.release()],
            );
            assert_eq!(replies[0], GRANTED);
            assert_eq!(engine.list(b"", LONG).unwrap(), [key.clone().into()]);
            assert_eq!(
                execute(&mut engine, &[holder.release()]),
                [Reply::released(true)]
            );
        }
    }
}

#[test]
fn key_that_old_tables_cannot_compress_fails_alone_until_they_are_upgraded() {
    let database = Server::shared().database();
    let (mut engine, session) = (open(&database), database.session());
    // Tables of an earlier version have this compression.
    session.run("alter table tenure_locks alter key set compression pglz");
    let long = Request::new(long_key(|at, _| at % 2 == 0 || at > 400), Kind::Plain, 0);
    let other = Request::new("a", Kind::Plain, 1);
    let replies = engine::execute(&mut engine, &[long.acquire(), other.acquire()], LONG);
    let error = replies[0].as_ref().unwrap_err().to_string();
    assert!(error.contains("shorter name"), "{replies:?}");
    assert_eq!(replies[1], Ok(GRANTED));
    assert_eq!(execute(&mut engine, &[other.renew()]), [GRANTED]);
    session.run(tenure_postgres::CREATE_TABLES);
    assert_eq!(execute(&mut engine, &[long.acquire()]), [GRANTED]);
}
