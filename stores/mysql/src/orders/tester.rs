//! Runs one action between any two statements of another.

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{self, Scope};
use std::time::Duration;

use mysql_async::Row;
use tenure_client::engine::ServerClock;
use tenure_support::servers::mysql::Server;

use super::actions::Action;
use super::client::Client;
use super::model::Model;
use super::rules;
use super::starts::{self, Start};
use super::stepper::{Clock, Gate, Stepper, Stop};
use crate::address::Address;
use crate::budget::Budget;
use crate::connection::MySqlConnection;
use crate::sql::{NOW, value};
use crate::table::{Guard, MySqlTable};

const TIMEOUT: Duration = Duration::from_mins(2);

const TABLES: [&str; 4] = [
    "tenure_locks",
    "tenure_holders",
    "tenure_queue",
    "tenure_results",
];

/// How often to ask the server whether a busy session waits for a row. No result depends on it.
const POLL_EVERY: Duration = Duration::from_millis(3);

/// All that the further course of a test depends on.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct State {
    pub(super) model: Model,
    now_us: i64,
    /// The statements that fill the tables.
    inserts: String,
}

pub(super) struct Tester {
    sessions: [MySqlConnection; 2],
    /// Sets up the tables, watches the two sessions, and checks the rules.
    control: MySqlConnection,
    world: World,
    /// The violation in each state that was checked. Most orders end in a known state.
    verdicts: HashMap<State, Option<&'static str>>,
    /// How many orders were tried.
    pub(super) orders: usize,
}

/// What the sessions share.
#[derive(Default)]
struct World {
    model: Mutex<Model>,
    clock: Clock,
}

/// A session that runs an action on a thread of its own.
struct Running {
    /// Disconnects at the end of the action.
    reached: Receiver<()>,
    /// Dropping it lets the session pass its stop.
    open: Option<Sender<()>>,
}

/// Why a session does not continue.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Halt {
    AtStop,
    WaitsForRow,
    Ended,
}

impl Tester {
    pub(super) fn new(server: &Server) -> Tester {
        Tester {
            sessions: [connect(server), connect(server)],
            control: connect(server),
            world: World::default(),
            verdicts: HashMap::new(),
            orders: 0,
        }
    }

    pub(super) fn reach(&mut self, start: Start) -> State {
        self.restore(&State {
            now_us: 1_000_000_000_000_000,
            ..State::default()
        });
        let play = |client: &mut Client<'_>| starts::play(client, start);
        self.world.with_client(&mut self.control, None, play);
        self.state()
    }

    /// Runs `second` before each statement of `first`. Describes the first violation.
    pub(super) fn try_orders(
        &mut self,
        state: &State,
        first: &Action,
        second: &Action,
    ) -> Result<(), String> {
        self.restore(state);
        let run = |client: &mut Client<'_>| client.run(first.clone());
        let statements = self.world.with_client(&mut self.control, None, run);

        // Once `second` waits for a row, it would do so at each stop up to the commit.
        let mut is_blocked = false;
        for (count, next) in statements.iter().enumerate() {
            let previous = statements[..count].last();
            is_blocked &= previous.is_none_or(|it| it != "commit");
            if is_blocked || !can_notice(next, second) {
                continue;
            }

            // If `second` stops before its commit, `first` meets locked rows instead of new ones.
            for stop in [Stop::BeforeCommit, Stop::Never] {
                self.restore(state);
                let halt = self.run_order([(first, Stop::After(count)), (second, stop)]);
                if let Some(violation) = self.verdict() {
                    return Err(format!(
                        "{violation}\n  the second action (stop: {stop:?}) ran before: {next:.100}"
                    ));
                }
                is_blocked = halt == Halt::WaitsForRow;
                if halt != Halt::AtStop {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Runs each action up to its stop, and then each to its end. Returns how far the second one
    /// came while the first one stood still.
    fn run_order(&mut self, [first, second]: [(&Action, Stop); 2]) -> Halt {
        self.orders += 1;
        let [first_session, second_session] = &mut self.sessions;
        thread::scope(|scope| {
            let mut first = self.world.spawn(scope, first_session, first);
            let _ = first.reached.recv();
            let second = self.world.spawn(scope, second_session, second);
            let halt = second.wait(&mut self.control);

            first.open.take();
            if halt == Halt::AtStop {
                first.wait(&mut self.control);
            }
            drop(second);
            halt
        })
    }

    fn verdict(&mut self) -> Option<&'static str> {
        let state = self.state();
        *self.verdicts.entry(state).or_insert_with(|| {
            self.world
                .with_client(&mut self.control, None, rules::check);
            self.world.model.lock().unwrap().violation
        })
    }

    fn state(&mut self) -> State {
        let selects = TABLES.map(|table| format!("select * from {table} order by 1, 2;"));
        let rows = self.control.query(TIMEOUT, selects.concat()).unwrap();
        State {
            model: self.world.model.lock().unwrap().clone(),
            now_us: self.world.clock.now_us(),
            inserts: rows.into_iter().map(insert).collect(),
        }
    }

    fn restore(&mut self, state: &State) {
        let deletes = TABLES.map(|table| format!("delete from {table};"));
        let sql = format!("begin;{}{}commit", deletes.concat(), state.inserts);
        self.control.query(TIMEOUT, sql).unwrap();
        *self.world.model.lock().unwrap() = state.model.clone();
        self.world.clock.set(state.now_us);
    }
}

impl World {
    /// Returns the statements that `work` has sent.
    fn with_client(
        &self,
        connection: &mut MySqlConnection,
        gate: Option<Gate>,
        work: impl FnOnce(&mut Client<'_>),
    ) -> Vec<String> {
        connection.stepper = Some(Stepper {
            clock: self.clock.clone(),
            gate,
            sent: Vec::new(),
        });
        let ended = catch_unwind(AssertUnwindSafe(|| {
            work(&mut Client {
                table: table(connection, &ServerClock::default()),
                model: &self.model,
                clock: &self.clock,
            });
        }));

        // The gate must go even after a panic, or the tester would wait for this session.
        let stepper = connection.stepper.take();
        ended.unwrap_or_else(|panic| resume_unwind(panic));
        stepper.unwrap().sent
    }

    fn spawn<'a>(
        &'a self,
        scope: &'a Scope<'a, '_>,
        connection: &'a mut MySqlConnection,
        (action, stop): (&'a Action, Stop),
    ) -> Running {
        let (is_running, reached) = channel();
        let (open, opened) = channel();
        let gate = Gate {
            stop,
            reached: is_running.clone(),
            opened,
        };
        scope.spawn(move || {
            self.with_client(connection, Some(gate), |client| client.run(action.clone()));
            drop(is_running);
        });
        Running {
            reached,
            open: Some(open),
        }
    }
}

impl Running {
    /// The other session must stand at its stop, so that only this one can wait for a row.
    fn wait(&self, control: &mut MySqlConnection) -> Halt {
        loop {
            match self.reached.recv_timeout(POLL_EVERY) {
                Ok(()) => return Halt::AtStop,
                Err(RecvTimeoutError::Disconnected) => return Halt::Ended,
                Err(RecvTimeoutError::Timeout) if is_row_awaited(control) => {
                    return Halt::WaitsForRow;
                }
                Err(RecvTimeoutError::Timeout) => {}
            }
        }
    }
}

/// Returns whether it can matter that an action runs before this statement, and not after it.
fn can_notice(statement: &str, action: &Action) -> bool {
    match action {
        Action::PassTime => statement.contains(NOW),
        _ => statement.contains("tenure_") || statement == "commit",
    }
}

/// `information_schema` would answer from a cache.
fn is_row_awaited(control: &mut MySqlConnection) -> bool {
    let rows = control.query(TIMEOUT, "show engine innodb status".to_owned());
    let status: Vec<u8> = value(&mut rows.unwrap()[0], "Status").unwrap();
    String::from_utf8_lossy(&status).contains("TRX HAS BEEN WAITING")
}

/// Returns the statement that writes a row back.
fn insert(row: Row) -> String {
    let table = row.columns_ref()[0].table_str().into_owned();
    let values = Vec::from_iter(row.unwrap().iter().map(|value| value.as_sql(false)));
    format!("insert into {table} values ({});", values.join(","))
}

fn connect(server: &Server) -> MySqlConnection {
    let mut address = Address::parse(&server.url());
    let mut connection = MySqlConnection::open(&mut address, TIMEOUT).unwrap();
    let creates_tables = true;
    let prepared = table(&mut connection, &ServerClock::default()).prepare(creates_tables);
    prepared.unwrap();

    // A session waits for a row for as long as a slow machine keeps the other one stopped.
    let patience = "set session innodb_lock_wait_timeout = 100".to_owned();
    connection.query(TIMEOUT, patience).unwrap();
    // Signals decide nothing, and they would outlast an order.
    connection.signals.are_supported = false;
    connection
}

fn table<'a>(connection: &'a mut MySqlConnection, clock: &'a ServerClock) -> MySqlTable<'a> {
    MySqlTable {
        connection,
        clock,
        budget: Budget::new(TIMEOUT),
        guard: Guard::None,
    }
}
