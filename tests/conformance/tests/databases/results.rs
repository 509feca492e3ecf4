//! The table for the results of `once`.

use std::assert_matches;

use tenure_client::engine::{Engine, ResultChange};
use tenure_client::once::{MAX_RESULT_SIZE, Origin};
use tenure_support::assert_in_time;

use super::*;

/// Runs work that returns `value`, unless it has run.
fn once(locks: &BlockingLocks, name: &str, value: &str) -> Result<(String, Origin), Error> {
    let once = locks.once(name, 10 * LONG, |_| Ok::<_, Error>(value.to_owned()))?;
    Ok((once.value, once.origin))
}

#[test]
fn once_works_on_the_tables_of_an_earlier_version_or_says_what_to_do() {
    on_each_database(|kind, database| {
        drop(connect(database));
        database.run("drop table tenure_results").unwrap();
        let url = database.url();
        let reader = connect_with(&url, Config::no_table_creation);
        assert_eq!(
            (reader.last_run("a"), reader.forget("a")),
            (Ok(None), Ok(false))
        );

        let grant = |table| {
            database
                .run(&format!(
                    "grant select, insert, update, delete on {table} to guest"
                ))
                .unwrap()
        };
        if kind == Database::PostgreSql {
            database.run("create user guest password 'secret'; grant usage on schema test0 to guest; alter user guest set search_path = test0").unwrap();
        } else {
            database
                .run("create user guest identified by 'secret'")
                .unwrap();
            grant("tenure_transactions");
        }
        drop(["tenure_locks", "tenure_holders", "tenure_queue"].map(grant));
        let user = url.split(['/', '@']).nth(2).unwrap();
        let (proxy, guest_url) = start_proxy(&url.replacen(user, "guest:secret", 1));
        let guest = connect_with(&guest_url, |config| config.reply_timeout(LONG));
        let held = guest.request("held").lease(10 * LONG).acquire().unwrap();
        // The connection must last.
        proxy.refuse(true);
        let refuses = |locks: &BlockingLocks, is_denied: bool| {
            let error = once(locks, "a", "1").unwrap_err();
            match is_denied {
                true => {
                    assert_matches!(error, Error::Denied(_));
                    assert_matches!(locks.history("a"), Err(Error::Denied(_)));
                }
                false => {
                    assert_matches!(error, Error::Misconfigured(_));
                    assert_eq!(locks.last_run("a"), Ok(None));
                }
            }
            assert!(error.to_string().contains("`tenure schema`"), "{error}");
        };
        refuses(&reader, false);
        // Only PostgreSQL tells a user without privileges that the table is missing.
        refuses(&guest, kind != Database::PostgreSql);

        let owner = connect(database);
        assert_eq!(once(&owner, "a", "1"), Ok(("1".into(), Origin::Ran)));
        refuses(&guest, true);
        grant("tenure_results");
        for locks in [&guest, &reader] {
            assert_eq!(once(locks, "a", "2"), Ok(("1".into(), Origin::Stored)));
        }
        assert_in_time!(held.release().unwrap().confirmed);

        let (name, value) = ("{%}".repeat(341), "x".repeat(MAX_RESULT_SIZE));
        assert_eq!(once(&owner, &name, &value).unwrap().1, Origin::Ran);
        assert_eq!(once(&guest, &name, ""), Ok((value, Origin::Stored)));
        assert_eq!(
            [&name, &name].map(|name| guest.forget(name)),
            [Ok(true), Ok(false)]
        );
        replay_takes_one_round_trip(database);
        result_is_not_stored_while_the_lock_changes_hands(kind, database);
    });
}

/// An empty table would let finished work run again, and make the restore fail.
#[test]
fn dropped_table_is_created_again_only_after_the_time_for_a_restore() {
    let check = |kind| {
        let database = InDatabase::on_own_server(kind).unwrap();
        let locks = connect(&database);
        once(&locks, "a", "1").unwrap();
        let dropped_at = Instant::now();
        database.run("drop table tenure_results").unwrap();
        assert!(eventually(LONG, || once(&locks, "a", "2").is_ok()));
        assert!(
            dropped_at.elapsed() >= TIME_FOR_A_RESTORE,
            "{}",
            kind.name()
        );
    };
    thread::scope(|scope| {
        scope.spawn(|| check(Database::PostgreSql));
        check(Database::MariaDb);
    });
}

fn replay_takes_one_round_trip(database: &InDatabase) {
    let (proxy, locks) = connect_through_proxy(database);
    let rounds = [(); 10].map(|()| {
        let before = proxy.counts().round_trips;
        assert_eq!(once(&locks, "a", "").unwrap().1, Origin::Stored);
        proxy.counts().round_trips - before
    });
    // On a stalled machine, a call gives up on its first read.
    assert!(rounds.contains(&1), "{rounds:?}");
}

/// The take-over has written its token but not committed when the old holder stores its result.
fn result_is_not_stored_while_the_lock_changes_hands(kind: Database, database: &InDatabase) {
    let config = Config::from_url(&database.url()).unwrap();
    let (mut engine, others): (Box<dyn Engine>, _) = match kind {
        Database::PostgreSql => (
            Box::new(tenure_postgres::internal::engine(&config).unwrap()),
            "select 1 from pg_locks where not granted",
        ),
        _ => (
            Box::new(tenure_mysql::internal::engine(&config).unwrap()),
            "select 1 from information_schema.processlist where info like '%into @locked%' and id <> connection_id()",
        ),
    };
    engine.open(LONG).unwrap();
    let key = if kind == Database::PostgreSql {
        "key"
    } else {
        "name"
    };
    database
        .run(&format!(
            "insert into tenure_locks ({key}, token) values ('b', 'old')"
        ))
        .unwrap();
    database
        .run(&format!(
            "begin; update tenure_locks set token = 'new' where {key} = 'b'"
        ))
        .unwrap();
    let store = |token: &str| {
        (
            "b".into(),
            ResultChange::by_holder(token.into(), Some((token.into(), 10 * LONG))),
        )
    };
    let stored = thread::scope(|scope| {
        let storing = scope.spawn(|| engine.change_results(&[store("old")], LONG));
        assert!(eventually(LONG, || storing.is_finished()
            || !database.run(others).unwrap().is_empty()));
        database.run("commit").unwrap();
        storing.join().unwrap()
    });
    // On a stalled machine, the wait for the row ends first.
    assert_ne!(stored, Ok(vec![true]));
    assert_eq!(
        engine.change_results(&[store("new"), store("old")], LONG),
        Ok(vec![true, false])
    );
    assert_eq!(
        engine.read_results(&["b".into(), "c".into()], LONG),
        Ok(vec![Some("new".into()), None])
    );
}
