//! Checks of `transaction::once` that hold in Galera, and in Group Replication with two primaries.

use std::time::Duration;

use tenure_client::once::{Keep, Period};
use tenure_support::servers::mysql::Server;

use crate::caller::Caller;

const DAY: Duration = Duration::from_hours(24);

/// Returns the result of a query, which must be the same on both nodes once they have caught up.
pub(crate) fn on_all_nodes(nodes: &[Server; 2], sql: &str) -> Vec<String> {
    let [first, second] = nodes.each_ref().map(|node| {
        let mut session = node.session();
        session.sql(
            "set /*M! wsrep_sync_wait = 1 */ /*!80000 group_replication_consistency = 'BEFORE' */",
        );
        session.sql(sql)
    });
    assert_eq!(first, second, "the nodes differ: {sql}");
    first
}

/// Counts the committed writes with this text. Also compares the records of the nodes.
fn count(nodes: &[Server; 2], text: &str) -> usize {
    on_all_nodes(
        nodes,
        "select concat(hex(name), hex(value), until_us) from tenure_results order by name",
    );
    on_all_nodes(
        nodes,
        &format!("select id from effects where text = '{text}' order by id"),
    )
    .len()
}

/// Commits work on the first node. That aborts each transaction that has the name on the second.
fn commit_on_first_node(nodes: &[Server; 2], name: &str) {
    let mut rival: Caller = Caller::begin(&nodes[0]);
    rival.once(name, DAY, |_| Ok(())).unwrap();
    rival.run("commit").unwrap();
    assert_eq!(count(nodes, name), 1);
}

pub(crate) fn check_failed_work_after_old_records(nodes: &[Server; 2]) {
    let fail = |keep: Keep| {
        let before = count(nodes, "old");
        let mut caller: Caller = Caller::begin(&nodes[0]);
        let result = caller.once("old", keep, |_| Err("declined".into()));
        assert_eq!(result.unwrap_err().to_string(), "declined");
        caller.run("commit").unwrap();
        assert_eq!(count(nodes, "old"), before);
    };

    // No row, the two that failures leave, a record that is not of the period, and an expired one.
    (0..3).for_each(|_| fail(DAY.into()));
    commit_on_first_node(nodes, "old");
    fail(Period::days(1).into());
    nodes[0].sql("update tenure_results set until_us = 1000 where name = 'lock:old'");
    fail(DAY.into());
}

/// The caller must get an error with the text `expected`, also through an outer call.
pub(crate) fn check_abort_during_failing_work(nodes: &[Server; 2], expected: &str) {
    for name in ["alone", "nested"] {
        let fail = |caller: &mut Caller| {
            caller.once(name, DAY, |_| {
                commit_on_first_node(nodes, name);
                Err("declined".into())
            })
        };
        let mut caller: Caller = Caller::begin(&nodes[1]);
        let result = match name {
            "alone" => fail(&mut caller),
            _ => caller.once("outer", DAY, fail),
        };
        let error = result.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");

        caller.write("later").unwrap_err();
        caller.run("commit").unwrap();
        assert_eq!(
            [name, "outer", "later"].map(|it| count(nodes, it)),
            [1, 0, 0]
        );
    }
}

/// The caller commits whatever `once` has returned.
pub(crate) fn check_rival_before_each_statement(nodes: &[Server; 2]) {
    for result in [Ok(()), Err("declined")] {
        for position in 1.. {
            let name = format!("race {position} {}", result.is_ok());
            let mut statements = 0;
            let mut caller: Caller = Caller::begin(&nodes[1]);
            caller.before_statement = Box::new(|| {
                statements += 1;
                if statements == position {
                    commit_on_first_node(nodes, &name);
                }
            });
            let mut has_run = false;
            let once = caller.once(&name, DAY, |_| {
                has_run = true;
                Ok(result?)
            });
            let committed = caller.run("commit");
            drop(caller);

            if statements < position {
                break;
            }
            assert!(
                !has_run || once.and(committed).is_err(),
                "{name}: both have paid"
            );
            assert_eq!(count(nodes, &name), 1, "{name}");
        }
    }
}
