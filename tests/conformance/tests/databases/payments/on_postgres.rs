//! What only the statements for PostgreSQL can get wrong.

use tenure_http::IdempotencyKey;
use tenure_postgres::transaction::sqlx::commit_once;
use tenure_support::servers::postgres::{Server, pgbouncer};

use super::*;

fn on_postgres(forms: &[Form], test: impl AsyncFn(&Case<'_>)) {
    in_each_case(&[Database::PostgreSql], forms, test);
}

/// Makes a retry wait for a first attempt, which then ends with `verdict`. Returns both answers.
async fn overlap(replica: &Replica, sql: &str, verdict: Result<(), Failure>) -> [Answer; 2] {
    let mut replica = replica.clone();
    replica.layer = layer().max_waiting(1).wait(LONG);
    let stuck = Stuck::at(&replica, "a").await;
    let retry = |()| replica.run("a", sql.into(), quick());
    let mut retries = FuturesUnordered::from_iter([(); 2].map(retry));
    assert_eq!(retries.next().await.unwrap().status, 409);
    stuck.bank.send(verdict).unwrap();
    [stuck.client.await.unwrap(), retries.next().await.unwrap()]
}

#[test]
fn work_keeps_its_own_lock_timeout_after_a_wait() {
    on_postgres(&[Form::OneCall, Form::Long], async |case| {
        let set = "alter role current_user set lock_timeout = '7s'";
        case.database.run(set).unwrap();
        let note = "insert into payments values (current_setting('lock_timeout'))";
        overlap(&case.replica(3).await, note, Err("declined".into())).await;
        assert_eq!(case.paid(), ["7s"]);
    });
}

#[test]
fn retry_gets_409_despite_a_short_statement_timeout() {
    on_postgres(&[Form::OneCall, Form::Long], async |case| {
        let set = "alter role current_user set statement_timeout = '2s'";
        case.database.run(set).unwrap();
        let mut replica = case.replica(2).await;
        replica.layer = layer().wait(LONG);
        let _stuck = Stuck::at(&replica, "a").await;
        assert_eq!(replica.pay("a", quick()).await.status, 409);
    });
}

#[test]
fn one_call_gives_a_waiting_retry_the_receipt_at_repeatable_read() {
    on_postgres(&[Form::OneCall], async |case| {
        let set = "alter role current_user set default_transaction_isolation = 'repeatable read'";
        case.database.run(set).unwrap();
        let [first, retry] = overlap(&case.replica(3).await, "select 1", Ok(())).await;
        assert_eq!(retry, replay_of(&first));
    });
}

#[test]
fn rule_s25_one_call_stores_no_record_for_work_that_has_left_its_transaction_or_tenant() {
    on_postgres(&[Form::OneCall], async |case| {
        let replica = case.replica(1).await;
        let path = "select set_config('search_path', 'public, ' || current_schema(), true)";
        for (ending, cause) in [
            ("rollback", "ended its transaction"),
            ("reset all", "reset its settings"),
            (path, "search path"),
        ] {
            let sql = format!("insert into payments values ('lost'); {ending}");
            let answer = replica.run("a", sql, quick()).await;
            assert!(answer.text.contains(cause), "{answer:?}");
        }
        assert!(!replica.pay("a", quick()).await.is_replay);
        assert_eq!(case.paid(), ["a"]);
    });
}

#[test]
fn one_call_with_sqlx_survives_a_nested_transaction_and_answers_after_three_round_trips() {
    use sqlx::Acquire as _;

    on_postgres(&[Form::OneCall], async |case| {
        if case.driver != Driver::Sqlx {
            return;
        }
        let (proxy, url) = start_proxy(&case.database.url());
        let options = sqlx::postgres::PgPoolOptions::new().test_before_acquire(false);
        let pool = options.connect(&url).await.unwrap();

        let before = proxy.counts().round_trips;
        let key = IdempotencyKey::for_test("a", "");
        let paid = commit_once(&pool, &key, async |_| Ok::<_, Failure>(())).await;
        assert_eq!(
            (paid.unwrap(), proxy.counts().round_trips - before),
            ((), 3)
        );

        let key = IdempotencyKey::for_test("b", "");
        let declined = commit_once(&pool, &key, async |open| {
            let mut nested = open.begin().await?;
            let insert = sqlx::query("insert into payments values ('b')");
            insert.execute(&mut *nested).await?;
            nested.commit().await?;
            Err::<(), Failure>("declined".into())
        });
        assert_eq!(declined.await.unwrap_err().to_string(), "declined");
        assert!(case.paid().is_empty());
    });
}

#[test]
fn one_call_works_behind_pgbouncer_and_leaves_no_error_in_the_log() {
    let server = Server::start(&[]);
    let folder = server.folder().display();
    // The port is used only in the name of the Unix socket.
    let port = tenure_support::free_address().port();
    let _pooler = pgbouncer(&format!(
        "[databases]\n* = host={folder} user=tenure\n[pgbouncer]\nlisten_addr =\n\
         unix_socket_dir = {folder}\nlisten_port = {port}\nauth_type = any\n\
         pool_mode = transaction\nignore_startup_parameters = extra_float_digits\n"
    ));
    for driver in [Driver::Native, Driver::Sqlx] {
        let database = server.database();
        let witness = database.session();
        witness.run(tenure_postgres::CREATE_TABLES);
        witness.run("create table payments (name text)");
        let name = format!("/{}", database.name);
        let url = database.url().replace(&name, &format!(":{port}{name}"));

        let since = server.log().len();
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let replica = Replica {
                pool: Pool::open(&url, driver, 3).await,
                form: Form::OneCall,
                layer: layer(),
            };
            let [first, retry] = overlap(&replica, "select 1", Ok(())).await;
            assert_eq!(retry, replay_of(&first));
            assert_eq!(replica.pay("a", quick()).await, retry);
        });
        assert_eq!(witness.run("select name from payments"), ["a"]);
        let log = &server.log()[since..];
        assert!(!log.contains("ERROR") && !log.contains("WARNING"), "{log}");
    }
}
