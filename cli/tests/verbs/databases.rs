//! Tests of `run`, `schema` and `doctor` with databases. One test uses a PostgreSQL user with few
//! privileges.

use std::process::Command;
use std::time::Duration;

use tenure::Config;
use tenure::blocking::connect_config;
use tenure_conformance::backends::{Database, InDatabase};
use tenure_support::servers::{mysql, postgres};
use tenure_support::{Folder, clean_command};
use tenure_support::{Proxy, Side};

use crate::harness::{answer_of, json_output, output_of, tenure, tenure_on};

#[test]
fn schema_command_prints_the_tables_without_connecting() {
    for (url, type_of_names) in [
        ("postgres://", " bytea "),
        ("postgresql://app:s3cret@db.invalid/shop", " bytea "),
        ("mysql://", " varbinary"),
        ("mariadb://db.invalid/shop", " varbinary"),
    ] {
        let (status, out, err) = output_of(&mut tenure(&["schema", "--store", url]));
        assert_eq!((status, &*err), (0, ""), "{url}");
        assert!(out.contains(type_of_names), "{url}: {out}");
        for expected in [
            "create table if not exists tenure_locks (",
            "create table if not exists tenure_queue (",
            "--   grant select, insert, update, delete on tenure_locks",
        ] {
            assert!(out.contains(expected), "{url}: {out}");
        }
    }
    let stores_without_tables = [
        tenure_on("redis://db.invalid/", &["schema"]),
        tenure(&["schema"]),
    ];
    for mut command in stores_without_tables {
        let (status, out, err) = output_of(&mut command);
        assert_eq!((status, &*err), (0, ""));
        assert!(
            out.starts_with("-- This store needs no tables.") && out.lines().count() == 1,
            "{out}"
        );
    }
}

#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn doctor_prints_which_database_privileges_to_grant() {
    let database = postgres::Server::shared().database();
    let administrator = database.session();
    administrator.run("create role app login");
    let url = database.url_of("app");
    let doctor = || {
        let (status, out, err) = output_of(&mut tenure_on(&url, &["doctor"]));
        assert_eq!(err, "");
        // The report must not list Redis commands.
        assert!(!out.contains(" +") && !out.contains("RESP3"), "{out}");
        (status, out)
    };
    let (status, out) = doctor();
    assert_eq!(status, 77, "{out}");
    assert!(
        out.contains("-> create the tables as another user"),
        "{out}"
    );
    let (_, sql, _) = output_of(&mut tenure_on(&url, &["schema"]));
    administrator.run(&sql);
    let advice = "-> grant this user select, insert, update and delete on tenure_locks, tenure_holders and tenure_queue";
    let (status, out) = doctor();
    assert_eq!(status, 1, "{out}");
    let refused = "refused: PostgreSQL says: permission denied for table";
    assert!(out.contains(&format!("fail  acquire        {refused} tenure_locks")));
    assert!(out.contains(advice), "{out}");
    administrator.run("grant select, insert, update on tenure_locks to app");
    let (status, out) = doctor();
    assert_eq!(status, 0, "{out}");
    assert!(out.contains(&format!("warn  fair           {refused} tenure_queue")));
    assert!(out.contains(advice), "{out}");
    // That refusal spoils no other check.
    assert!(out.contains("ok    wake-ups"), "{out}");
    assert!(out.contains("delete on tenure_results"), "{out}");
    // The `grant` statement in the comment of the schema gives the user all permissions that
    // `doctor` checks.
    let grant = sql.lines().find_map(|line| line.strip_prefix("--   "));
    administrator.run(grant.unwrap());
    let (status, out) = doctor();
    assert_eq!(status, 0, "{out}");
    assert!(!out.contains("refused"), "{out}");
    administrator.run("revoke delete on tenure_locks from app");
    administrator.run("revoke all on tenure_results from app");
    let (_, out) = doctor();
    let advice = "-> grant this user select, insert, update and delete on tenure_results";
    assert!(out.contains(advice), "{out}");
    assert!(out.contains("warn  clean-up"), "{out}");
    // Only the release of this lock updates its row, and now fails.
    administrator.run(
        "create function refuse() returns trigger language plpgsql as 'begin raise disk_full; end'",
    );
    administrator.run("create trigger refuse before update on tenure_locks for each row when (old.key like '%at-least') execute function refuse()");
    let (_, out) = doctor();
    assert!(out.contains("warn  at-least       not confirmed"), "{out}");
}

fn lead_and_wait_for_several_session_locks(url: &str) {
    let locks = connect_config(&Config::from_url(url).unwrap()).unwrap();
    for start in [&["lead", "x"][..], &["run", "x", "--wait", "1m"]] {
        let held = locks.acquire("y").unwrap();
        let mut command = tenure_on(url, start);
        command.args(["--also", "y", "sh", "-c", "test -z \"$TENURE_FENCE\""]);
        let mut waiter = command.spawn().unwrap();
        tenure_support::wait_until("it holds the first lock", || {
            assert_eq!(waiter.try_wait().unwrap(), None, "{url}");
            locks.inspect("x").unwrap().is_some()
        });
        held.release().unwrap();
        assert!(waiter.wait().unwrap().success(), "{url}");
    }
    let mut fenced = tenure_on(url, &["lead", "x", "--fenced", "true"]);
    assert_eq!(answer_of(&mut fenced).0, 64, "{url}");
}

/// Runs `tenure run` with the options `inner`, while a run with the options `outer` holds the same
/// lock. Returns the exit status.
fn run_while_held(url: &str, outer: &[&str], inner: &[&str]) -> i32 {
    let mut command = tenure_on(url, &["run", "a", "--conflict-exit-code", "99"]);
    // Without `TENURE_HELD`, the inner run behaves like an unrelated process.
    command
        .args(outer)
        .args(["-w", "20s", "--", "env", "-u", "TENURE_HELD"]);
    command.args([env!("CARGO_BIN_EXE_tenure"), "run", "a", "--store", url]);
    let (status, _, err) = answer_of(command.args(inner).arg("true"));
    print!("{err}");
    status
}

#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn run_and_doctor_work_on_every_database() {
    for kind in Database::ALL {
        let database = InDatabase::on_own_server(kind).unwrap();
        let table = match kind {
            Database::MariaDb => database.url().replace("mysql:", "mariadb:"),
            _ => database.url(),
        };
        let session = format!("{table}?mode=session");
        for url in [&table, &session] {
            assert_eq!(run_while_held(url, &[], &[]), 75, "{url}");
            let (status, out, err) = answer_of(&mut tenure_on(
                url,
                &["run", "a", "-w", "20s", "echo", "ran"],
            ));
            assert_eq!((status, &*out), (0, "ran\n"), "{url}: {err}");
            let (status, out, _) = answer_of(&mut tenure_on(url, &["doctor"]));
            assert_eq!(status, 0, "{out}");
            for check in [
                "exclusion",
                "release",
                "inspect",
                "fences",
                "fair",
                "at-least",
                "list",
                "force-release",
                "once",
            ] {
                assert!(out.contains(&format!("ok    {check} ")), "{out}");
            }
            assert_eq!(out.contains("by session locks"), *url == session, "{out}");
            assert!(!out.contains("clean-up"), "{out}");
        }
        let once = |url| {
            answer_of(&mut tenure_on(
                url,
                &["run", "b", "--once", "1h", "echo", "ran"],
            ))
        };
        assert_eq!([once(&table).1, once(&table).1], ["ran\n", ""], "{table}");
        let (status, _, err) = once(&session);
        assert!(status == 64 && err.contains("session locks"), "{err}");
        lead_and_wait_for_several_session_locks(&session);
        let shared = &["--shared"];
        assert_eq!(run_while_held(&table, shared, shared), 0, "{table}");
        assert_eq!(run_while_held(&table, shared, &[]), 75, "{table}");
        assert_eq!(run_while_held(&table, &[], shared), 75, "{table}");
        assert_eq!(run_while_held(&session, shared, shared), 64, "{session}");
        if kind != Database::PostgreSql {
            database.run("revoke delete on `test%`.* from app").unwrap();
            let (_, out, _) = answer_of(&mut tenure_on(&table, &["doctor"]));
            assert!(out.contains("warn  clean-up"), "{out}");
        }
    }
}

/// If one database replicates the other, a row with the same key would stop the replication.
#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn doctor_leaves_no_equal_keys_in_two_databases() {
    for kind in Database::ALL {
        let [source, target] = [(); 2].map(|()| {
            let database = InDatabase::new(kind).unwrap();
            let (status, out, _) = answer_of(&mut tenure_on(&database.url(), &["doctor"]));
            assert_eq!(status, 0, "{out}");
            let key = match kind {
                Database::PostgreSql => "key",
                _ => "hex(name)",
            };
            let keys = database.run(&format!("select {key} from tenure_locks"));
            keys.unwrap()
        });
        assert!(!source.is_empty());
        assert!(!source.iter().any(|key| target.contains(key)), "{source:?}");
    }
}

#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn run_with_many_locks_on_a_distant_database_leaves_none_taken() {
    let names = Vec::from_iter((0..200).map(|number| number.to_string()));
    for kind in Database::ALL {
        let database = InDatabase::on_own_server(kind).unwrap();
        let url = database.url();
        let address = url.rsplit(['@', '/']).nth(1).unwrap();
        let proxy = Proxy::start(address.parse().unwrap()).unwrap();
        proxy.delay(Side::ToServer, Duration::from_millis(20));
        let distant = url.replace(address, &proxy.addr().to_string());
        for wait in ["0", "3s"] {
            let mut run = tenure_on(&distant, &["run", "a", "--wait", wait]);
            run.args(names.iter().flat_map(|name| ["--also", name]));
            let (status, _, err) = output_of(run.arg("true"));
            // A run that has timed out must leave no lock either, and a retry would hide one.
            let taken = database.run("select 1 from tenure_locks where until_us > 0");
            assert_eq!(taken.unwrap().len(), 0, "{kind:?}, {wait}: {err}");
            tenure_support::assert_in_time!(status != 69, "{kind:?}, {wait}: {err}");
            assert_eq!((status, &*err), (0, ""), "{kind:?}, {wait}");
        }
    }
}

/// Runs the commands that acquire no lock, and checks that they find none.
fn find_no_locks(command: impl Fn(&[&str]) -> Command) {
    for args in [
        &["status", "a"][..],
        &["list"],
        &["release", "a", "--force"],
    ] {
        let (status, out, err) = answer_of(&mut command(args));
        assert!(
            status == 0 && !err.contains("warning"),
            "{args:?}: {out}{err}"
        );
    }
}

#[test]
fn commands_that_acquire_no_lock_create_no_file() {
    let folder = Folder::new().unwrap();
    let url = format!("sqlite:{}/locks.db", folder.path().display());
    find_no_locks(|args| tenure_on(&url, args));
    find_no_locks(|args| {
        let mut command = tenure(args);
        command.env("XDG_STATE_HOME", folder.path());
        command
    });
    assert_eq!(folder.path().read_dir().unwrap().count(), 0);
    // A client that stays open, as in `watch`, finds the file later.
    let config = Config::from_url(&url).unwrap();
    let reader = connect_config(&config.clone().no_table_creation()).unwrap();
    assert!(reader.inspect("a").unwrap().is_none());
    let _lock = connect_config(&config).unwrap().acquire("a").unwrap();
    assert!(reader.inspect("a").unwrap().is_some());
}

#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn doctor_prints_the_statement_that_closes_the_tables_to_anon() {
    let server = postgres::Server::start(&[]);
    let database = server.database();
    let administrator = database.session();
    let advice = || {
        let (_, out, _) = answer_of(&mut tenure_on(&database.url(), &["doctor"]));
        let words = Vec::from_iter(out.split_whitespace()).join(" ");
        let (_, rest) = words.split_once("run: revoke")?;
        let (tables, _) = rest.split_once("from anon")?;
        Some(format!("revoke {tables} from anon"))
    };
    administrator.run("create role anon");
    assert_eq!(advice(), None);

    administrator.run("grant all on all tables in schema public to anon");
    administrator.run("alter table tenure_queue enable row level security");
    let revoke = advice().unwrap();
    assert!(
        revoke.contains("tenure_results") && !revoke.contains("tenure_queue"),
        "{revoke}"
    );
    administrator.run(&revoke);
    assert_eq!(advice(), None);
}

#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn reading_commands_and_doctor_create_no_tables_under_a_publication() {
    let database = postgres::Server::shared().database();
    let (url, administrator) = (database.url(), database.session());
    let config = Config::from_url(&url).unwrap().no_table_creation();
    let reader = connect_config(&config).unwrap();
    assert!(reader.inspect("a").unwrap().is_none());
    find_no_locks(|args| tenure_on(&url, args));
    let mut scopes = vec!["all tables"];
    if administrator.number("show server_version_num") >= 150_000 {
        scopes.push("tables in schema public");
    }
    for scope in scopes {
        administrator.run(&format!(
            "drop publication if exists feed; create publication feed for {scope}"
        ));
        let (status, out, _) = answer_of(&mut tenure_on(&url, &["doctor"]));
        assert_eq!(status, 1, "{out}");
        assert!(
            out.contains("fail  publication    feed would publish"),
            "{out}"
        );
    }
    let tables = "select count(*) from pg_tables where tablename like 'tenure%'";
    assert_eq!(administrator.number(tables), 0);
    let holder = database.connect();
    let _lock = holder.acquire("a").unwrap();
    assert!(reader.inspect("a").unwrap().is_some());
    let (status, out, _) = answer_of(&mut tenure_on(&url, &["doctor"]));
    assert_eq!(status, 0, "{out}");
    assert!(out.contains("warn  publication    feed publishes"), "{out}");
    assert!(out.contains("  connections  "), "{out}");
    assert!(out.contains("not tried, because a subscriber"), "{out}");
    // The tables of an earlier version.
    administrator.run("drop table tenure_results");
    let (status, out, _) = answer_of(&mut tenure_on(&url, &["doctor"]));
    assert!(status == 0 && out.contains("warn  once "), "{out}");
    for args in [&["status", "a"][..], &["release", "a", "--force"]] {
        let (status, _, err) = answer_of(&mut tenure_on(&url, args));
        assert!(status == 0 && !err.contains("tenure:"), "{err}");
    }
    assert_eq!(
        administrator.number(&format!("{tables} and tablename = 'tenure_results'")),
        0
    );
}

#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn instances_of_the_migration_recipe_leave_connections_for_the_migration() {
    let server = postgres::Server::start(&["max_connections=20"]);
    let database = server.database();
    let administrator = database.session();
    let recipe = include_str!("../../../docs/recipes.md")
        .split("-- PostgreSQL\n")
        .nth(1)
        .unwrap();
    for statement in recipe.lines().take_while(|line| *line != "```") {
        administrator.run(statement);
    }
    let url = database.url_of("locks").replace(&database.name, "locks");
    let holder = postgres::connect(&url, "").unwrap();
    let lock = holder.acquire("migrate:orders").unwrap();
    let recipe = include_str!("../../../docs/recipes.md");
    let script = &recipe[recipe.find("for attempt in").unwrap()..];
    let script = script[..script.find("```").unwrap()]
        .replace("tenure run", concat!(env!("CARGO_BIN_EXE_tenure"), " run"))
        .replace("./migrate.sh", "true")
        .replace("./server", "true");
    let start = |_| {
        clean_command("sh")
            .args(["-c", &script])
            .env("TENURE_STORE", &url)
            .spawn()
    };
    let instances: Vec<_> = (0..25).map(start).map(Result::unwrap).collect();
    tenure_support::wait_until("doctor finds a free connection", || {
        output_of(&mut tenure_on(&database.url(), &["doctor"]))
            .1
            .contains("  connections  ")
    });
    lock.release().unwrap();
    for mut instance in instances {
        assert!(instance.wait().unwrap().success());
    }
}

#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn sql_of_the_migration_recipe_works_on_mysql_and_mariadb() {
    tenure_support::servers::mysql::on_both(|server| {
        let recipe = include_str!("../../../docs/recipes.md");
        let between = |start, end| {
            recipe
                .split(start)
                .nth(1)
                .unwrap()
                .split(end)
                .next()
                .unwrap()
        };
        server.sql(between("-- MySQL and MariaDB\n", ";\n```"));
        let url = server.url_of("locks:secret", "locks");
        assert_eq!(answer_of(&mut tenure_on(&url, &["run", "a", "true"])).0, 0);
        let (mut session, _earlier) = (server.session(), server.session());
        assert_ne!(session.sql(between("mysql -Nse \"", "\")")), ["0"]);
    });
}

#[test]
#[cfg(not(any(feature = "sqlserver", feature = "oracle")))]
fn store_that_was_left_out_names_its_feature() {
    for kind in ["sqlserver", "oracle"] {
        let url = format!("{kind}://app:s3cret@db.invalid/shop");
        let (status, _, err) = output_of(&mut tenure_on(&url, &["status", "a"]));
        assert_eq!(status, 64, "{err}");
        assert!(err.contains(&format!("`--features {kind}`")), "{err}");
    }
}

#[test]
#[cfg(all(feature = "sqlserver", feature = "oracle"))]
#[ignore = "starts the stand-ins: `cargo xtask verify stores`"]
fn commands_work_on_sql_server_and_oracle() {
    let sql_server = tenure_support::servers::sqlserver::SqlServer::start();
    let oracle = tenure_support::servers::oracle::Oracle::start();
    for url in [sql_server.url(), oracle.url()] {
        let run = |arguments: &[&str]| answer_of(&mut tenure_on(&url, arguments));
        let (status, out, err) = run(&["doctor"]);
        assert_eq!((status, &*err), (0, ""), "{out}");
        for check in [
            "ok    database",
            "ok    freezes",
            "ok    exclusion",
            "ok    release",
            "ok    wake-ups",
        ] {
            assert!(out.contains(check), "{out}");
        }
        let locks = connect_config(&Config::from_url(&url).unwrap()).unwrap();
        let lock = locks.acquire("job").unwrap();
        assert!(run(&["status", "job"]).1.contains("another-session"));
        assert_eq!(run(&["run", "job", "--", "true"]).0, 75);
        let (_, _, err) = output_of(&mut tenure_on(&url, &["release", "--force", "job"]));
        assert!(err.contains("kill"), "{err}");
        assert_eq!(run(&["wait", "job", "--wait", "0"]).0, 75);
        lock.release().unwrap();
        assert_eq!(run(&["wait", "job"]).0, 0);
        let (status, out, _) = run(&["run", "job", "--", "echo", "done"]);
        assert_eq!((status, &*out), (0, "done\n"));
        lead_and_wait_for_several_session_locks(&url);
    }
}

#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn script_of_the_migration_recipe_waits_for_earlier_sessions() {
    let server = postgres::Server::start(&[]);
    let database = server.database();
    // With a default role, the user's new tables belong to the application.
    database.session().run(
        "create role shop login; create role migrator login in role shop;
        alter role migrator set role shop",
    );
    let earlier = server.session("migrator", &database.name);
    let recipe = include_str!("../../../docs/recipes.md");
    let script = &recipe[recipe.find("set -e\nwhile").unwrap()..];
    let script = script[..script.find("```").unwrap()]
        .replace("./migrate up", "echo migrated")
        .replace("sleep 1", "exit 9");
    let migrate = || {
        let mut shell = clean_command("sh");
        shell
            .args(["-c", &script])
            .env("PGHOST", server.folder())
            .env_remove("PGPORT");
        output_of(
            shell
                .env("PGUSER", "migrator")
                .env("PGDATABASE", &database.name),
        )
    };
    assert_eq!(migrate(), (9, String::new(), String::new()));
    drop(earlier);
    let _application = server.session("shop", &database.name);
    tenure_support::wait_until("the script migrates", || migrate().1 == "migrated\n");
}

#[cfg(feature = "etcd")]
#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn command_works_on_etcd_and_doctor_asks_for_compaction() {
    let server = tenure_support::servers::etcd::Server::start(&[]);
    let run = |arguments: &[&str]| answer_of(&mut tenure_on(&server.url(), arguments));
    for expected in ["ran\n", ""] {
        let (status, out, err) = run(&["run", "--once", "1h", "a/b", "--", "echo", "ran"]);
        assert_eq!((status, &*out), (0, expected), "{err}");
    }
    let (status, out, err) = run(&["doctor"]);
    assert_eq!(status, 0, "{out}{err}");
    for expected in ["--auto-compaction-retention", "of 2048 MiB", "within a day"] {
        assert!(out.contains(expected), "{out}");
    }
    server.ctl(&["compact", "3"]);
    let (_, out, _) = run(&["doctor"]);
    assert!(out.contains("old revisions have been removed"), "{out}");
}

#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn run_and_doctor_warn_of_session_locks_on_galera() {
    let nodes = mysql::galera();
    for (mode, warnings, cause) in [
        ("", 0, "leases are safe"),
        ("&mode=session", 1, "each node has its own session locks"),
    ] {
        let url = format!("{}{mode}&connect_timeout=30s", nodes[0].url());
        let (status, _, err) = answer_of(&mut tenure_on(&url, &["run", "a", "--", "true"]));
        assert_eq!(
            (status, err.matches("other nodes").count()),
            (0, warnings),
            "{err}"
        );
        let (status, out, _) = answer_of(&mut tenure_on(&url, &["doctor"]));
        assert_eq!(status, 0, "{out}");
        assert!(
            out.contains(&format!("warn  writers        Galera: {cause}")),
            "{out}"
        );
    }
}

#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn json_of_status_says_that_the_record_could_not_be_read() {
    let database = postgres::Server::shared().database();
    let url = database.url();
    assert_eq!(
        answer_of(&mut tenure_on(&url, &["run", "job", "--once=1h", "true"])).0,
        0
    );
    let status = || {
        let (status, out, _) = answer_of(&mut tenure_on(&url, &["status", "job", "--json"]));
        assert_eq!(status, 0);
        serde_json::from_str::<serde_json::Value>(&out).unwrap()
    };
    assert_eq!(status().get("record_error"), None);

    let migration = database.session();
    migration.run("begin; lock tenure_results");
    let json = status();
    assert!(
        json["record_error"].is_string() && json.get("last_run").is_none(),
        "{json}"
    );
}

#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn schema_command_creates_the_tables_in_the_one_schema_of_the_url() {
    let server = postgres::Server::shared();
    server.database().session().run("create role worker login");
    for (query, schema) in [
        ("schema=Jobs", "Jobs"),
        ("search_path=Jobs", "jobs"),
        ("options=-csearch_path%3Djobs", "jobs"),
        (
            "schema=%24%24'%22%5C%0A,%20tenure_queue%20%C3%A4",
            "$$'\"\\\n, tenure_queue ä",
        ),
        ("search_path=jobs,public", "public"),
    ] {
        let database = server.database();
        let administrator = database.session();
        let quoted = schema.replace('"', "\"\"");
        administrator.run(&format!("create schema if not exists \"{quoted}\""));
        let path = administrator.run("show search_path");

        let url = format!("{}?{query}", database.url_of("worker"));
        let (_, sql, _) = answer_of(&mut tenure_on(&url, &["schema"]));
        administrator.run(&sql);
        let schemas = "select schemaname from pg_tables where tablename like 'tenure%'";
        assert_eq!(administrator.run(schemas), [schema; 4], "{sql}");
        assert_eq!(administrator.run("show search_path"), path);

        for grant in sql.lines().filter_map(|line| line.strip_prefix("--   ")) {
            administrator.run(&grant.replace("to app;", "to worker;"));
        }
        let (status, _, err) = answer_of(&mut tenure_on(&url, &["run", "a", "--once=1h", "true"]));
        assert_eq!((status, &*err), (0, ""), "{query}");
    }
}

#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn doctor_advises_the_primary_if_the_database_is_read_only() {
    fn check(url: &str, make_read_only: impl FnOnce() -> Vec<String>) {
        // The first run creates the tables.
        let (status, _, err) = answer_of(&mut tenure_on(url, &["run", "a", "true"]));
        assert_eq!(status, 0, "{err}");
        make_read_only();
        let (status, out, _) = output_of(&mut tenure_on(url, &["doctor"]));
        assert_eq!(status, 69, "{out}");
        assert!(out.contains("-> connect to the primary"), "{out}");
        assert!(!out.contains("firewall"), "{out}");
    }

    let database = postgres::Server::shared().database();
    let sql = "do $$ begin execute format(\
        'alter database %I set default_transaction_read_only = on', current_database()); end $$";
    check(&database.url(), || database.session().run(sql));
    mysql::on_both(|server| check(&server.url(), || server.sql("set global read_only = 1")));
}

#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn user_from_whom_row_level_security_hides_rows_is_refused() {
    const POLICY: &str = "create policy USER on TABLE to USER using (true)";
    const ENABLE: &str = "alter table TABLE enable row level security";
    assert!(include_str!("../../../docs/postgres.md").contains(POLICY));

    let database = postgres::Server::shared().database();
    let administrator = database.session();
    let on_each_table = |sql: &str| {
        for table in ["locks", "holders", "queue", "results"] {
            administrator.run(&sql.replace("TABLE", &format!("tenure_{table}")));
        }
    };
    let run_as = |user, words: &str| {
        let words = Vec::from_iter(words.split(' '));
        let (status, out, err) = answer_of(&mut tenure_on(&database.url_of(user), &words));
        (status, out + &err)
    };
    let assert_advises_policy = |words, expected_status| {
        let (status, text) = run_as("monitor", words);
        assert_eq!(status, expected_status, "{text}");
        assert!(!text.contains("grant "), "{text}");
        assert!(text.contains("a policy with `using (true)`"), "{text}");
        text
    };
    let assert_healthy = |user| {
        let (status, text) = run_as(user, "doctor");
        assert_eq!(status, 0, "{text}");
        assert!(!text.contains("row-level"), "{text}");
    };

    let locks = database.connect();
    let request = locks.request("held").lease(Duration::from_hours(1));
    let _lock = request.acquire().unwrap();
    administrator.run("create role maker login; create role monitor login; create role colleague");
    on_each_table("alter table TABLE owner to maker; grant all on TABLE to monitor");

    administrator.run(&ENABLE.replace("TABLE", "tenure_results"));
    let text = assert_advises_policy("doctor", 0);
    assert!(text.contains("rows of tenure_results, so"), "{text}");
    let text = assert_advises_policy("run job --once-per 1h echo started", 77);
    assert!(!text.contains("started"), "{text}");
    assert_eq!(run_as("monitor", "run job true").0, 0);

    // The policy of another user does not help.
    on_each_table(ENABLE);
    on_each_table(&POLICY.replace("USER", "colleague"));
    let text = assert_advises_policy("doctor", 77);
    assert!(text.contains("tenure_locks, tenure_queue"), "{text}");
    for words in [
        "run free true",
        "run held true",
        "status held",
        "list",
        "wait held",
    ] {
        assert_advises_policy(words, 77);
    }
    assert_healthy("maker");

    on_each_table(&POLICY.replace("USER", "monitor"));
    assert_healthy("monitor");
    let (_, text) = run_as("monitor", "status held");
    assert!(text.contains("State:   held"), "{text}");

    // A policy for all users also works.
    on_each_table("alter policy monitor on TABLE to public");
    assert_healthy("monitor");

    // A policy that needs a web token hides rows, and so does one that restricts.
    on_each_table("alter policy monitor on TABLE using (current_setting('jwt', true) = 'a')");
    assert_advises_policy("status held", 77);
    on_each_table("alter policy monitor on TABLE using (true)");
    on_each_table("create policy none on TABLE as restrictive using (false)");
    assert_advises_policy("status held", 77);
    on_each_table("drop policy none on TABLE");
    on_each_table("create policy none on TABLE as restrictive for delete using (false)");
    assert_advises_policy("forget job", 77);
    on_each_table("drop policy none on TABLE");

    administrator.run("revoke select on pg_policy from public");
    assert_healthy("monitor");
}

#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn missing_table_of_results_means_no_run_but_stops_work_that_must_run_once() {
    const GRANT: &str = "grant select, insert, update, delete on";
    /// The user of `guest_url` cannot create the table again.
    fn check(url: &str, guest_url: &str, sql: impl Fn(&str) -> Vec<String>, grant: &str) {
        let once = ["run", "a", "--once=1h", "echo", "ran"];
        assert_eq!(answer_of(&mut tenure_on(url, &once)).1, "ran\n");
        sql("drop table tenure_results");
        sql(grant);
        for line in ["status a", "release a --force", "list --jobs"] {
            let words = Vec::from_iter(line.split(' ').chain(["--json"]));
            let (status, out, err) = answer_of(&mut tenure_on(guest_url, &words));
            assert_eq!((status, &*err), (0, ""), "{line}: {out}");
            let json: serde_json::Value = serde_json::from_str(&out).unwrap();
            assert!(json["record_error"].is_null() && json["last_run"].is_null());
        }
        let (status, out, err) = output_of(&mut tenure_on(guest_url, &once));
        assert_eq!((status, &*out), (69, ""), "{err}");
        let mut plain = tenure_on(guest_url, &["run", "b", "true"]);
        assert_eq!(answer_of(&mut plain).0, 0);
    }

    let database = postgres::Server::shared().database();
    let grant = format!("create role guest login; {GRANT} all tables in schema public to guest");
    let sql = |sql: &str| database.session().run(sql);
    check(&database.url(), &database.url_of("guest"), sql, &grant);
    mysql::on_both(|server| {
        let grant = format!("create user guest@localhost; {GRANT} * to guest@localhost");
        let guest_url = server.url().replace("root@", "guest@");
        check(&server.url(), &guest_url, |sql| server.sql(sql), &grant);
    });
}

#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn doctor_warns_of_an_unreachable_host_and_fails_for_a_second_primary() {
    let old = postgres::Server::start(&[]);
    let new = old.start_standby();
    let hosts = [&old, &new].map(|it| it.folder().to_str().unwrap().replace('/', "%2F"));
    let url = format!(
        "postgres://tenure@{}/postgres?connect_timeout=1m&reply_timeout=1m",
        hosts.join(",")
    );
    let expect = |expected, verdicts: [&str; 2]| {
        let (status, json) = json_output(&mut tenure_on(&url, &["doctor"]));
        let checks = json.as_array().unwrap().iter();
        let hosts = checks.filter(|check| check["check"] == "host");
        let found = Vec::from_iter(hosts.map(|check| check["status"].as_str().unwrap()));
        assert_eq!((status, &found[..]), (expected, &verdicts[..]), "{json:#}");
    };
    expect(0, ["ok", "ok"]);
    old.kill();
    new.session("tenure", "postgres").run("select pg_promote()");
    expect(0, ["warn", "ok"]);
    old.restart();
    expect(1, ["fail", "ok"]);
}
