//! Queries that read and write the stored result of a lock: a value next to the lock, which only
//! its holder can write.

use core::time::Duration;

use super::{Answer, AnyStep, Queries, QueryId};
use crate::error::ConfigError;
use crate::store::Bytes;
use crate::time::Tick;

/// The step of a query for a stored result. The store answers with
/// [`Queries::handle_result_reply`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ResultStep {
    /// The key of the lock.
    pub key: Bytes,
    /// What to write. `None` reads the result, if it has not expired.
    pub change: Option<ResultChange>,
}

/// Replaces or removes a stored result. The lock does not change.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ResultChange {
    /// If set, the store makes the change only if this token is the lock's exclusive holder, in one
    /// atomic step with that check. It then replies `true`, and otherwise `false`. If not set, the
    /// reply says whether there was a result.
    pub token: Option<Bytes>,
    /// The new result, and how long to keep it. `None` removes the result.
    pub value: Option<(Bytes, Duration)>,
}

impl ResultChange {
    /// Returns a change by the holder of the lock.
    pub fn by_holder(token: Bytes, value: Option<(Bytes, Duration)>) -> ResultChange {
        let token = Some(token);
        ResultChange { token, value }
    }

    /// Returns a change that removes the result, whoever holds the lock. Like a forced release, it
    /// is never sent twice.
    pub fn forget() -> ResultChange {
        ResultChange {
            token: None,
            value: None,
        }
    }
}

impl Queries {
    /// Starts a query that reads the stored result of the lock `name`, or makes `change`. It has a
    /// [`result_step`](Queries::result_step) instead of a [`step`](Queries::step).
    ///
    /// # Errors
    /// [`ConfigError::Name`] if the name is not valid.
    pub fn start_result_query(
        &mut self,
        now: Tick,
        name: &[u8],
        change: Option<ResultChange>,
    ) -> Result<QueryId, ConfigError> {
        let key = self.key_of(name)?;
        Ok(self.insert(now, AnyStep::Result(ResultStep { key, change }), None))
    }

    /// Returns the step of a query for a stored result. `None` for other queries, and if the query
    /// has ended.
    pub fn result_step(&self, id: QueryId) -> Option<&ResultStep> {
        match &self.pending.get(&id)?.step {
            AnyStep::Result(step) => Some(step),
            AnyStep::Lock(_) => None,
        }
    }

    /// Handles the reply to a [`ResultStep`]: [`Answer::StoredResult`] for a read, and
    /// [`Answer::ResultChanged`] for a change.
    pub fn handle_result_reply(&mut self, id: QueryId, answer: Answer) {
        self.finish(id, Ok(answer));
    }
}
