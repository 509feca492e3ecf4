//! Calls the engine of a store directly, without a client.

use std::time::Duration;
use std::{iter, thread};

use tenure_client::engine::{Command, Engine, Progress, Reply, StoreError};

/// Executes the commands. Like a client, it sends those that the store postpones again.
pub fn execute(
    engine: &mut (impl Engine + ?Sized),
    commands: &[Command<'_>],
    timeout: Duration,
) -> Vec<Result<Reply, StoreError>> {
    let mut replies = vec![None; commands.len()];
    loop {
        let unanswered = Vec::from_iter((0..commands.len()).filter(|at| replies[*at].is_none()));
        if unanswered.is_empty() {
            return replies.into_iter().flatten().collect();
        }
        let batch = Vec::from_iter(unanswered.iter().map(|at| commands[*at]));
        let results = engine.execute(&batch, timeout);
        assert_eq!(results.len(), batch.len(), "each command has one result");

        let mut longest_pause = Duration::ZERO;
        for (at, result) in iter::zip(unanswered, results) {
            match result {
                Ok(Progress::Done(reply)) => replies[at] = Some(Ok(reply)),
                Ok(Progress::Postponed(pause)) => longest_pause = longest_pause.max(pause),
                Err(error) => replies[at] = Some(Err(error)),
            }
        }
        thread::sleep(longest_pause);
    }
}
