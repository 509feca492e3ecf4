//! A client as people write it by hand on a pool of connections. It inserts a row to acquire a
//! lock, and deletes the row to release it.

use std::sync::Arc;

use tokio::sync::{Mutex, mpsc};

use super::by_hand::token;
use super::{run_all, runtime, task_name};
use crate::BenchResult;
use crate::measure::Repeat;

#[derive(Clone, Copy)]
pub(crate) enum Step {
    Insert,
    Delete,
}

/// A connection in the pool.
pub(crate) trait Pooled: Sized + Send + 'static {
    /// Connects, and creates the table if it is missing.
    async fn connect(url: &str) -> BenchResult<Self>;

    /// Executes a prepared statement, and returns the number of changed rows.
    fn execute(
        &mut self,
        step: Step,
        name: &str,
        token: &str,
    ) -> impl Future<Output = BenchResult<u64>> + Send;
}

/// Opens `size` connections. The result acquires and releases locks in `tasks` tasks, which borrow
/// a connection for each statement.
pub(crate) fn connect<C: Pooled>(url: &str, size: usize, tasks: usize) -> BenchResult<Repeat> {
    const CLOSED: &str = "the pool is closed";
    let runtime = runtime()?;
    let (give_back, idle) = mpsc::unbounded_channel();
    for _ in 0..size {
        let connection = runtime.block_on(C::connect(url))?;
        give_back.send(connection).map_err(|_| CLOSED)?;
    }
    let idle = Arc::new(Mutex::new(idle));
    Ok(Box::new(move |times| {
        run_all(&runtime, tasks, |task| {
            let (idle, give_back, name) = (idle.clone(), give_back.clone(), task_name(task));
            async move {
                for _ in 0..times / tasks {
                    let token = token();
                    for step in [Step::Insert, Step::Delete] {
                        let mut connection = idle.lock().await.recv().await.ok_or(CLOSED)?;
                        assert_eq!(connection.execute(step, &name, &token).await?, 1);
                        give_back.send(connection).map_err(|_| CLOSED)?;
                    }
                }
                Ok(())
            }
        })?;
        Ok(())
    }))
}
