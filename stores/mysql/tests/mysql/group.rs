//! Tests on two nodes of Group Replication. `cargo xtask verify failovers` runs them.

use std::assert_matches;
use std::thread;
use std::time::Duration;

use tenure_blocking::BlockingLocks;
use tenure_client::Error;
use tenure_support::servers::mysql::{Server, Session, group};
use tenure_support::{Proxy, wait_until};

use crate::caller::CREATE_EFFECTS;
use crate::cluster;
use crate::galera::warnings_of_transaction_locks;

const LEASE: Duration = Duration::from_mins(10);

#[test]
#[ignore = "starts a group"]
fn rule_s25_work_in_a_transaction_commits_on_one_of_two_primaries() {
    let (nodes, _) = group("--group-replication-single-primary-mode=OFF");
    nodes[0].sql(tenure_mysql::CREATE_TABLES);
    nodes[0].sql(CREATE_EFFECTS);

    cluster::check_failed_work_after_old_records(&nodes);
    cluster::check_rival_before_each_statement(&nodes);
    cluster::check_abort_during_failing_work(&nodes, "ERROR");
    let states = "select member_state from performance_schema.replication_group_members";
    assert_eq!(cluster::on_all_nodes(&nodes, states), ["ONLINE"; 2]);

    let warning = warnings_of_transaction_locks(&nodes[0]);
    assert_eq!(warning.lines().count(), 1);
    assert!(warning.contains("before the first write"), "{warning}");
}

/// Until the session ends, the second node applies nothing from the next write to `table` on.
fn block(nodes: &[Server; 2], table: &str) -> Session {
    nodes[0].sql(&format!("create table {table} (id serial primary key)"));
    cluster::on_all_nodes(nodes, &format!("select id from {table}"));
    let mut session = nodes[1].session();
    session.sql(&format!("lock tables {table} read"));
    session
}

fn switch_to_a_lagging_primary(consistency: &str) {
    let (nodes, addresses) = group(&format!("--group-replication-consistency={consistency}"));
    let [old, new] = &nodes;
    old.sql("create user app");
    old.sql("grant all on tenure.* to app");
    let routers = [(); 2].map(|()| Proxy::start(addresses[0]).unwrap());
    let url = |address| format!("mysql://app@{address}/tenure?tls=off");
    let [stays, moves] = routers.each_ref().map(|it| old.connect_by(&url(it.addr())));
    let permit = |locks: &BlockingLocks| locks.request("pool").limit(2).lease(LEASE);
    // This lease ends last, so later holders do not conflict on the row of the lock.
    let first = permit(&stays).lease(2 * LEASE).acquire().unwrap();

    let mut admin = new.session();
    let id = admin.sql("select @@server_uuid").remove(0);
    let in_state = |text| {
        format!(
            "select thread_id from performance_schema.threads where processlist_state like '%{text}%'"
        )
    };
    thread::scope(|scope| {
        // The new primary applies its backlog first. Meanwhile, writes form a second backlog.
        let [first_backlog, second_backlog] = ["early", "late"].map(|it| block(&nodes, it));
        old.sql("insert into early values ()");
        scope.spawn(|| old.sql(&format!("select group_replication_set_as_primary('{id}')")));
        wait_until("the switch has begun", || {
            !admin.sql(&in_state("applying buffered")).is_empty()
        });
        old.sql("insert into late values ()");
        let second = permit(&stays).acquire().unwrap();
        let plain = moves
            .request("plain")
            .lease(LEASE)
            .renew_every(Duration::from_secs(1))
            .acquire()
            .unwrap();
        drop(first_backlog);
        wait_until("the new primary is writable", || {
            admin.sql("select @@super_read_only") == ["0"]
        });

        routers[1].divert(Some(addresses[1]));
        let third = permit(&moves).wait(Duration::from_secs(8)).acquire();
        assert!(third.expect_err("three holders").is_retryable());
        assert!(plain.is_held());

        // The client has given up on these sessions, or soon will.
        let sessions = "select id from information_schema.processlist where user = 'app'";
        wait_until("a session waits", || !admin.sql(sessions).is_empty());
        let waiting = admin.sql(sessions);
        wait_until("the server has ended them", || {
            !admin.sql(sessions).iter().any(|id| waiting.contains(id))
        });

        drop(second_backlog);
        routers[0].divert(Some(addresses[1]));
        for lock in [&first, &second, &plain] {
            wait_until("the lock is renewed", || lock.renew_now().is_ok());
        }
        assert_matches!(permit(&moves).try_acquire(), Err(Error::Taken { .. }));
    });
}

#[test]
#[ignore = "starts a group"]
fn rule_s20_switch_to_a_lagging_primary_adds_no_holder_and_costs_no_lock() {
    // The defaults of MySQL 8.0, and of later versions.
    switch_to_a_lagging_primary("EVENTUAL");
    switch_to_a_lagging_primary("BEFORE_ON_PRIMARY_FAILOVER");
}
