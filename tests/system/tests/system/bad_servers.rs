//! Tests with servers that speak another protocol, and with replies that real servers cannot easily
//! be made to send.

use std::assert_matches;
use std::time::{Duration, Instant};

use tenure_client::{
    Cause, ConnectionFault, Error, Failure as Fault, Lock, LockOptions, ProtocolError, Reason,
    ServerError, Wait,
};
use tenure_support::servers::redis::fake::OtherProtocol;
use tenure_support::servers::redis::tenure::LONG;
use tenure_support::{
    Cut, Failure, Handshake, Model, Observed, Proxy, ReceivedCommand, Recorder, ScriptedReply,
    ScriptedServer, ServerVersion, TestClient,
};

type Outcome = Result<(), Failure>;

const NAME: &str = "orders";
const KEY: &str = "lock:orders";
/// Longer than the client needs to reconnect to the wrong server.
const LEASE: Duration = Duration::from_secs(4);
const SHORT: Duration = Duration::from_millis(800);
const TIMEOUT: Duration = Duration::from_secs(1);
const TLS: ConnectionFault = ConnectionFault::Protocol(ProtocolError::TlsPeer);
const HTTP: ConnectionFault = ConnectionFault::Protocol(ProtocolError::HttpPeer);
const SSH: ConnectionFault = ConnectionFault::Protocol(ProtocolError::UnknownType(b'S'));
const TRYAGAIN: &str = "TRYAGAIN Multiple keys request during rehashing of slot";

fn start_client(url: &str) -> Result<TestClient, Failure> {
    TestClient::start(url, |config| {
        config.label("me").max_reconnect_delay(TIMEOUT / 2)
    })
}

/// Returns a URL with short timeouts, for a server that stays silent.
fn with_short_timeouts(url: &str) -> String {
    let ms = TIMEOUT.as_millis();
    format!("{url}?connect_timeout={ms}ms&reply_timeout={ms}ms")
}

/// Acquires a lock that is renewed often, and that a stall of the machine does not end.
fn hold_often_renewed(tenure: &TestClient) -> Result<Lock, Failure> {
    let options = LockOptions::new()
        .lease(Duration::from_hours(1))
        .renew_every(Duration::from_millis(400));
    Ok(tenure.wait(tenure.locks().lock(NAME).options(options).acquire())??)
}

fn model() -> Model {
    Model::new(ServerVersion::Valkey91)
}

fn serve(model: Model) -> Result<ScriptedServer, Failure> {
    let handshake = Handshake {
        server: "valkey".into(),
        version: "9.1.2".into(),
        ..Handshake::default()
    };
    Ok(ScriptedServer::model(handshake, model)?)
}

fn connect(url: &str) -> Result<TestClient, Failure> {
    let tenure = start_client(url)?;
    tenure.wait(tenure.locks().ready())??;
    Ok(tenure)
}

/// Checks that the outcome is a protocol error that contains `word` and is not retryable.
#[track_caller]
fn assert_protocol_error<T>(outcome: Result<T, Error>, fault: ConnectionFault, word: &str) {
    let Err(error) = outcome else {
        panic!("expected a protocol error");
    };
    let reason = Reason::Failure {
        failure: Fault::Connection(fault),
        text: None,
    };
    assert_eq!(error, Error::Protocol(reason));
    assert!(!error.is_retryable());
    assert!(error.to_string().contains(word), "{error}");
}

fn is_renewal(event: &Observed) -> bool {
    matches!(event, Observed::Renewed(_))
}

fn disconnect_count(events: &Recorder) -> usize {
    events.count(|event| matches!(event, Observed::Disconnected(_)))
}

/// Checks that every call fails with `fault` at once, even if it may wait.
fn check_identified(protocol: OtherProtocol, fault: ConnectionFault, word: &str) -> Outcome {
    let server = ScriptedServer::other_protocol(protocol)?;
    let tenure = start_client(&server.url())?;
    assert_protocol_error(tenure.wait(tenure.locks().ready())?, fault, word);
    let locks = tenure.locks();
    assert_protocol_error(tenure.wait(locks.try_acquire(NAME))?, fault, word);
    assert_protocol_error(tenure.wait(locks.acquire(NAME))?, fault, word);
    let limited = locks.lock(NAME).wait(Wait::For(LONG * 2)).acquire();
    assert_protocol_error(tenure.wait(limited)?, fault, word);
    let ran = tenure.wait(locks.lock(NAME).run(|_| async { "ran" }))?;
    assert_protocol_error(ran.map_err(Error::from), fault, word);
    assert_eq!(server.commands().len(), 0);
    Ok(())
}

/// Replaces the server with another service while a lock is held and requests wait. Then restores
/// the server.
fn check_identified_on_reconnect(
    protocol: OtherProtocol,
    fault: ConnectionFault,
    word: &str,
) -> Outcome {
    let server = serve(model().key("lock:taken", "somebody else", None))?;
    let other = ScriptedServer::other_protocol(protocol)?;
    let proxy = Proxy::start(server.addr())?;
    let tenure = connect(&proxy.url())?;
    let held = tenure.hold(NAME, LEASE)?;
    let waiting = tenure.spawn(tenure.locks().acquire("taken"));
    let queued = tenure.spawn(tenure.locks().acquire("taken"));
    let attempts = |command: &ReceivedCommand| command.is("SET") && command.arg(1) == "lock:taken";
    assert!(server.wait_for(2, LONG, attempts));

    proxy.redirect(other.addr());
    proxy.cut(Cut::Reset);
    let first_attempt = tenure.locks().acquire("other");
    assert_protocol_error(tenure.wait(first_attempt)?, fault, word);
    // The lock stays held until the client gives it up.
    assert!(held.is_held());
    let lost = tenure.lost(&held, LONG)?;
    assert_matches!(lost.cause, Cause::Expired { .. }, "{lost:?}");
    drop(held);
    // These were told "taken", so they outlast the error.
    assert!(!waiting.is_finished() && !queued.is_finished());

    // The client keeps trying to connect.
    proxy.redirect(server.addr());
    tenure
        .events()
        .wait_for(2, LONG, |event| *event == Observed::Connected)?;
    let lock = tenure.wait(tenure.locks().acquire(NAME))??;
    tenure.release(lock)
}

#[test]
fn tls_server_is_identified_in_the_error() -> Outcome {
    check_identified(OtherProtocol::Tls, TLS, "TLS")
}

#[test]
fn tls_server_is_identified_in_the_error_after_a_reconnect() -> Outcome {
    check_identified_on_reconnect(OtherProtocol::Tls, TLS, "TLS")
}

#[test]
fn web_server_is_identified_in_the_error() -> Outcome {
    check_identified(OtherProtocol::Http, HTTP, "HTTP")
}

#[test]
fn web_server_is_identified_in_the_error_after_a_reconnect() -> Outcome {
    check_identified_on_reconnect(OtherProtocol::Http, HTTP, "HTTP")
}

#[test]
fn other_service_is_identified_in_the_error() -> Outcome {
    check_identified(OtherProtocol::Ssh, SSH, "not valid RESP")
}

#[test]
fn other_service_is_identified_in_the_error_after_a_reconnect() -> Outcome {
    check_identified_on_reconnect(OtherProtocol::Ssh, SSH, "not valid RESP")
}

#[test]
fn silent_server_is_reported_as_unavailable_and_retried() -> Outcome {
    let silent = ScriptedServer::other_protocol(OtherProtocol::Silent)?;
    let server = serve(model())?;
    let proxy = Proxy::start(silent.addr())?;
    let tenure = start_client(&with_short_timeouts(&proxy.url()))?;
    let timed_out = |outcome: Result<(), Error>| {
        let error = outcome.expect_err("a silent server granted it");
        let reason = Reason::Failure {
            failure: Fault::Connection(ConnectionFault::ConnectTimedOut),
            text: Some(format!("127.0.0.1:{} does not answer", proxy.port()).into()),
        };
        assert_eq!(error, Error::Unavailable(reason));
        assert!(error.is_retryable());
    };
    timed_out(tenure.wait(tenure.locks().ready())?);
    let began = Instant::now();
    let request = tenure.locks().lock(NAME).wait(Wait::For(SHORT * 2));
    timed_out(tenure.wait(request.acquire())?.map(drop));
    assert!(began.elapsed() >= SHORT * 2, "{:?}", began.elapsed());

    let waiting = tenure.spawn(tenure.locks().acquire(NAME));
    proxy.redirect(server.addr());
    let lock = tenure.wait(waiting)???;
    tenure.release(lock)
}

#[test]
fn garbage_reply_ends_the_request_and_leaves_no_lock_behind() -> Outcome {
    let set = |command: &ReceivedCommand| command.is("SET");
    let server = serve(model().fault(1..=1, set, "garbage\r\n"))?;
    let tenure = connect(&server.url())?;
    let garbage = ConnectionFault::Protocol(ProtocolError::UnknownType(b'g'));
    assert_protocol_error(tenure.wait(tenure.locks().acquire(NAME))?, garbage, "RESP");
    // The attempt may have been executed, so the client cleans it up on the next connection.
    assert!(server.wait_for(1, LONG, |command| command.is("DELIFEQ")
        && command.connection == 1));
    let sets = server
        .commands()
        .iter()
        .filter(|command| command.is("SET"))
        .count();
    assert_eq!(sets, 1);
    let lock = tenure.wait(tenure.locks().acquire(NAME))??;
    tenure.release(lock)
}

#[test]
fn garbage_reply_to_a_renewal_ends_the_connection_but_not_the_lock() -> Outcome {
    let renewal = |command: &ReceivedCommand| command.is("SET") && command.has("IFEQ");
    let server = serve(model().fault(2..=2, renewal, "garbage\r\n"))?;
    let tenure = connect(&server.url())?;
    let lock = hold_often_renewed(&tenure)?;
    tenure.events().wait_for(3, LONG, is_renewal)?;
    assert_eq!(disconnect_count(tenure.events()), 1);
    assert!(lock.is_held());
    tenure.release(lock)
}

#[test]
fn unexpected_reply_ends_the_connection_but_not_the_lock() -> Outcome {
    let server = serve(model())?;
    let tenure = connect(&server.url())?;
    let lock = hold_often_renewed(&tenure)?;
    tenure.events().wait_for(1, LONG, is_renewal)?;
    server.push(b"+OK\r\n");
    tenure.events().wait_for(1, LONG, |event| {
        *event == Observed::Disconnected(ConnectionFault::UnexpectedReply)
    })?;
    tenure.events().wait_for_more(2, LONG, is_renewal)?;
    // A push is not an unexpected reply.
    server.push(b">2\r\n+invalidate\r\n*1\r\n$1\r\nx\r\n");
    tenure.events().wait_for_more(2, LONG, is_renewal)?;
    assert_eq!(disconnect_count(tenure.events()), 1);
    assert!(lock.is_held());
    tenure.release(lock)
}

#[test]
fn unanswered_attempts_are_limited_and_all_cleaned_up() -> Outcome {
    let set = |command: &ReceivedCommand| command.is("SET") && command.has("NX");
    let server = serve(model().fault(1..=usize::MAX, set, ScriptedReply::Reset))?;
    let tenure = connect(&server.url())?;
    let error = tenure.wait(tenure.locks().acquire(NAME))?.map(drop);
    let reason = Reason::Failure {
        failure: Fault::TooManyUnanswered,
        text: None,
    };
    assert_eq!(error, Err(Error::Unavailable(reason)));
    let tokens = |calls: &[ReceivedCommand], name: &str, at: usize| -> Vec<String> {
        let named = calls.iter().filter(|command| command.is(name));
        let mut tokens: Vec<_> = named.map(|command| command.arg(at)).collect();
        tokens.sort();
        tokens
    };
    let written = tokens(&server.commands(), "SET", 2);
    assert!(written.len() > 3 && written.len() < 10, "{written:?}");
    assert!(server.wait_for(written.len(), LONG, |command| command.is("DELIFEQ")));
    assert_eq!(tokens(&server.commands(), "DELIFEQ", 2), written);
    Ok(())
}

#[test]
fn unanswered_attempts_are_reported_as_unavailable_not_as_taken() -> Outcome {
    let set = |command: &ReceivedCommand| command.is("SET") && command.has("NX");
    // The reply is overdue once, more than once, or not yet when the wait ends.
    for wait in [TIMEOUT * 3 / 2, TIMEOUT * 7 / 2, TIMEOUT / 2] {
        let server = serve(model().fault(1..=usize::MAX, set, ScriptedReply::stall()))?;
        let tenure = connect(&with_short_timeouts(&server.url()))?;
        let request = tenure.locks().lock(NAME).wait(Wait::For(wait));
        let error = tenure.wait(request.acquire())?.map(drop);
        assert_matches!(error, Err(Error::Unavailable(_)), "{wait:?}: {error:?}");
    }
    Ok(())
}

#[test]
fn request_waits_while_its_cluster_slot_is_being_moved() -> Outcome {
    let set = |command: &ReceivedCommand| command.is("SET") && command.has("NX");
    let server = serve(model().fault(1..=4, set, ScriptedReply::error(TRYAGAIN)))?;
    let tenure = connect(&server.url())?;
    let assert_try_again = |outcome: Result<(), Error>| {
        let error = outcome.expect_err("granted in a slot that is being moved");
        let reason = Reason::Failure {
            failure: Fault::Server(ServerError::TryAgain),
            text: Some(TRYAGAIN.into()),
        };
        assert_eq!(error, Error::Unavailable(reason));
        assert!(error.is_retryable());
        assert!(error.to_string().contains("TRYAGAIN"));
    };
    assert_try_again(tenure.wait(tenure.locks().try_acquire(NAME))?.map(drop));
    let lock = tenure.wait(tenure.locks().acquire(NAME))??;
    assert_eq!(
        server
            .commands()
            .iter()
            .filter(|command| set(command))
            .count(),
        5
    );
    tenure.release(lock)?;
    assert_eq!(disconnect_count(tenure.events()), 0);

    let server = serve(model().fault(1..=usize::MAX, set, ScriptedReply::error(TRYAGAIN)))?;
    let tenure = connect(&server.url())?;
    let began = Instant::now();
    let request = tenure.locks().lock(NAME).wait(Wait::For(SHORT));
    assert_try_again(tenure.wait(request.acquire())?.map(drop));
    assert!(began.elapsed() >= SHORT, "{:?}", began.elapsed());
    // Nothing was granted, so no clean-up is needed.
    let cleared = |command: &ReceivedCommand| command.is("DELIFEQ") || command.is("EVALSHA");
    assert_eq!(
        server
            .commands()
            .iter()
            .filter(|command| cleared(command))
            .count(),
        0
    );
    Ok(())
}

#[test]
fn lock_survives_while_its_cluster_slot_is_being_moved() -> Outcome {
    let script = |command: &ReceivedCommand| {
        command.is("EVALSHA") && command.arg(3) == KEY && command.args.len() == 6
    };
    // After these faults, `EVALSHA` gets `NOSCRIPT`, so the client uses `EVAL`.
    let model = Model::new(ServerVersion::Redis70)
        .fault(1..=3, script, ScriptedReply::error(TRYAGAIN))
        .fault(
            1..=usize::MAX,
            |command| command.is("EVAL"),
            ScriptedReply::int(1),
        );
    let server = ScriptedServer::model(Handshake::default(), model)?;
    let tenure = connect(&server.url())?;
    let lock = hold_often_renewed(&tenure)?;
    tenure.events().wait_for(2, LONG, is_renewal)?;
    let failed = tenure.events().count(|event| match event {
        Observed::RenewalFailed(_, Error::Unavailable(Reason::Failure { failure, .. })) => {
            *failure == Fault::Server(ServerError::TryAgain)
        }
        _ => false,
    });
    assert_eq!(failed, 3, "{:?}", tenure.events().all());
    assert!(lock.is_held());
    assert_eq!(disconnect_count(tenure.events()), 0);
    tenure.release(lock)
}
