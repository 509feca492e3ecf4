//! Runs a command between the statements of another, like PostgreSQL's isolation tester.
//!
//! A message is not atomic: another session can commit between any two of its statements. That
//! window is too short for a race to hit it. So from each [start state](starts), these tests stop
//! one [action](actions) before each of its statements, run another in a second session, and check
//! the [rules]. The second action runs to its end, or up to its first commit.
//!
//! The store's own code builds the messages and reads the replies. Only the server's clock is
//! replaced, so that a lease can end between two statements.

mod actions;
mod client;
mod model;
mod rules;
mod starts;
pub(crate) mod stepper;
mod tester;

use std::thread;

use tenure_support::ServerVersion;
use tenure_support::servers::mysql::Server;

use self::actions::{Action, Op};
use self::starts::Start;
use self::tester::Tester;

/// Says whether to try a pair. The first action is the one that is stopped.
type Selection = fn(&Action, &Action) -> bool;

#[test]
fn rule_s20_waiter_can_join_during_a_release() {
    try_pairs(&[starts::FULL_SEMAPHORE], |first, second| {
        first.is_only(|op| matches!(op, Op::Release(_)))
            && second.is_only(|op| matches!(op, Op::Arrive(request) if request.waited_us > 0))
    });
}

#[test]
fn rule_s20_row_can_appear_during_a_renewal() {
    try_pairs(&[starts::SWEPT_ROW], |first, second| {
        let renews = matches!(first, Action::RenewAndGiveUp(_))
            || first.is_only(|op| matches!(op, Op::Renew(_) | Op::Rotate(_)));
        renews && second.is_only(|op| matches!(op, Op::Arrive(_)))
    });
}

#[test]
fn rule_s25_lock_can_change_hands_while_a_result_is_stored() {
    try_pairs(&[starts::EXPIRED_RESULT], |first, second| {
        first.concerns_results() && second.concerns_results()
    });
}

#[test]
fn lock_can_change_hands_while_its_status_is_read() {
    try_pairs(&[starts::WRITER_BEHIND_READERS], |first, _| {
        matches!(first, Action::Status)
    });
}

#[test]
#[ignore = "slow: `cargo xtask verify orders` runs it"]
fn all_pairs_keep_the_rules() {
    try_pairs(starts::ALL, |_, _| true);
}

fn try_pairs(starts: &[Start], selection: Selection) {
    thread::scope(|scope| {
        for kind in ServerVersion::SQL {
            scope.spawn(move || try_pairs_on(kind, starts, selection));
        }
    });
}

fn try_pairs_on(kind: ServerVersion, starts: &[Start], selection: Selection) {
    let server = Server::start(kind);
    let mut tester = Tester::new(&server);
    let mut violations = Vec::new();

    for start in starts {
        let state = tester.reach(start);
        let actions = actions::possible(&state.model);
        for first in &actions {
            for second in &actions {
                if !selection(first, second) || first.shares_a_request_with(second) {
                    continue;
                }
                if let Err(violation) = tester.try_orders(&state, first, second) {
                    violations.push(format!(
                        "{violation}\n  start: {start:?}\n  first: {first:?}\n  second: {second:?}"
                    ));
                }
            }
        }
    }

    println!("{kind}: {} orders", tester.orders);
    assert!(tester.orders > 0);
    assert!(violations.is_empty(), "{kind}:\n{}", violations.join("\n"));
}
