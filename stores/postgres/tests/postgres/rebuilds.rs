//! Tests of reads that wait for a table while an administrator rebuilds it.

use std::thread;

use tenure_client::StoreFault;
use tenure_client::engine::{Bytes, Engine, KeyHolder, Reply, StoreError};
use tenure_support::engine;
use tenure_support::servers::postgres::{Database, Server};
use tenure_support::wait::LONG;
use tenure_support::wait_until;

use crate::batches::{Kind, Request, execute, open_url};
use crate::pooler::Pooler;
use crate::stalls::BLOCKED_COUNT;

/// Returns the answer of a read that began before the commit of a rebuild.
fn read_during_rebuild<T: Send>(
    database: &Database<'_>,
    table: &str,
    mut read: impl FnMut() -> Result<T, StoreError> + Send,
) -> T {
    let migration = database.session();
    let observer = database.session();
    // Only a statement that is already prepared has to wait for the table itself.
    read().unwrap();

    loop {
        migration.run(&format!("begin; alter table {table} add id serial"));
        let answer = thread::scope(|scope| {
            let reader = scope.spawn(&mut read);
            wait_until("the read waits", || {
                observer.number(BLOCKED_COUNT) > 0 || reader.is_finished()
            });
            migration.run("commit");
            reader.join().unwrap()
        });
        migration.run(&format!("alter table {table} drop id"));

        match answer {
            Ok(answer) => return answer,
            // On a slow machine, the read gives up before the commit.
            Err(error) => assert_eq!(error.fault, StoreFault::Busy),
        }
    }
}

#[test]
fn rule_s25_read_that_waits_for_a_rebuild_sees_the_rows() {
    for is_pooled in [false, true] {
        let database = Server::shared().database();
        let pooler = is_pooled.then(|| Pooler::with_one_session(&database));
        let mut engine = open_url(&pooler.as_ref().map_or(database.url(), |it| it.url.clone()));
        let holder = Request::new("a", Kind::Shared, 1);
        let keys = [Bytes::from(*b"a")];
        execute(&mut engine, &[holder.acquire()]);
        let record = "insert into tenure_results values ('a', 'paid', 9e15)";
        database.session().run(record);

        let read_results = || engine.read_results(&keys, LONG);
        let results = read_during_rebuild(&database, "tenure_results", read_results);
        assert_eq!(results, [Some(Bytes::from(*b"paid"))]);

        for table in ["tenure_locks", "tenure_holders"] {
            let locks = read_during_rebuild(&database, table, || engine.inspect(&keys, LONG));
            assert_eq!(locks[0].tokens.len(), 1, "{table}");

            let read_own_key = || engine::execute(&mut engine, &[holder.read()], LONG).remove(0);
            let reply = read_during_rebuild(&database, table, read_own_key);
            let Reply::Refused(state) = reply else {
                panic!("{reply:?}");
            };
            let own = KeyHolder::Token(locks[0].tokens[0].clone());
            assert_eq!(state.holder, own, "{table}");
        }
    }
}
