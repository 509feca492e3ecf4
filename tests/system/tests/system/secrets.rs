//! Tests that no event, error or `Debug` output shows a password or the secret of a token.
//!
//! The tests collect all such output and search it for secrets. They use real servers, and servers
//! that repeat commands in their errors.

use std::error::Error as _;
use std::fmt::{Debug, Write as _};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tenure_client::runtime::{Driver, connect_with};
use tenure_client::{Config, Error, Event, LockOptions, Locks, Observer, Reason, Wait};
use tenure_core::config::LeaseConfig;
use tenure_core::connection::ConnectionConfig;
use tenure_core::leases::{LeaseRequest, LeaseTable, Options};
use tenure_core::names::Names;
use tenure_core::queries::{Queries, Query};
use tenure_core::record::Record;
use tenure_core::redis::{Output, RedisClient, RedisConfig};
use tenure_core::resp::Value;
use tenure_core::time::Tick;
use tenure_support::out_of_time;
use tenure_support::servers::redis::fake::OtherProtocol;
use tenure_support::{
    Authority, Client, Cut, Failure, Handshake, Hello, Model, Proxy, ReceivedCommand,
    ScriptedReply, ScriptedServer, Server, ServerVersion, Side, eventually,
};
use tenure_tokio::TokioRuntime;
use tokio::runtime::{Builder, Runtime};

type Outcome = Result<(), Failure>;

const NAME: &str = "orders";
const KEY: &str = "lock:orders";
const PASSWORD: &str = "hunter2/h%s:e@cret";
const ESCAPED_PASSWORD: &str = "hunter2%2Fh%25s%3Ae%40cret";
const MINUTE: Duration = Duration::from_mins(1);
/// The lease of a lock whose end a test waits for.
const SHORT_LEASE: Duration = Duration::from_secs(2);
/// The wait of requests that are expected to fail.
const SHORT: Duration = Duration::from_millis(30);
const SOON: Duration = Duration::from_secs(20);

/// All text that a user could see.
#[derive(Default)]
struct CollectedOutput(Mutex<String>);

impl CollectedOutput {
    fn debug(&self, item: &dyn Debug) {
        let mut text = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        writeln!(text, "{item:?} {item:#?}").expect("writing to a string cannot fail");
    }

    fn error(&self, error: &Error) {
        self.debug(error);
        self.debug(&error.to_string());
        if let Some(source) = error.source() {
            self.debug(&source.to_string());
            self.debug(&source);
        }
        match error {
            Error::Lost(lost) => {
                self.debug(&lost.to_string());
            }
            Error::Taken { holder } => {
                self.debug(&holder.to_string());
            }
            Error::Unavailable(reason)
            | Error::Denied(reason)
            | Error::Misconfigured(reason)
            | Error::Protocol(reason) => {
                self.debug(reason);
                self.debug(&reason.to_string());
                if let Reason::Failure {
                    text: Some(text), ..
                } = reason
                {
                    self.debug(text);
                }
            }
            _ => {}
        }
    }

    fn text(&self) -> String {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

impl Observer for CollectedOutput {
    fn event(&self, event: &Event<'_>) {
        self.debug(event);
        match event {
            Event::Failed { error, .. } | Event::RenewalFailed { error, .. } => self.error(error),
            Event::Lost { lost, .. } => self.debug(&lost.to_string()),
            Event::HeldByOther { holder, .. } => self.debug(&holder.to_string()),
            Event::ConnectFailed { text, .. } => self.debug(text),
            _ => {}
        }
    }
}

/// A client that collects the `Debug` and `Display` output of every value it handles.
struct RecordingClient {
    output: Arc<CollectedOutput>,
    runtime: Runtime,
    locks: Locks,
}

impl RecordingClient {
    fn start(url: &str, output: &Arc<CollectedOutput>) -> Result<RecordingClient, Failure> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let config = Config::from_url(url)?
            .label("me")
            .defaults_for_locks(LockOptions::new().lease(5 * MINUTE))
            .observe(Arc::<CollectedOutput>::clone(output));
        output.debug(&config);
        output.debug(&config.endpoint());
        let entered = runtime.enter();
        let client_runtime = TokioRuntime::new();
        output.debug(&client_runtime);
        let (locks, driver): (Locks, Driver) = connect_with(client_runtime, &config)?;
        output.debug(&driver);
        output.debug(&locks);
        output.debug(&locks.ready());
        drop(entered);
        runtime.spawn(driver);
        if let Err(error) = runtime.block_on(locks.ready()) {
            output.error(&error);
        }
        Ok(RecordingClient {
            output: Arc::clone(output),
            runtime,
            locks,
        })
    }

    fn attempt(&self, wait: Duration) -> Option<tenure_client::Lock> {
        let request = self.locks.lock(NAME).wait(Wait::For(wait));
        self.output.debug(&request);
        let (trying, acquiring) = (request.clone().try_acquire(), request.acquire());
        self.output.debug(&trying);
        self.output.debug(&acquiring);
        match self.runtime.block_on(trying) {
            Ok(lock) => {
                self.record_lock(&lock);
                return Some(lock);
            }
            Err(error) => self.output.error(&error),
        }
        match self.runtime.block_on(acquiring) {
            Ok(lock) => {
                self.record_lock(&lock);
                Some(lock)
            }
            Err(error) => {
                self.output.error(&error);
                None
            }
        }
    }

    fn record_lock(&self, lock: &tenure_client::Lock) {
        self.output.debug(lock);
        self.output.debug(&lock.held());
        self.output.debug(&lock.lost());
        if let Err(error) = lock.check() {
            self.output.error(&error);
        }
        match self.runtime.block_on(lock.renew_now()) {
            Ok(()) => {}
            Err(error) => self.output.error(&error),
        }
    }

    fn release(&self, lock: tenure_client::Lock) {
        let release = lock.release();
        self.output.debug(&release);
        match self.runtime.block_on(release) {
            Ok(released) => self.output.debug(&released),
            Err(error) => self.output.error(&error.into()),
        }
    }

    fn close(&self) {
        let closing = self.locks.close();
        self.output.debug(&closing);
        self.runtime.block_on(closing);
        self.attempt(SHORT);
    }
}

/// The secrets of the tokens seen on the server. A secret is the part between the last two dots.
#[derive(Default)]
struct Secrets(Vec<String>);

impl Secrets {
    fn read(&mut self, client: &mut Client) -> Outcome {
        if let Some(token) = client.get(KEY)? {
            self.add(&token)?;
        }
        Ok(())
    }

    fn add(&mut self, token: &[u8]) -> Outcome {
        let text = String::from_utf8(token.to_vec())?;
        let mut parts = text.rsplit('.');
        let secret = parts.nth(1).ok_or("a token without a secret")?;
        assert_eq!(secret.len(), 32, "{text}");
        self.0.push(secret.to_owned());
        Ok(())
    }

    /// Checks that the output contains neither eight consecutive digits of a secret, nor a part of
    /// the password.
    fn assert_not_in(&self, output: &CollectedOutput, min_count: usize) {
        let text = output.text();
        let mut found: Vec<&String> = self.0.iter().collect();
        found.dedup();
        assert!(
            found.len() >= min_count,
            "only {} secrets were seen",
            found.len()
        );
        for secret in found {
            for at in 0..=secret.len() - 8 {
                let part = &secret[at..at + 8];
                assert!(
                    !text.contains(part),
                    "{part} was shown: {}",
                    line_with(&text, part)
                );
            }
        }
        for part in [PASSWORD, ESCAPED_PASSWORD, "hunter2", "cret"] {
            assert!(
                !text.contains(part),
                "{part} was shown: {}",
                line_with(&text, part)
            );
        }
        // Check that output was collected at all: labels and names are not secret.
        assert!(text.contains(NAME) && text.contains("me"));
    }
}

fn line_with<'a>(text: &'a str, part: &str) -> &'a str {
    text.lines()
        .find(|line| line.contains(part))
        .unwrap_or_default()
}

fn with_password(server: &Server, address: &str) -> Result<String, Failure> {
    let password = format!(">{PASSWORD}");
    let mut client = server.client()?;
    client.ok(&[
        "ACL", "SETUSER", "app", "reset", "on", &password, "~lock:*", "+@all",
    ])?;
    Ok(format!("redis://app:{ESCAPED_PASSWORD}@{address}/"))
}

/// Goes through every way in which a request or a lock can end on a real server.
fn run_all_outcomes(
    server: &Server,
    secrets: &mut Secrets,
    output: &Arc<CollectedOutput>,
) -> Outcome {
    let proxy = Proxy::start(server.addr())?;
    let mut client = server.client()?;
    let me = RecordingClient::start(&with_password(server, &proxy.addr().to_string())?, output)?;
    let other =
        RecordingClient::start(&with_password(server, &server.addr().to_string())?, output)?;

    // The lock is refused to this client and to another one, and then released.
    let lock = me.attempt(SOON).ok_or("not acquired")?;
    secrets.read(&mut client)?;
    let token = client.get(KEY)?.ok_or("there is no key")?;
    assert!(me.attempt(SHORT).is_none() && other.attempt(SHORT).is_none());
    me.release(lock);
    // The key is replaced with an earlier token or deleted, or the lock is abandoned or dropped.
    for end in 0..4 {
        let lock = me.attempt(SOON).ok_or("not acquired")?;
        secrets.read(&mut client)?;
        match end {
            0 => client
                .ok(&[&b"SET"[..], KEY.as_bytes(), &token])
                .map(drop)?,
            1 => drop(client.del(KEY)?),
            _ => {}
        }
        me.record_lock(&lock);
        match end {
            2 => lock.abandon(),
            3 => drop(lock),
            _ => me.release(lock),
        }
        client.del(KEY)?;
    }
    // The key has the wrong type. Then a permission is missing.
    client.ok(&["RPUSH", KEY, "x"])?;
    assert!(me.attempt(SHORT).is_none());
    client.del(KEY)?;
    client.ok(&["ACL", "SETUSER", "app", "-set"])?;
    assert!(me.attempt(SHORT).is_none());
    client.ok(&["ACL", "SETUSER", "app", "+set"])?;
    // A reply is lost, and the client replaces the token of that attempt.
    proxy.hold(Side::ToClient);
    // This lock ends below, while the server is unreachable.
    let request = me.locks.lock(NAME).lease(SHORT_LEASE);
    let waiting = me.runtime.spawn(request.acquire());
    if !eventually(SOON, || client.exists(KEY).unwrap_or(false)) {
        return Err(out_of_time("nothing was acquired"));
    }
    secrets.read(&mut client)?;
    proxy.cut(Cut::Reset);
    proxy.release(Side::ToClient);
    let lock = me.runtime.block_on(waiting)??;
    me.record_lock(&lock);
    // The server becomes unreachable.
    proxy.refuse(true);
    proxy.cut(Cut::Reset);
    me.record_lock(&lock);
    assert!(me.attempt(SHORT).is_none());
    drop(lock);
    proxy.refuse(false);
    let gone = eventually(SOON, || !client.exists(KEY).unwrap_or(true));
    assert!(gone, "the key still exists");
    me.close();
    other.close();
    Ok(())
}

#[test]
#[should_panic(expected = "was shown")]
fn secret_search_finds_a_leaked_secret() {
    let (output, mut secrets) = (CollectedOutput::default(), Secrets::default());
    let token = format!("tn1:p:1:me.{}.1", "0123456789abcdef".repeat(2));
    secrets.add(token.as_bytes()).expect("a token");
    output.debug(&format!("{NAME} me 6789abcd"));
    secrets.assert_not_in(&output, 1);
}

#[test]
fn no_secret_is_shown_during_the_life_of_a_lock() -> Outcome {
    for kind in ServerVersion::selected() {
        let (output, mut secrets) = (Arc::new(CollectedOutput::default()), Secrets::default());
        let server = Server::start(kind, &[])?;
        run_all_outcomes(&server, &mut secrets, &output)?;
        secrets.assert_not_in(&output, 6);
    }
    Ok(())
}

/// Also checks the private key of the client certificate.
#[test]
fn tls_shows_no_secret() -> Outcome {
    let (authority, other) = (Authority::new()?, Authority::named("another authority")?);
    let client_certificate = authority.client()?;
    for kind in ServerVersion::selected() {
        let pair = authority.server(&["127.0.0.1"])?;
        let server = Server::setup(kind).tls(&pair, &authority, "yes").start()?;
        let (cert, key) = client_certificate.write(server.folder(), "mine")?;
        let ca = authority.write(server.folder(), "own.pem")?;
        let other_ca = other.write(server.folder(), "other.pem")?;
        let url = with_password(&server, &server.addr().to_string())?;
        let url = url.replacen("redis:", "rediss:", 1);
        let (ca, other_ca) = (format!("?ca={}", ca.display()), other_ca.display());
        let client_parameters = format!("&cert={}&key={}", cert.display(), key.display());
        let (output, mut secrets) = (Arc::<CollectedOutput>::default(), Secrets::default());
        let me = RecordingClient::start(&format!("{url}{ca}{client_parameters}"), &output)?;
        let lock = me.attempt(SOON).ok_or("not acquired")?;
        secrets.read(&mut server.client()?)?;
        me.release(lock);
        me.close();
        // Cause errors: a missing certificate, an unknown authority, an unknown parameter, and a
        // wrong password.
        RecordingClient::start(&format!("{url}{ca}"), &output)?;
        RecordingClient::start(&format!("{url}?ca={other_ca}{client_parameters}"), &output)?;
        if let Err(error) = Config::from_url(&format!("{url}{ca}&{ESCAPED_PASSWORD}=1")) {
            output.error(&error);
        }
        server
            .client()?
            .ok(&["ACL", "SETUSER", "app", "resetpass", ">x"])?;
        RecordingClient::start(&format!("{url}{ca}{client_parameters}"), &output)?;
        secrets.assert_not_in(&output, 1);
        let text = output.text();
        assert!(text.contains("requires a client certificate"), "{text}");
        assert!(text.contains("not signed by a trusted authority"), "{text}");
        let body = client_certificate
            .key
            .lines()
            .nth(1)
            .ok_or("the key has no body")?;
        assert!(!text.contains(&body[..16]));
    }
    Ok(())
}

#[test]
fn a_wrong_password_is_not_shown() -> Outcome {
    for kind in ServerVersion::selected() {
        // A server that does not know `HELLO` or `AUTH` repeats the arguments in its error.
        for renamed in [
            &[][..],
            &["--rename-command", "HELLO", ""],
            &[
                "--rename-command",
                "HELLO",
                "",
                "--rename-command",
                "AUTH",
                "",
            ],
        ] {
            let output = Arc::new(CollectedOutput::default());
            let server = Server::start(kind, renamed)?;
            let url = with_password(&server, &server.addr().to_string())?;
            server
                .client()?
                .ok(&["ACL", "SETUSER", "app", "resetpass", ">another"])?;
            let client = RecordingClient::start(&url, &output)?;
            assert!(client.attempt(SHORT).is_none());
            client.close();
            Secrets::default().assert_not_in(&output, 0);
        }
    }
    Ok(())
}

/// Returns an error that repeats the arguments of the command.
fn echo_command(command: &ReceivedCommand, quote: &str, style: usize) -> ScriptedReply {
    let words: Vec<String> = (0..command.args.len()).map(|at| command.arg(at)).collect();
    let rest: Vec<String> = words[1..]
        .iter()
        .map(|it| format!("{quote}{it}{quote}"))
        .collect();
    ScriptedReply::error(&match style {
        0 => format!(
            "ERR unknown command {quote}{}{quote}, with args beginning with: {}",
            words[0],
            rest.join(", ")
        ),
        1 => format!(
            "ERR unknown command {quote}{}{quote}, with args beginning with: {} ",
            words[0],
            rest.join(" ")
        ),
        // No known server uses these texts, but the client recognises a token by its format.
        2 => format!("ERR what is {}?", words.join(" ")),
        _ => format!("OOM no room for {}", rest.join(" ")),
    })
}

#[test]
fn secrets_repeated_by_the_server_are_not_shown() -> Outcome {
    for style in 0..4 {
        for quote in ["'", "`", "\""] {
            for refuses_at_once in [true, false] {
                let output = Arc::new(CollectedOutput::default());
                let handshake = Handshake {
                    hello: Hello::Unknown,
                    ..Handshake::with_password("app", PASSWORD)
                };
                let mut model = Model::new(ServerVersion::Redis86);
                let server = ScriptedServer::start(handshake, move |command| {
                    // Refuse either the attempt, or all later commands.
                    let acquire = command.is("SET") && command.has("NX");
                    if acquire == refuses_at_once {
                        return echo_command(command, quote, style);
                    }
                    model.reply(command)
                })?;
                let url = format!("redis://app:{ESCAPED_PASSWORD}@{}/", server.addr());
                let client = RecordingClient::start(&url, &output)?;
                let lock = client.attempt(SHORT);
                assert_eq!(lock.is_none(), refuses_at_once, "{}", output.text());
                drop(lock);
                let mut secrets = Secrets::default();
                for command in server.commands().iter().filter(|command| command.is("SET")) {
                    secrets.add(&command.args[2])?;
                }
                secrets.assert_not_in(&output, 1);
                // Check that the error was collected at all.
                let text = output.text();
                assert!(
                    !refuses_at_once || style == 3 || text.contains("ERR "),
                    "{text}"
                );
            }
        }
    }
    Ok(())
}

#[test]
fn errors_about_other_services_show_no_secret() -> Outcome {
    for other in [OtherProtocol::Http, OtherProtocol::Tls] {
        let output = Arc::new(CollectedOutput::default());
        let server = ScriptedServer::other_protocol(other)?;
        let client = RecordingClient::start(
            &format!("redis://:{ESCAPED_PASSWORD}@{}/", server.addr()),
            &output,
        )?;
        assert!(client.attempt(SHORT).is_none());
        Secrets::default().assert_not_in(&output, 0);
    }
    let error = Config::from_url(&format!("redis://app:{ESCAPED_PASSWORD}@h:0/")).err();
    let output = CollectedOutput::default();
    output.error(&error.ok_or("accepted")?);
    assert!(!output.text().contains("hunter2"));
    Ok(())
}

#[test]
fn debug_output_of_the_state_machines_shows_no_secret() -> Outcome {
    let secret = [0xa7; 16];
    let hex = "a7".repeat(16);
    let output = CollectedOutput::default();
    let now = Tick::from_micros(0);
    let mut config = RedisConfig::new(Names::new("lock:", "me")?);
    config.connection = ConnectionConfig {
        user: Some("app".into()),
        password: Some(PASSWORD.into()),
        ..ConnectionConfig::default()
    };
    output.debug(&config);
    output.debug(&config.connection);
    let request = LeaseRequest {
        name: NAME.as_bytes(),
        timing: LeaseConfig::new(MINUTE).build()?,
        wait: Wait::Forever,
        secret,
        options: Options::default(),
        requested_at_ms: 0,
    };
    output.debug(&request);

    let mut leases = LeaseTable::new(config.names.clone(), 1);
    let id = leases.acquire(now, &request)?;
    let tokens = leases.tokens(id);
    output.debug(&tokens);
    output.debug(&tokens.map(|tokens| tokens.token(1)));
    while let Some(op) = leases.poll_op(now) {
        output.debug(&op);
    }
    output.debug(&leases);

    let mut redis = RedisClient::new(config, 1);
    redis.leases_mut().acquire(now, &request)?;
    let (name, token) = (NAME.as_bytes().into(), secret.as_slice().into());
    redis.start_query(now, &Query::ReleaseByToken { name, token })?;
    let mut sent = Vec::new();
    // The commands are in the client's buffer. The transport accepts first half of the bytes, and
    // then the rest.
    for half in [true, false, true, false, true, false] {
        loop {
            let next = redis.poll_output(now);
            output.debug(&next);
            match next {
                Output::Connect => redis.handle_connected(now),
                Output::Transmit(bytes) => {
                    let taken = if half { bytes.len() / 2 } else { bytes.len() };
                    sent.extend_from_slice(&bytes[..taken]);
                    redis.handle_transmitted(now, taken);
                    break;
                }
                Output::Idle => break,
                _ => {}
            }
        }
        output.debug(&redis);
        // Put a token into the receive buffer too: reply first to `HELLO`, and then to the attempt.
        let reply = match half {
            true => Vec::new(),
            false if !redis.is_up() => b"%1\r\n+proto\r\n:3\r\n".to_vec(),
            false => format!("$45\r\ntn1:p:0:me.{hex}.9").into_bytes(),
        };
        redis.receive_buffer()[..reply.len()].copy_from_slice(&reply);
        redis.received(now, reply.len());
        output.debug(&redis);
    }
    let sent = String::from_utf8_lossy(&sent);
    assert!(sent.contains(PASSWORD) && sent.contains(&hex), "{sent:?}");

    // `Debug` could also show the bytes as numbers.
    let text = output.text();
    for part in [
        "a7a7a7a7",
        "A7A7",
        "167, 167",
        "167,\n",
        "hunter2",
        "104, 117, 110",
    ] {
        assert!(
            !text.contains(part),
            "{part} was shown: {}",
            line_with(&text, part)
        );
    }
    let error = format!("ERR no {PASSWORD} {hex}");
    for reply in [
        Value::Bulk(hex.as_bytes()),
        Value::Error(error.as_bytes()),
        Value::BulkError(error.as_bytes()),
    ] {
        let text = format!("{reply:?} {reply:#?}");
        assert!(!text.contains(PASSWORD) && !text.contains(&hex), "{text}");
    }
    Ok(())
}

#[test]
fn rule_s13_debug_output_of_commands_replies_and_queries_shows_no_secret() -> Outcome {
    let (output, now) = (CollectedOutput::default(), Tick::ZERO);
    let names = Names::new("lock:", "me")?;
    let mut record = Record::default();
    // The first client acquires the lock. The second one is refused, and joins the queue.
    for requested_at_ms in [1, 2] {
        let request = LeaseRequest {
            name: NAME.as_bytes(),
            timing: LeaseConfig::new(MINUTE).build()?,
            wait: Wait::Forever,
            secret: [0xa7; 16],
            options: Options {
                fair_waiter_lease: Some(MINUTE),
                ..Options::NONE
            },
            requested_at_ms,
        };
        let mut leases = LeaseTable::new(names.clone(), 1);
        leases.acquire(now, &request)?;
        let op = leases.poll_op(now).ok_or("no operation")?;
        let command = leases.command(&op).ok_or("no command")?;
        output.debug(&(command, command.to_owned()));
        output.debug(&record.execute(0, &command));
    }
    assert_eq!((record.holders.len(), record.queue.len()), (1, 1));
    output.debug(&(&record, record.inspect(0)));

    let token = record
        .force_release(0, "operator", None)
        .ok_or("no holder")?;
    output.debug(&record);
    let query = Query::ReleaseByToken {
        name: NAME.into(),
        token,
    };
    let mut queries = Queries::new(names, MINUTE);
    let id = queries.start_query(now, &query)?;
    output.debug(&(&query, queries.step(id)));

    // Look for the secret as text, as the numbers of that text, and as its own numbers.
    let text = output.text();
    assert!(text.contains("Token(me, attempt 1)"), "{text}");
    for part in ["a7a7", "97, 55", "167, 167"] {
        assert!(!text.contains(part), "{}", line_with(&text, part));
    }
    Ok(())
}
