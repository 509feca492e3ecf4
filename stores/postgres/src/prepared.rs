//! Prepared statements. The server parses and plans each of them only once, which is most of its work.
//!
//! They are not used with a pooler, because another session may execute the next statement and would not know the name.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::runtime::Runtime;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Statement};

/// The statements that the server has prepared, by their text.
#[derive(Default)]
pub(crate) struct Prepared {
    statements: Mutex<HashMap<&'static str, Preparation>>,
    /// The names of prepared statements that are used in messages.
    names: Mutex<HashMap<&'static str, String>>,
    count: AtomicU32,
}

enum Preparation {
    UsedOnce,
    Asked,
    Ready(Statement),
}

impl Prepared {
    /// Returns the statement if the server has prepared it. The second use starts the preparation in the background, so no request waits
    /// for it.
    pub(crate) fn statement(
        self: &Arc<Prepared>,
        (runtime, client): (&Runtime, &Arc<Client>),
        sql: &'static str,
        types: impl Iterator<Item = Type>,
    ) -> Option<Statement> {
        let mut statements = lock(&self.statements);
        match statements.get(sql) {
            None => drop(statements.insert(sql, Preparation::UsedOnce)),
            Some(Preparation::UsedOnce) => {
                statements.insert(sql, Preparation::Asked);
                let (kept, client) = (Arc::clone(self), Arc::clone(client));
                let types: Vec<Type> = types.collect();
                runtime.spawn(async move {
                    if let Ok(statement) = client.prepare_typed(sql, &types).await {
                        lock(&kept.statements).insert(sql, Preparation::Ready(statement));
                    }
                });
            }
            Some(Preparation::Asked) => {}
            Some(Preparation::Ready(statement)) => return Some(statement.clone()),
        }
        None
    }

    /// Returns the name of a statement for messages. `Err` contains a new name, with which the statement must be prepared first.
    pub(crate) fn name(&self, sql: &'static str) -> Result<String, String> {
        let new = || {
            let count = self.count.fetch_add(1, Ordering::Relaxed);
            format!("tenure_{count}")
        };
        lock(&self.names).get(sql).cloned().ok_or_else(new)
    }

    /// Records the name after the message that prepares the statement was executed.
    pub(crate) fn keep_name(&self, sql: &'static str, name: String) {
        lock(&self.names).insert(sql, name);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
