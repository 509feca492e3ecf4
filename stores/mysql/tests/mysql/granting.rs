//! Tests of the row locks, token comparisons and limits in the statements. They write a state that
//! random commands rarely reach, and pass commands directly to the engine.

mod races;
mod states;

use std::time::Duration;

use tenure_client::Config;
use tenure_client::engine::{
    Action, AfterRelease, Bytes, Command, Engine, QueueOptions, Reply, StoreError, TokenFactory,
    Waiter,
};
use tenure_core::config::Sharing;
use tenure_core::names::Names;
use tenure_support::servers::mysql::{Server, Session, on_shared};
use tenure_support::wait::LONG;

const KEY: &[u8] = b"a";
const LEASE: Duration = Duration::from_hours(1);
const GRANTED: Reply = Reply::Granted { fence: None };

/// Creates the commands of one request for a fair or shared lock.
struct Request {
    sharing: Sharing,
    names: Names,
    secret: [u8; 16],
}

impl Request {
    fn new(number: u8, sharing: Sharing) -> Request {
        Request {
            sharing,
            names: Names::new("", "").unwrap(),
            secret: [number; 16],
        }
    }

    fn tokens(&self) -> TokenFactory<'_> {
        TokenFactory::new(&self.names, &self.secret, 1)
    }

    fn token(&self) -> String {
        String::from_utf8(self.tokens().token(1).as_bytes().to_vec()).unwrap()
    }

    fn command<'a>(&'a self, action: Action<'a>) -> Command<'a> {
        Command {
            key: KEY,
            tokens: self.tokens(),
            ttl: LEASE,
            is_renewed: true,
            fence: None,
            sharing: self.sharing,
            unanswered_attempts: &[],
            action,
        }
    }

    fn attempt(&self, waiter: Option<Waiter>) -> Command<'_> {
        let queue = Some(QueueOptions {
            waiter,
            max_waiters: None,
        });
        self.command(Action::Acquire { attempt: 1, queue })
    }

    fn try_acquire(&self) -> Command<'_> {
        self.attempt(None)
    }

    fn acquire_or_wait(&self) -> Command<'_> {
        let waiter = Waiter {
            lease: LEASE,
            waited: Duration::ZERO,
            sharing: self.sharing,
        };
        self.attempt(Some(waiter))
    }

    fn renew(&self) -> Command<'_> {
        self.command(Action::Swap {
            old_attempt: 1,
            new_attempt: 1,
        })
    }

    fn release(&self) -> Command<'_> {
        self.command(Action::Release {
            attempts: &[1],
            holder_token_count: 1,
            after_release: AfterRelease::HandOver {
                waiter_lease: LEASE,
                next_request: None,
            },
        })
    }
}

/// An engine, and a session that reads and writes its rows for [`KEY`].
struct Store<'a> {
    server: &'a Server,
    engine: Box<dyn Engine>,
    admin: Session,
}

/// Runs a test on MariaDB and on MySQL.
fn with_store(test: impl Fn(&mut Store<'_>)) {
    on_shared(|server| {
        let config = Config::from_url(&server.url()).unwrap();
        let mut engine = Box::new(tenure_mysql::internal::engine(&config).unwrap());
        engine.open(LONG).unwrap();

        test(&mut Store {
            server,
            engine,
            admin: server.session(),
        });
    });
}

impl Store<'_> {
    /// Starts again with this token in the row of the lock. It is free if the token is empty, and
    /// shared if it is `*`. The end of the note keeps a sweep from deleting the row.
    fn reset(&mut self, token: &str) {
        self.admin.sql("delete from tenure_holders");
        self.admin.sql("delete from tenure_queue");
        self.admin.sql(&format!(
            "replace into tenure_locks (name, token, until_us, note_until_us)
              values ('a', '{token}', if('{token}' = '', 0, 9e15), unix_timestamp() * 1e6)"
        ));
    }

    fn add_share(&mut self, token: &str, limit: u32) {
        self.admin.sql(&format!(
            "insert into tenure_holders values ('a', '{token}', 9e15, {limit})"
        ));
    }

    fn add_waiter(&mut self, token: &str, place: usize, limit: u32) {
        self.admin.sql(&format!(
            "insert into tenure_queue values ('a', '{token}', {place}, 9e15, 3600e6, {limit})"
        ));
    }

    fn try_execute(&mut self, commands: &[Command<'_>]) -> Result<Vec<Reply>, StoreError> {
        tenure_support::engine::execute(&mut *self.engine, commands, LONG)
            .into_iter()
            .collect()
    }

    fn execute(&mut self, commands: &[Command<'_>]) -> Vec<Reply> {
        self.try_execute(commands).unwrap()
    }

    fn holders(&mut self) -> Vec<String> {
        let info = self.engine.inspect(&[KEY.into()], LONG).unwrap().remove(0);
        let text = |token: &Bytes| token.escape_ascii().to_string();
        let mut tokens = Vec::from_iter(info.tokens.iter().map(text));
        tokens.sort();
        tokens
    }
}
