//! Sends the messages of a session in virtual time, and stops between two of their statements.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::mpsc::{Receiver, Sender};

use mysql_async::Row;

use crate::error::MySqlError;
use crate::sql::NOW;

type Rows = Result<Vec<Row>, MySqlError>;

/// The server's time in microseconds, as all sessions of a test see it.
#[derive(Clone, Default)]
pub(super) struct Clock(Arc<AtomicI64>);

impl Clock {
    pub(super) fn now_us(&self) -> i64 {
        self.0.load(Ordering::SeqCst)
    }

    pub(super) fn set(&self, now_us: i64) {
        self.0.store(now_us, Ordering::SeqCst);
    }

    pub(super) fn advance(&self, by_us: i64) {
        self.0.fetch_add(by_us, Ordering::SeqCst);
    }
}

/// Where a session stops.
#[derive(Clone, Copy, Debug)]
pub(super) enum Stop {
    /// After this many statements.
    After(usize),
    BeforeCommit,
    Never,
}

/// Keeps a session at its stop.
pub(super) struct Gate {
    pub(super) stop: Stop,
    pub(super) reached: Sender<()>,
    /// The session continues when the sender is dropped.
    pub(super) opened: Receiver<()>,
}

pub(crate) struct Stepper {
    pub(super) clock: Clock,
    pub(super) gate: Option<Gate>,
    /// The statements of all messages so far.
    pub(super) sent: Vec<String>,
}

impl Stepper {
    /// Sends a message, in two parts if it contains the stop.
    pub(crate) fn send(&mut self, message: &str, mut query: impl FnMut(String) -> Rows) -> Rows {
        // Keys and tokens are hexadecimal, so each semicolon ends a statement.
        let statements = message.split(';').map(str::trim);
        let statements = Vec::from_iter(statements.filter(|it| !it.is_empty()));
        let Some(position) = self.position_of_stop(&statements) else {
            return self.send_part(&mut query, &statements);
        };

        let mut rows = self.send_part(&mut query, &statements[..position])?;
        let gate = self.gate.take().unwrap();
        let _ = gate.reached.send(());
        let _ = gate.opened.recv();
        rows.extend(self.send_part(&mut query, &statements[position..])?);
        Ok(rows)
    }

    fn position_of_stop(&self, statements: &[&str]) -> Option<usize> {
        match self.gate.as_ref()?.stop {
            Stop::After(count) => (0..statements.len()).find(|at| self.sent.len() + at == count),
            Stop::BeforeCommit => statements.iter().position(|it| *it == "commit"),
            Stop::Never => None,
        }
    }

    fn send_part(&mut self, query: &mut impl FnMut(String) -> Rows, statements: &[&str]) -> Rows {
        if statements.is_empty() {
            return Ok(Vec::new());
        }
        self.sent.extend(statements.iter().map(|it| it.to_string()));

        // With the space, the connection does not take the part for a whole transaction. It would
        // ask the server to end a session that stops for 2 s.
        let sql = format!(" {}", statements.join(";"));
        let sql = sql.replace(NOW, &self.clock.now_us().to_string());
        // A slow machine could exceed this limit.
        let rows = query(sql.replace("/*+ max_execution_time(100) */", ""));
        if rows.is_err() {
            query("rollback".to_owned())?;
        }
        rows
    }
}
