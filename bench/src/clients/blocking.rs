//! Clients without tokio, for a thread that blocks.

use super::{by_hand, task_name};
use crate::BenchResult;
use crate::measure::Repeat;

/// Prepares pairs of acquire and release with `tenure-blocking`.
pub(crate) fn tenure(address: &str) -> BenchResult<Repeat> {
    let locks = tenure_blocking::connect(&format!("redis://{address}"))?;
    let name = task_name(0);
    Ok(Box::new(move |times| {
        for _ in 0..times {
            assert!(locks.acquire(&name)?.release()?.confirmed);
        }
        Ok(())
    }))
}

/// Prepares pairs of acquire and release, written by hand on a blocking connection of the `redis`
/// crate.
pub(crate) fn by_hand(address: &str) -> BenchResult<Repeat> {
    let client = redis::Client::open(format!("redis://{address}"))?;
    let mut connection = client.get_connection()?;
    let key = by_hand::key(&task_name(0));
    Ok(Box::new(move |times| {
        for _ in 0..times {
            let token = by_hand::token();
            by_hand::set(&key, &token).exec(&mut connection)?;
            let released: bool = by_hand::delete(&key, &token).query(&mut connection)?;
            assert!(released);
        }
        Ok(())
    }))
}
