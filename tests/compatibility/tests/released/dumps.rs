//! Opens dumps of the tables that earlier releases wrote.
//!
//! The other stores have no schema, and the last release writes their keys of every format.

use std::fs;

use tenure_compatibility::repository;
use tenure_support::servers::{mysql, postgres};

use crate::shell::{self, Version::Current};

/// What each format adds to a dump, and how this command must find it.
const READ: [&str; 4] = [
    r#"
    exits() { wanted=$1 status=0; shift; "$@" || status=$?; test $status = $wanted; }
    new status held --json | grep '"old@' | grep -q "\"fence\":$FENCE"
    exits 75 new run held -- true
    exits 75 new run cooling -- true
    echo "$TOKEN" | new release held --token-stdin
    new run held --fenced -- sh -c "test \$TENURE_FENCE -gt $FENCE"
    "#,
    r#"
    new status shared --json | grep '"first@' | grep -q '"second@'
    exits 75 new run shared -- true
    new run shared --limit 3 -- true
    exits 75 new run shared --limit 3 --pass-store -- env -u TENURE_HELD new run shared --limit 3 -- true
    "#,
    r#"
    new run done --once 1h -- false
    exits 65 new run begun --once 1h --at-most-once -- true
    "#,
    r#"
    new status report --json | grep '"last_success"' | grep '"last_failure"' | grep -q '"exit_status":3'
    new list --jobs --json | grep -q '"name":"report"'
    "#,
];

/// Needs the tables of all formats, which this command must add.
const GO_ON: &str = r#"
    new run readers --shared --fair --wait 1m -- true
    for job in true false; do new run job --once-per 52w -- $job; done
    new status job --done-within 1h
"#;

#[test]
fn dumped_sqlite_files_open_whole() {
    for format in 1..=4 {
        let dump = read("sqlite", format);
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("locks.db");
        let file = rusqlite::Connection::open(&path).unwrap();
        file.execute_batch(&dump).unwrap();
        drop(file);
        check(&dump, format, format!("sqlite:{}", path.display()));
    }
}

#[test]
fn dumped_postgres_tables_open_whole() {
    let server = postgres::Server::start(&[]);
    for format in 2..=3 {
        let dump = read("postgres", format);
        let database = server.database();
        database.session().run(&dump);
        check(&dump, format, database.url());
    }
}

#[test]
fn dumped_mysql_tables_open_whole() {
    mysql::on_both(|server| {
        for format in 2..=3 {
            let dump = read("mysql", format);
            let database = format!("format{format}");
            server.sql(&format!("create database {database}"));
            server.session_in(&database).sql(&dump);
            check(&dump, format, server.url_of("root", &database));
        }
    });
}

fn read(store: &str, format: usize) -> String {
    let file = format!("tests/compatibility/dumps/{store}-{format}.sql");
    fs::read_to_string(repository().join(file)).unwrap()
}

fn check(dump: &str, format: usize, url: String) {
    let held = dump.lines().find_map(|line| line.strip_prefix("-- held: "));
    let (token, fence) = held.unwrap().split_once(' ').unwrap();
    let variables = [
        ("TENURE_STORE", url),
        ("TOKEN", token.to_owned()),
        ("FENCE", fence.to_owned()),
    ];

    let script = format!("set -x\n{}{GO_ON}", READ[..format].concat());
    let ended = shell::run(&script, &[("new", Current)], &variables);
    let trace = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.success(), "format {format}: {trace}");
}
