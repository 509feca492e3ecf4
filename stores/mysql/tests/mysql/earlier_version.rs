//! Tests with the tables and statements of an earlier version, which has only exclusive locks.

const EARLIER_TABLES: &str = "\
create table if not exists tenure_locks (
  name varbinary(1400) not null, slot int not null default 0, token varbinary(400) not null default '',
  until_us bigint not null default 0, fence bigint not null default 0,
  note varbinary(800) not null default '', note_until_us bigint not null default 0,
  primary key (name, slot)) engine=innodb;
create table if not exists tenure_queue (
  name varbinary(1400) not null, token varbinary(400) not null,
  came_us bigint not null, alive_us bigint not null, lease_us bigint not null,
  primary key (name, token)) engine=innodb;";

/// Acquires the lock `a` if it is free.
const EARLIER_ACQUIRE: &str = "\
update tenure_locks set token = 'old', until_us = 1 << 60
  where name = 'lock:a' and slot = 0 and until_us <= timestampdiff(microsecond, '1970-01-01', utc_timestamp(6))";

const EARLIER_READ: &str =
    "select cast(token as char) from tenure_locks where name = 'lock:a' and slot = 0";

const EARLIER_JOIN: &str = "insert into tenure_queue (name, token, came_us, alive_us, lease_us) values ('lock:b', 'old', 1, 1, 1)";

#[test]
fn earlier_version_and_readers_exclude_each_other_whichever_has_created_the_tables() {
    tenure_support::servers::mysql::on_shared(|server| {
        for tables in [EARLIER_TABLES, tenure_mysql::CREATE_TABLES] {
            server.sql("drop table if exists tenure_locks, tenure_queue, tenure_holders");
            server.sql(tables);
            let locks = server.connect();
            let reader = || locks.lock("a").shared().try_acquire().unwrap().acquired();
            let lock = reader().unwrap();
            server.sql(EARLIER_ACQUIRE);
            assert_eq!(server.sql(EARLIER_READ), ["*"]);
            lock.release().unwrap();
            server.sql(EARLIER_ACQUIRE);
            assert_eq!(server.sql(EARLIER_READ), ["old"]);
            assert!(reader().is_none());
            server.sql(EARLIER_JOIN);
            assert_eq!(
                server.sql("select cast(most as char) from tenure_queue"),
                ["1"]
            );
        }
    });
}
