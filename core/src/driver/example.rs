use core::time::Duration;
use tenure_core::config::{LeaseConfig, Wait};
use tenure_core::driver::{Driver, Host, Sleep, Step};
use tenure_core::leases::{EventKind, Options};
use tenure_core::{error::ConfigError, names::Names, redis::RedisConfig};

/// Waits for the lock, and calls `work` under it until `work` returns `false` or the lock is lost.
/// Returns whether the work has finished under the lock.
fn lead<H: Host>(
    host: H,
    mut work: impl FnMut() -> bool,
    mut sleep: impl FnMut(&mut H, Sleep),
) -> Result<bool, ConfigError> {
    let mut driver = Driver::new(host, RedisConfig::new(Names::new("lock:", "web-1")?));
    let lease = LeaseConfig::new(Duration::from_secs(30));
    let lock = driver.acquire("leader", lease, Wait::Forever, Options::NONE)?;
    let mut has_finished = false;
    loop {
        if driver.is_held(lock) && !work() {
            driver.release(lock);
        }
        match driver.step() {
            Step::Lock(it) if matches!(it.kind, EventKind::Lost { .. }) => driver.release(lock),
            Step::Lock(it) if matches!(it.kind, EventKind::Released { .. }) => has_finished = true,
            Step::Sleep(_) if driver.is_idle() => return Ok(has_finished),
            Step::Sleep(_) if driver.is_held(lock) => {} // There is work to do.
            Step::Sleep(until) => sleep(driver.host_mut(), until),
            _event => {} // Log it: it says, for example, why a request has failed.
        }
    }
}
