//! Tests of locks in an SQLite file.

mod clock;
mod dotnet;
mod faults;
#[cfg(unix)]
mod file_limit;
mod transactions;

use std::path::Path;
use std::time::Duration;

use tenure_client::Config;

/// Returns settings for a test in real time, with timeouts that a slow machine does not reach.
fn config_of(path: &Path) -> Config {
    let timeout = Duration::from_mins(1);
    Config::in_file(path)
        .connect_timeout(timeout)
        .reply_timeout(timeout)
}
