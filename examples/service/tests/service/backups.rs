//! Dumps and restores databases in the way that `docs/databases.md` advises.

use std::fs::{self, File};
use std::ops::Range;
use std::process::Command;
use std::time::Duration;

use sqlx::PgPool;
use tenure::blocking::BlockingLocks;
use tenure::once::Origin;
use tenure::postgres::CREATE_TABLES;
use tenure::postgres::transaction::sqlx::once;
use tenure_support::ServerVersion;
use tenure_support::servers::{mysql, postgres};

const PAGE: &str = include_str!("../../../../docs/databases.md");
const KEEP: Duration = Duration::from_hours(1);
const TABLES: &str = "tenure_locks, tenure_holders, tenure_queue, tenure_results";

/// Returns all options that the section on backups names for a dump, as a shell would pass them.
/// Those for MariaDB stand in one line with the name of its program.
fn options_of_the_page(for_mariadb: bool) -> Vec<&'static str> {
    let section = PAGE.split("\n## ").find(|it| it.starts_with("Backups"));
    let lines = section.unwrap().lines();
    let lines = lines.filter(|line| line.contains("`mariadb-dump") == for_mariadb);
    let spans = lines.flat_map(|line| line.split('`').skip(1).step_by(2));
    let options = spans.filter_map(|span| match span.split_once(' ') {
        Some(("pg_dump" | "mariadb-dump", options)) => Some(options),
        _ => span.starts_with('-').then_some(span),
    });
    let words = options.flat_map(|options| options.split(' '));
    words.map(|word| word.trim_matches('\'')).collect()
}

fn run_job(locks: &BlockingLocks, name: &str) -> Origin {
    locks.once(name, KEEP, |_| anyhow::Ok(())).unwrap().origin
}

#[tokio::main]
async fn pay(database: &postgres::Database<'_>, order: i64) -> Origin {
    let pool = PgPool::connect(&database.url_of("shop")).await.unwrap();
    let mut transaction = pool.begin().await.unwrap();
    let name = format!("order:{order}:pay");
    let paid = once(&mut transaction, name, KEEP, async |transaction| {
        let insert = sqlx::query("insert into payments values ($1)").bind(order);
        insert.execute(&mut **transaction).await?;
        anyhow::Ok(())
    });
    let origin = paid.await.unwrap().origin;
    transaction.commit().await.unwrap();
    pool.close().await;
    origin
}

#[test]
fn postgresql_has_each_payment_once_and_remembers_jobs_after_a_restore() {
    let server = postgres::Server::start(&[]);
    let [old, new] = [server.database(), server.database()];
    old.session().run(&format!(
        "create user shop; create user locks;
        alter database {} owner to shop; alter database {} owner to shop",
        old.name, new.name
    ));
    let connect = |database: &postgres::Database<'_>, user| {
        postgres::connect(&database.url_of(user), "").unwrap()
    };

    // The locks have their own user, but the application's user owns the tables.
    server.session("shop", &old.name).run(&format!(
        "create table payments (id bigint); {CREATE_TABLES};
        grant select, insert, update, delete on {TABLES} to locks"
    ));
    run_job(&connect(&old, "locks"), "before");
    pay(&old, 42);
    let options = ["--clean", "--if-exists"];
    let dump = old.dump(
        "shop",
        &[&options, &options_of_the_page(false)[..]].concat(),
    );
    run_job(&connect(&old, "locks"), "after");
    pay(&old, 43);

    // Both messages are delivered again: after a restore in place, and in a new database.
    for database in [&old, &new] {
        database.restore("shop", &dump);
        assert_eq!(pay(database, 42), Origin::Stored);
        assert_eq!(pay(database, 43), Origin::Ran);
        let payments = database.session().run("select id from payments order by 1");
        assert_eq!(payments, ["42", "43"]);

        let locks = connect(database, "locks");
        assert_eq!(run_job(&locks, "before"), Origin::Stored);
        assert_eq!(run_job(&locks, "after"), Origin::Ran);
    }
}

#[test]
fn mariadb_has_all_orders_and_remembers_jobs_after_a_replay_of_its_binary_log() {
    replay_binary_log("shop");
    replay_binary_log("locks");
}

fn replay_binary_log(database_of_locks: &str) {
    let options = ["--skip-networking", "--log-bin=log", "--server-id=1"].map(String::from);
    let old = mysql::Server::start_with(ServerVersion::MariaDb, options.into());
    old.sql("create database shop; create database locks");
    let mut shop = old.session_in("shop");
    shop.sql("create table orders (id int primary key)");
    let locks = old.connect_by(&old.url_of("root", database_of_locks));
    let mut take_orders = |orders: Range<u32>| {
        for order in orders {
            run_job(&locks, &format!("job{order}"));
            shop.sql(&format!("insert into orders values ({order})"));
        }
    };

    // With `--flush-logs`, the second file of the log has exactly what the dump lacks.
    take_orders(0..5);
    let mut dump = old.client_program("mariadb-dump");
    dump.args(["--master-data=2", "--flush-logs"]);
    let dump = output(dump.args(options_of_the_page(true)));
    take_orders(5..10);
    let mut log = old.client_program("mariadb-binlog");
    let log = output(log.arg(old.folder().join("data/log.000002")));

    let new = mysql::Server::start(ServerVersion::MariaDb);
    let script = new.folder().join("recovery.sql");
    fs::write(&script, [dump, log].concat()).unwrap();
    let script = File::open(script).unwrap();
    output(new.client_program("mariadb").stdin(script));

    assert_eq!(new.sql("select count(*) from shop.orders"), ["10"]);
    let locks = new.connect_by(&new.url_of("root", database_of_locks));
    for order in 0..10 {
        assert_eq!(run_job(&locks, &format!("job{order}")), Origin::Stored);
    }
}

fn output(command: &mut Command) -> Vec<u8> {
    let output = command.output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {errors}");
    output.stdout
}
