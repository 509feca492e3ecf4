//! Counts the round trips and statements of session locks. The tests call the engine directly, so
//! it sends no check that they have not asked for.

use std::mem;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure_client::engine::{
    Action, AfterRelease, Command, Engine as _, KeyHolder, Reply, SessionLocks, TokenFactory,
};
use tenure_core::config::Sharing;
use tenure_core::names::{Names, Token};
use tenure_support::proxy::Filter;
use tenure_support::servers::mysql::Server;
use tenure_support::wait::LONG;
use tenure_support::{Proxy, ServerVersion, Side, free_address, wait_until};

use crate::address::Address;
use crate::session::MySqlSession;

const ACQUIRE: Action<'_> = Action::Acquire {
    attempt: 1,
    queue: None,
};
const RELEASE: Action<'_> = Action::Release {
    attempts: &[1],
    holder_token_count: 1,
    after_release: AfterRelease::Delete,
};

/// An engine, and the messages that it has sent.
struct Client {
    engine: SessionLocks<MySqlSession>,
    messages: Arc<Mutex<Vec<String>>>,
}

impl Client {
    /// Returns the reply to a command, and the messages that it has taken.
    fn execute(&mut self, key: &str, seconds: u64, action: Action<'_>) -> (Reply, Vec<String>) {
        let names = Names::new("", "").unwrap();
        let command = Command {
            key: key.as_bytes(),
            tokens: TokenFactory::new(&names, &[1; 16], 1),
            ttl: Duration::from_secs(seconds),
            is_renewed: true,
            fence: None,
            sharing: Sharing::Exclusive,
            unanswered_attempts: &[],
            action,
        };
        let reply = tenure_support::engine::execute(&mut self.engine, &[command], LONG)
            .remove(0)
            .unwrap();
        (reply, self.take_messages())
    }

    /// Returns the messages of the next check that sends any.
    fn check(&mut self) -> Vec<String> {
        wait_until("a check is due", || {
            self.engine.changes(LONG).unwrap();
            !self.messages.lock().unwrap().is_empty()
        });
        self.take_messages()
    }

    fn take_messages(&self) -> Vec<String> {
        mem::take(&mut self.messages.lock().unwrap())
    }
}

fn on_both(test: impl Fn(&Server, &mut Client)) {
    for kind in ServerVersion::SQL {
        let address = free_address();
        let options = vec![
            format!("--bind-address={}", address.ip()),
            format!("--port={}", address.port()),
        ];
        let server = Server::start_with(kind, options);
        server.sql("create user app; grant all on tenure.* to app");

        let messages = Arc::new(Mutex::new(Vec::new()));
        let record = Arc::clone(&messages);
        let filter: Filter = Arc::new(move |side, bytes| {
            if side == Side::ToServer {
                let message = String::from_utf8_lossy(bytes).into_owned();
                record.lock().unwrap().push(message);
            }
        });
        let proxy = Proxy::start(address).unwrap();
        proxy.filter(move || Arc::clone(&filter));

        let url = format!("mysql://app@{}/tenure?mode=session&tls=off", proxy.addr());
        let mut engine = SessionLocks::new(MySqlSession::new(Address::parse(&url)));
        engine.open(LONG).unwrap();
        messages.lock().unwrap().clear();
        test(&server, &mut Client { engine, messages });
    }
}

/// Returns the number of statements in each message, without the bytes that come before its SQL.
fn statements(messages: &[String]) -> Vec<usize> {
    let count = |message: &String| message.chars().skip(5).filter(|it| *it == ';').count() + 1;
    messages.iter().map(count).collect()
}

fn sets_idle_timeout(messages: &[String], seconds: u64) -> bool {
    let statement = format!("wait_timeout = {seconds};");
    messages.last().unwrap().contains(&statement)
}

#[test]
fn lock_and_release_and_check_are_one_statement_each() {
    on_both(|_, client| {
        // The first lock also sets the idle timeout.
        client.execute("first", 600, ACQUIRE);
        let (reply, messages) = client.execute("a", 600, ACQUIRE);
        assert_eq!(reply, Reply::Granted { fence: None });
        assert_eq!(statements(&messages), [1]);
        assert_eq!(statements(&client.check()), [1]);
        assert_eq!(statements(&client.execute("a", 600, RELEASE).1), [1]);
    });
}

#[test]
fn refusal_names_its_holder_after_one_round_trip() {
    on_both(|server, client| {
        let mut holder = server.session();
        let id = holder.sql("select get_lock('a', 0), cast(connection_id() as char)");

        let (reply, messages) = client.execute("a", 600, ACQUIRE);
        assert_eq!(messages.len(), 1, "{messages:?}");
        let Reply::Refused(state) = reply else {
            panic!("{reply:?}");
        };
        let KeyHolder::Token(token) = state.holder else {
            panic!("{state:?}");
        };
        let label = Token::parse(&token).unwrap().label;
        assert_eq!(label, format!("connection={}", id[0]));

        // The server must not end a session without locks.
        client.engine.set_awaited(b"a", None);
        assert!(sets_idle_timeout(&client.check(), 2_147_483));

        // If this process freezes, the refused lease must not extend the lock that it has.
        client.execute("b", 300, ACQUIRE);
        assert!(sets_idle_timeout(&client.execute("a", 600, ACQUIRE).1, 300));
    });
}
