//! Tests of what a request does after each reply. A poll would hide most of these mistakes, so the
//! tests tell a waiter that polls from one that waits for a notification.

use core::assert_matches;
use std::format;
use std::string::String;

use super::*;
use crate::config::Sharing;
use crate::connection::ServerKind;
use crate::error::StoreFault;
use crate::internal::extend_waits;
use crate::replicas::Replicas;

const OK: &str = "+OK";
const NULL: &str = "_";
const ERROR: &str = "-ERR no";
const WRONG_TYPE: &str = "-WRONGTYPE";
const OTHER_TOKEN: &str = "+theirs";
/// The reply of a script that has found another holder, with an hour left.
const REFUSAL: &str = "*2\r\n$6\r\ntheirs\r\n:3600000";
const FAIR: Options = Options {
    fair_waiter_lease: Some(Duration::from_mins(1)),
    fence_above: None,
    rotate_token: false,
    max_waiters: None,
    replicas: None,
    sharing: Sharing::Exclusive,
};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Next {
    SendsNow,
    /// As for a poll, or after the short pause that follows a notification.
    SendsSoon,
    Rests,
}

fn request(options: Options, wait: Wait) -> (TestDriver, LeaseId) {
    let mut capabilities = Capabilities::of(&ServerInfo::default());
    capabilities.set_tracking(true);
    TestDriver::on(capabilities, options, wait)
}

fn request_on(
    server_kind: ServerKind,
    version: (u16, u16),
    options: Options,
) -> (TestDriver, LeaseId) {
    let server = ServerInfo {
        server_kind,
        version: Some(version),
        ..ServerInfo::default()
    };
    TestDriver::on(Capabilities::of(&server), options, Wait::Now)
}

impl TestDriver {
    /// Like `reply_with`, for replies in RESP. A text after `+` is a token, except for `OK` and the
    /// types of keys. Returns the name of the first command.
    fn answer(&mut self, replies: &[&str]) -> String {
        let encode = |reply: &&str| match reply.strip_prefix('+') {
            None | Some("OK" | "zset") => format!("{reply}\r\n"),
            Some(token) => format!("${}\r\n{token}\r\n", token.len()),
        };
        let replies = Vec::from_iter(replies.iter().map(encode));
        let values = replies.iter().map(|it| crate::resp::read(it.as_bytes()));
        String::from_utf8(self.reply_with(&Vec::from_iter(values)).remove(0)).unwrap()
    }

    fn pause(&self) -> Duration {
        let at = self.leases.timer().at(NOW).unwrap_or(Tick::MAX);
        at.saturating_since(NOW)
    }

    fn next(&mut self) -> Next {
        self.send_all();
        if !self.operations_awaiting_reply.is_empty() {
            Next::SendsNow
        } else if self.pause() < Duration::from_secs(1) {
            Next::SendsSoon
        } else {
            Next::Rests
        }
    }

    fn token(&self, id: LeaseId, attempt: Option<u32>) -> String {
        let tokens = self.leases.tokens(id).unwrap();
        let token = attempt.map_or(tokens.waiter_token(), |attempt| tokens.token(attempt));
        format!("+{}", String::from_utf8_lossy(token.as_bytes()))
    }

    fn event(&mut self) -> EventKind {
        self.leases.poll_event().unwrap().kind
    }
}

#[test]
fn rule_s9_fair_request_rests_only_if_it_has_subscribed_to_an_unchanged_key() {
    let (driver, id) = request(FAIR, Wait::Forever);
    let handed_over = driver.token(id, None);
    let own = driver.token(id, Some(1));
    for (replies, next, is_tracking) in [
        ([REFUSAL, OK, OTHER_TOKEN], Next::Rests, true),
        ([REFUSAL, OK, WRONG_TYPE], Next::Rests, true),
        ([REFUSAL, OK, NULL], Next::SendsNow, true),
        ([REFUSAL, OK, &handed_over], Next::SendsNow, true),
        (
            ["*2\r\n$1\r\na\r\n:0", OK, OTHER_TOKEN],
            Next::SendsNow,
            true,
        ),
        ([REFUSAL, "-LOADING", OTHER_TOKEN], Next::SendsSoon, true),
        ([REFUSAL, ERROR, OTHER_TOKEN], Next::SendsSoon, false),
        ([":1", OK, &own], Next::Rests, true),
        ([":1", OK, NULL], Next::SendsNow, true),
    ] {
        let (mut driver, _) = request(FAIR, Wait::Forever);
        driver.answer(&replies);
        assert_eq!(driver.next(), next, "{replies:?}");
        assert_eq!(
            driver.capabilities.is_tracking(),
            is_tracking,
            "{replies:?}"
        );
    }
}

#[test]
fn rule_s19_fair_waiter_renews_its_place_three_or_four_times_in_its_lease() {
    let (mut driver, _) = request(FAIR, Wait::Forever);
    driver.answer(&[REFUSAL, OK, OTHER_TOKEN]);
    assert!((15_000..=20_000).contains(&driver.pause().as_millis()));
}

#[test]
fn rule_s9_change_during_the_wait_for_replicas_is_not_missed() {
    let replicas = Some(Replicas {
        count: 1,
        within_ms: 100,
        on_disk: false,
    });
    for (notified_before, next) in [
        (None, Next::Rests),
        (Some(2), Next::Rests),
        (Some(3), Next::SendsSoon),
    ] {
        let (mut driver, _) = request(Options { replicas, ..FAIR }, Wait::Forever);
        driver.notified_before_reply = notified_before;
        driver.answer(&[REFUSAL, OK, OTHER_TOKEN, ":1"]);
        assert_eq!(driver.next(), next, "{notified_before:?}");
    }
}

#[test]
fn rule_s9_plain_waiter_tries_again_if_the_key_was_gone_when_it_looked() {
    let (mut driver, _) = request(Options::default(), Wait::Forever);
    driver.answer(&[ERROR]);
    driver.answer(&[NULL]);
    driver.answer(&[NULL, OK, ":3600000"]);
    assert_eq!(driver.next(), Next::SendsNow);
}

#[test]
fn rule_s9_short_wait_makes_its_last_attempt_halfway() {
    let wait = Wait::For(Duration::from_millis(4));
    let (mut driver, _) = request(Options::default(), wait);
    driver.answer(&[OTHER_TOKEN]);
    driver.answer(&[OK, ":3600000"]);
    assert_eq!(driver.pause(), Duration::from_millis(2));
}

#[test]
fn rule_s9_waiter_subscribes_again_after_a_failed_write_of_a_reader_in_its_process() {
    let sharing = Sharing::Unlimited;
    let (mut driver, reader) = request(Options { sharing, ..FAIR }, Wait::Now);
    driver.answer(&[":1"]);
    driver.add_request(FAIR, Wait::Forever);
    driver.answer(&[REFUSAL, OK, WRONG_TYPE]);
    assert_eq!(driver.next(), Next::Rests);

    driver.leases.renew_now(NOW, reader);
    driver.send_all();
    driver.answer(&[ERROR]);
    assert_eq!(driver.next(), Next::SendsNow);
}

#[test]
fn plain_waiter_joins_the_queue_of_a_shared_lock() {
    let (mut driver, _) = request(Options::default(), Wait::Forever);
    driver.answer(&[WRONG_TYPE]);
    driver.answer(&["+zset", OK, ":3600000"]);
    assert_eq!(driver.answer(&[REFUSAL, OK, WRONG_TYPE]), "EVAL");
}

#[test]
fn refusal_stands_if_the_question_for_its_time_gets_no_reply() {
    let (mut driver, _) = request(Options::default(), Wait::Now);
    driver.answer(&[OTHER_TOKEN]);
    let exchange = driver.operations_awaiting_reply.pop().unwrap();
    let closed = Failure::Connection(ConnectionFault::Closed);
    exchange.handle_no_reply(
        NOW,
        &mut driver.leases,
        &mut driver.partial_reply,
        true,
        closed,
    );
    assert_matches!(driver.event(), EventKind::HeldByOther(_));
}

#[test]
fn rule_s6_attempt_with_a_reply_of_the_wrong_type_fails_and_is_cleaned_up() {
    for reply in [":0", ":-1", REFUSAL, "#f"] {
        let (mut driver, _) = request(Options::default(), Wait::Now);
        driver.answer(&[reply]);
        assert_matches!(driver.event(), EventKind::Failed(_), "{reply}");
        assert_eq!(driver.operations_awaiting_reply[0].op.kind, OpKind::Release);
    }
}

#[test]
fn unknown_command_is_replaced_once() {
    let (mut driver, id) = request_on(ServerKind::Valkey, (9, 0), Options::default());
    driver.answer(&[NULL]);
    assert_eq!(driver.next(), Next::Rests);
    driver.leases.renew_now(NOW, id);
    driver.send_all();
    assert_eq!(
        [ERROR, ":1"].map(|it| driver.answer(&[it])),
        ["SET", "EVAL"]
    );

    let (mut driver, _) = request(Options::default(), Wait::Now);
    assert_eq!([ERROR; 2].map(|it| driver.answer(&[it])), ["SET"; 2]);
    assert_matches!(driver.event(), EventKind::Failed(_));
}

#[test]
fn ruvio_gets_the_commands_of_its_version_and_its_limits_are_named() {
    for (version, release) in [((0, 2), "EVAL"), ((0, 3), "DELEX")] {
        let (mut driver, id) = request_on(ServerKind::Ruvio, version, Options::default());
        driver.answer(&[NULL]);
        assert_matches!(driver.event(), EventKind::Acquired { .. });
        driver.leases.release(NOW, id);
        driver.send_all();
        assert_eq!(driver.answer(&[ERROR]), release);
        // The error of a plain release is no sign of a loss, whose cause would now be read.
        let mut next = driver.operations_awaiting_reply.iter();
        assert!(next.all(|it| matches!(it.form, CommandForm::Script(_))));
    }

    let fenced = Options {
        fence_above: Some(0),
        ..Options::default()
    };
    for options in [fenced, FAIR] {
        let (mut driver, _) = request_on(ServerKind::Ruvio, (0, 3), options);
        driver.answer(&[ERROR]);
        let unsupported = Failure::Connection(ConnectionFault::Store(StoreFault::Unsupported));
        assert_matches!(driver.event(), EventKind::Failed(it) if it.failure == unsupported);
    }
}

#[test]
fn rule_s9_only_a_request_without_an_answer_is_given_more_time() {
    let [early, end, later] = [5, 10, 20].map(|seconds| NOW + Duration::from_secs(seconds));
    for (is_refused, now, expected) in [(false, early, end), (false, end, later), (true, end, end)]
    {
        let (mut driver, _) = request(FAIR, Wait::For(end.saturating_since(NOW)));
        if is_refused {
            driver.answer(&[REFUSAL, OK, OTHER_TOKEN]);
        }
        extend_waits(&mut driver.leases, now, later, |_| true);
        assert_eq!(
            crate::internal::wait_ends(&driver.leases, b"lock:a").next(),
            Some(expected)
        );
    }
}
