//! Tests of [`Exchange`]. Each test supplies the replies of the server.

mod next_steps;

use core::assert_matches;
use core::time::Duration;
use std::vec::Vec;

use super::*;
use crate::config::{LeaseConfig, Wait};
use crate::connection::ServerInfo;
use crate::error::ConnectionFault;
use crate::leases::{EventKind, Holder, LeaseId, LeaseRequest, Options};
use crate::names::Names;
use crate::resp::Value;
use crate::store::Reply;

/// Sends the operations of a lease table, as a driver does. Each test supplies the replies.
struct TestDriver {
    leases: LeaseTable,
    capabilities: Capabilities,
    partial_reply: PartialReply,
    /// The operations that were sent and are still waiting for a reply.
    operations_awaiting_reply: Vec<Exchange>,
    /// A notification about the key arrives just before the reply with this index.
    notified_before_reply: Option<usize>,
}

const NOW: Tick = Tick::ZERO;

impl TestDriver {
    /// Creates a lease table with one request, and sends the first attempt.
    fn with_request(wait: Wait) -> (TestDriver, LeaseId) {
        let capabilities = Capabilities::of(&ServerInfo::default());
        TestDriver::on(capabilities, Options::default(), wait)
    }

    fn on(capabilities: Capabilities, options: Options, wait: Wait) -> (TestDriver, LeaseId) {
        let leases = LeaseTable::new(Names::new("lock:", "me").unwrap(), 1);
        let mut driver = TestDriver {
            leases: leases.with_max_poll_interval(Duration::MAX),
            capabilities,
            partial_reply: PartialReply::default(),
            operations_awaiting_reply: Vec::new(),
            notified_before_reply: None,
        };
        let id = driver.add_request(options, wait);
        (driver, id)
    }

    fn add_request(&mut self, options: Options, wait: Wait) -> LeaseId {
        let request = LeaseRequest {
            name: b"a",
            timing: LeaseConfig::new(Duration::from_secs(30)).build().unwrap(),
            wait,
            secret: [7 + self.leases.len() as u8; 16],
            options,
            requested_at_ms: 0,
        };
        let id = self.leases.acquire(NOW, &request).unwrap();
        self.send_all();
        id
    }

    /// Sends all pending operations of the table.
    fn send_all(&mut self) {
        while let Some(op) = self.leases.poll_op(NOW) {
            self.operations_awaiting_reply
                .push(Exchange::new(&self.capabilities, op));
        }
    }

    /// Answers the commands of the only pending operation, with one item of `values` for each.
    /// Returns the names of those commands.
    fn reply_with(&mut self, values: &[Value<'_>]) -> Vec<Vec<u8>> {
        let exchange = self.operations_awaiting_reply.pop().expect("an exchange");
        assert!(self.operations_awaiting_reply.is_empty());
        let command = self.leases.command(&exchange.op).expect("it is wanted");
        let mut commands = Vec::new();
        let reply_count = exchange.commands(&command, |args| commands.push(args[0].to_vec()));
        assert_eq!(usize::from(reply_count), values.len());
        for (index, value) in values.iter().enumerate() {
            if self.notified_before_reply == Some(index) {
                self.leases.handle_key_changed(NOW, b"lock:a");
            }
            let reply = Response {
                tag: exchange,
                value: *value,
                sent_at: NOW,
                remaining_replies: (values.len() - 1 - index) as u8,
            };
            self.operations_awaiting_reply
                .extend(Exchange::handle_reply(
                    &reply,
                    NOW,
                    &mut self.leases,
                    &mut self.capabilities,
                    &mut self.partial_reply,
                ));
        }
        self.send_all();
        commands
    }
}

#[test]
fn client_reads_the_holders_token_separately_on_older_servers() {
    let (mut driver, _) = TestDriver::with_request(Wait::Now);
    driver.reply_with(&[Value::Error(b"ERR syntax error")]);
    driver.reply_with(&[Value::Null]);
    let commands = driver.reply_with(&[Value::Bulk(b"foreign"), Value::Int(1500)]);
    assert_eq!(commands, [&b"GET"[..], b"PTTL"]);
    let holder = Holder {
        label: None,
        remaining: Some(Duration::from_millis(1500)),
        ..Holder::UNKNOWN
    };
    assert_eq!(
        driver.leases.poll_event().unwrap().kind,
        EventKind::HeldByOther(holder)
    );
}

#[test]
fn cancelled_attempt_is_not_retried_with_a_fallback_command() {
    let (mut driver, id) = TestDriver::with_request(Wait::Forever);
    driver.leases.drop_guard(NOW, id);
    driver.reply_with(&[Value::Error(b"ERR syntax error")]);
    let kinds: Vec<_> = driver
        .operations_awaiting_reply
        .iter()
        .map(|exchange| exchange.op.kind)
        .collect();
    assert_eq!(kinds, [OpKind::Release]);
    driver.reply_with(&[Value::Int(0)]);
    assert!(driver.leases.is_empty() && driver.operations_awaiting_reply.is_empty());
}

#[test]
fn unanswered_attempt_is_cleaned_up_if_it_may_have_been_executed() {
    let failure = Failure::Connection(ConnectionFault::Closed);
    for maybe_executed in [false, true] {
        let (mut driver, id) = TestDriver::with_request(Wait::Now);
        let exchange = driver.operations_awaiting_reply.pop().unwrap();
        let (leases, partial_reply) = (&mut driver.leases, &mut driver.partial_reply);
        exchange.handle_no_reply(NOW, leases, partial_reply, maybe_executed, failure);
        driver.leases.handle_connection_down(NOW);
        driver.leases.drop_guard(NOW, id);
        let clean_up = driver.leases.poll_op(NOW).map(|op| op.kind);
        assert_eq!(clean_up, maybe_executed.then_some(OpKind::Release));
    }
}

#[test]
fn rule_s5_lock_is_acquired_even_if_the_follow_up_read_gets_no_reply() {
    let (mut driver, _) = TestDriver::with_request(Wait::Now);
    driver.reply_with(&[Value::Null]);
    driver.capabilities.start_tracking();
    let request = LeaseRequest {
        name: b"b",
        timing: LeaseConfig::new(Duration::from_secs(30)).build().unwrap(),
        wait: Wait::Forever,
        secret: [8; 16],
        options: Options {
            fair_waiter_lease: Some(Duration::from_secs(1)),
            ..Options::default()
        },
        requested_at_ms: 0,
    };
    driver.leases.acquire(NOW, &request).unwrap();
    driver.send_all();
    let exchange = driver.operations_awaiting_reply.pop().unwrap();
    let command = driver.leases.command(&exchange.op).unwrap();
    assert_eq!(exchange.commands(&command, |_| ()), 3);
    let (leases, partial_reply) = (&mut driver.leases, &mut driver.partial_reply);
    while leases.poll_event().is_some() {}
    let grant_reply = Response {
        tag: exchange,
        value: Value::Int(1),
        sent_at: NOW,
        remaining_replies: 2,
    };
    let next_exchange = Exchange::handle_reply(
        &grant_reply,
        NOW,
        leases,
        &mut driver.capabilities,
        partial_reply,
    );
    assert_eq!(next_exchange, None);
    assert!(leases.poll_event().is_none());
    let failure = Failure::Connection(ConnectionFault::Closed);
    exchange.handle_no_reply(NOW, leases, partial_reply, true, failure);
    let event = leases.poll_event().expect("the answer");
    assert_matches!(event.kind, EventKind::Acquired { .. }, "{event:?}");
}

/// After an unanswered attempt, a release has a command for each of two tokens.
#[test]
fn rule_s8_release_is_no_loss_if_only_its_second_command_fails() {
    for (native_command, error) in [
        (
            Some(CommandForm::Delex),
            &b"WRONGTYPE a reader has the key"[..],
        ),
        (Some(CommandForm::Delex), b"ERR a reader has the key"),
        (None, b"NOSCRIPT"),
    ] {
        let (mut driver, id) = TestDriver::with_request(Wait::Forever);
        driver.capabilities.native_release_command = native_command;
        let unanswered = driver.operations_awaiting_reply.pop().unwrap();
        let closed = Failure::Connection(ConnectionFault::Closed);
        unanswered.handle_no_reply(
            NOW,
            &mut driver.leases,
            &mut driver.partial_reply,
            true,
            closed,
        );
        driver.send_all();
        driver.reply_with(&[Value::Null]);

        driver.leases.release(NOW, id);
        let op = driver.leases.poll_op(NOW).unwrap();
        // The server has known the script until now.
        driver
            .capabilities
            .scripts
            .handle_reply(crate::commands::Script::of(&op), None);
        driver
            .operations_awaiting_reply
            .push(Exchange::new(&driver.capabilities, op));
        driver.reply_with(&[Value::Int(1), Value::Error(error)]);

        let later = NOW + Duration::from_secs(3);
        driver.leases.handle_timeout(later);
        let retry = driver.operations_awaiting_reply.pop().map(|it| it.op);
        let retry = retry.or_else(|| driver.leases.poll_op(later)).unwrap();
        driver
            .leases
            .handle_reply(later, &retry, later, Reply::released(false));
        let end = core::iter::from_fn(|| driver.leases.poll_event())
            .last()
            .unwrap();
        assert_matches!(
            end.kind,
            EventKind::Released {
                confirmed: true,
                ..
            },
            "{end:?}"
        );
    }
}
