//! Tests of servers with unusual settings.

use tenure_support::ServerVersion;
use tenure_support::assert_in_time;
use tenure_support::servers::mysql::{Server, on_both};

#[test]
fn server_with_a_read_only_storage_engine_grants_no_lock() {
    on_both(|server| {
        server.connect().ready().unwrap();
        server.restart_read_only();
        for mode in ["lease", "session"] {
            let locks = server.connect_by(&format!("{}&mode={mode}", server.url()));
            let error = locks.try_acquire("a").unwrap_err();
            assert!(
                error.is_retryable() && error.to_string().contains("read-only"),
                "{error}"
            );
        }
    });
}

#[test]
fn tables_are_created_whatever_the_default_row_format_is() {
    on_both(|server| {
        server.sql("set global innodb_default_row_format = compact");
        let lock = server.connect().request("a").shared().acquire();
        assert_in_time!(lock.unwrap().release().unwrap().confirmed);
        let slots = server.sql(
            "select concat(count(*), ' ', min(slot), ' ', max(slot)) from tenure_transactions",
        );
        assert_eq!(slots, ["16384 0 16383"]);
    });
}

#[test]
fn error_names_a_binary_log_of_statements() {
    let options = [
        "--skip-networking",
        "--log-bin=log",
        "--binlog-format=STATEMENT",
    ];
    let server = Server::start_with(ServerVersion::MariaDb, options.map(String::from).into());
    let error = server.connect().try_acquire("a").unwrap_err().to_string();
    assert!(
        error.contains("set binlog_format to ROW or MIXED"),
        "{error}"
    );
}

#[test]
fn login_on_mariadb_does_not_list_the_tables_of_its_database() {
    let server = Server::start(ServerVersion::MariaDb);
    server.connect().ready().unwrap();
    server.sql("set global log_output = 'TABLE', general_log = 1");
    server.connect().ready().unwrap();
    server.sql("set global general_log = 0");

    let messages = server.sql("select argument from mysql.general_log");
    let statements = messages.iter().flat_map(|message| message.split(';'));
    let statements =
        Vec::from_iter(statements.filter(|it| it.contains("information_schema.tables")));
    assert!(!statements.is_empty());
    for statement in statements {
        // The plan counts the directories whose files the server lists.
        let plan = server
            .sql(&format!("explain format=json {statement}"))
            .concat();
        assert!(!plan.contains(r#""scanned_databases": 1"#), "{plan}");
        assert!(plan.contains(r#""scanned_databases": 0"#), "{plan}");
    }
}
