//! Tests with clients on both nodes of a Galera cluster.

use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Barrier, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use std::{env, thread};

use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, Transaction, TxOpts};
use tenure_blocking::{BlockingLocks, BlockingRequest, Error, Risk};
use tenure_mysql::transaction;
use tenure_support::Attempted;
use tenure_support::clients::is_refused;
use tenure_support::servers::mysql::{Server, galera, on_shared};
use tenure_support::wait::{LONG, wait_until};
use tenure_support::witness::{Witness, random};
use tokio::runtime::Runtime;

use crate::caller::CREATE_EFFECTS;
use crate::cluster::{self, on_all_nodes};

/// Long enough that no lock expires during a test.
const LEASE: Duration = Duration::from_mins(10);

/// Returns the nodes. One test at a time uses them, so that its requests really meet.
fn nodes() -> MutexGuard<'static, [Server; 2]> {
    static NODES: OnceLock<Mutex<[Server; 2]>> = OnceLock::new();
    let nodes = NODES.get_or_init(|| {
        let nodes = galera();
        nodes[0].sql(tenure_mysql::CREATE_TABLES);
        nodes[0].sql(CREATE_EFFECTS);
        nodes[1].sql("set wsrep_sync_wait = 1; select 1 from tenure_locks");
        Mutex::new(nodes)
    });
    nodes.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Lets two clients of each node start `step` at the same moment, again and again. Passes the
/// number of the round.
fn in_rounds(nodes: &[Server; 2], step: impl Fn(&BlockingLocks, u32) + Sync) {
    let clients = [0, 1, 0, 1].map(|node| nodes[node].connect());
    let start = Barrier::new(clients.len());
    let until = Instant::now() + Duration::from_secs(2);
    for round in (0..).take_while(|round| *round < 20 || Instant::now() < until) {
        thread::scope(|scope| {
            for locks in &clients {
                scope.spawn(|| {
                    start.wait();
                    step(locks, round);
                });
            }
        });
    }
}

/// Acquires, renews and releases a lock.
fn hold(witness: &Witness, request: BlockingRequest, limit: u32) {
    let lock = request.lease(LEASE).wait(LONG).acquire().unwrap();
    witness.watch(&lock.held(), limit, || lock.renew_now().unwrap());
    tenure_support::assert_in_time!(lock.release().unwrap().confirmed);
}

#[test]
fn all_kinds_of_leases_exclude_each_other_across_nodes() {
    let (nodes, witness) = (nodes(), Witness::start());
    in_rounds(&nodes, |locks, _| {
        let request = locks.request("mixed");
        match random() % 5 {
            0 => hold(&witness, request, 1),
            1 => hold(&witness, request.fenced(), 1),
            2 => hold(&witness, request.fair().fenced(), 1),
            _ => hold(&witness, request.shared(), u32::MAX),
        }
    });
    assert!(nodes[0].connect().inspect("mixed").unwrap().is_none());
}

#[test]
fn fair_lock_has_one_holder_across_nodes() {
    let witness = Witness::start();
    in_rounds(&nodes(), |locks, _| {
        hold(&witness, locks.request("fair").fair(), 1)
    });
}

#[test]
fn last_permit_is_granted_on_one_node() {
    let (nodes, witness) = (nodes(), Witness::start());
    let permit = |locks: &BlockingLocks| locks.request("permits").limit(2);
    // This lease ends last, so the other holders do not change the end of the lock.
    let first = permit(&nodes[0].connect())
        .lease(2 * LEASE)
        .acquire()
        .unwrap();
    witness.watch(&first.held(), 2, || {
        in_rounds(&nodes, |locks, _| hold(&witness, permit(locks), 2));
    });
}

#[test]
fn work_runs_once_across_nodes() {
    let (witness, runs) = (Witness::start(), AtomicU64::new(0));
    in_rounds(&nodes(), |locks, round| {
        let name = format!("once{round}");
        let work = |_| Ok::<_, Error>(runs.fetch_add(1, Ordering::Relaxed));
        let once = locks.request(&name).wait(LONG).once(LEASE, work).unwrap();
        witness.result(&name, once.value);
        assert_eq!(once.value, u64::from(round));
    });
}

#[test]
fn work_in_a_transaction_commits_on_one_node() {
    type Failure = Box<dyn std::error::Error>;
    const ORDERS: u32 = 100;
    async fn pay(conn: &mut Conn, order: u32) -> Result<(), Failure> {
        let mut open = conn.start_transaction(TxOpts::default()).await?;
        let work = async |open: &mut Transaction<'_>| {
            let sql = format!("insert into payments values (null, {order})");
            open.query_drop(sql).await.map_err(Failure::from)
        };
        transaction::once(&mut open, format!("pay{order}"), LEASE, work).await?;
        Ok(open.commit().await?)
    }
    let nodes = nodes();
    nodes[0].sql("create table payments (id serial primary key, order_id int)");
    let pay_until_done = async |node: &Server, order| {
        let until = Instant::now() + LONG;
        while let Err(error) = pay(&mut Conn::from_url(node.url()).await.unwrap(), order).await {
            assert!(Instant::now() < until, "{error}");
        }
    };
    Runtime::new().unwrap().block_on(async {
        for order in 0..ORDERS {
            tokio::join!(
                pay_until_done(&nodes[0], order),
                pay_until_done(&nodes[1], order)
            );
        }
    });
    let paid = on_all_nodes(&nodes, "select count(*) from payments group by order_id");
    assert_eq!(paid, ["1"; ORDERS as usize]);
}

#[test]
fn rule_s25_failed_work_is_undone_on_all_nodes() {
    cluster::check_failed_work_after_old_records(&nodes());
}

#[test]
fn failed_work_does_not_hide_an_abort() {
    cluster::check_abort_during_failing_work(&nodes(), "ERROR 1213");
}

#[test]
fn work_commits_once_whenever_a_rival_commits() {
    cluster::check_rival_before_each_statement(&nodes());
}

#[test]
fn lagging_node_with_dirty_reads_does_not_call_a_held_lock_free() {
    let nodes = nodes();
    nodes[1].sql("set global wsrep_dirty_reads = 1");
    let theirs = nodes[1].connect_by(&format!("{}&reply_timeout=2s", nodes[1].url()));
    wait_until("it is connected", || theirs.ready().is_ok());
    nodes[1].sql("set global wsrep_dirty_reads = 0");

    let mut lag = nodes[1].session();
    lag.sql("flush tables with read lock");
    let _held = nodes[0]
        .connect()
        .request("dirty")
        .lease(LEASE)
        .acquire()
        .unwrap();
    theirs.inspect("dirty").unwrap_err();
    lag.sql("unlock tables");
    wait_until("the node has caught up", || {
        matches!(theirs.inspect("dirty"), Ok(Some(_)))
    });
}

#[test]
fn other_node_sees_each_grant_and_release_at_once() {
    let nodes = nodes();
    let [ours, theirs] = nodes.each_ref().map(Server::connect);
    for _ in 0..100 {
        let lock = ours.request("seen").lease(LEASE).acquire().unwrap();
        assert!(theirs.inspect("seen").unwrap().is_some());
        assert!(is_refused(&theirs, "seen"));
        lock.release().unwrap();
        assert!(theirs.inspect("seen").unwrap().is_none());
    }
}

/// Makes the next test take transaction locks at this URL, and nothing else.
const VARIABLE: &str = "TENURE_TRANSACTION_URL";

#[test]
fn transaction_locks_warn_once_in_a_cluster() {
    if let Ok(url) = env::var(VARIABLE) {
        return Runtime::new().unwrap().block_on(async {
            let mut conn = Conn::from_url(url).await.unwrap();
            let mut open = transaction::begin_read_committed(&mut conn).await.unwrap();
            transaction::lock(&mut open, "a").await.unwrap();
            assert!(transaction::try_lock(&mut open, "b").await.succeeded());
        });
    }
    let warning = format!("tenure: warning: {}\n", Risk::LocalToNode);
    assert_eq!(warnings_of_transaction_locks(&nodes()[0]), warning);
    on_shared(|server| {
        server.sql(tenure_mysql::CREATE_TABLES);
        assert_eq!(warnings_of_transaction_locks(server), "");
    });
}

/// Returns what a new process prints when it takes two transaction locks.
pub(crate) fn warnings_of_transaction_locks(server: &Server) -> String {
    let output = Command::new(env::current_exe().unwrap())
        .args([
            "--exact",
            "galera::transaction_locks_warn_once_in_a_cluster",
        ])
        .env(VARIABLE, server.url())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}
