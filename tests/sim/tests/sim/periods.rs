//! Tests of `Period`.

mod boundaries;
mod runs;
mod systemd;

use std::time::SystemTime;

use jiff::Timestamp;
use tenure_client::once::Period;

fn period(text: &str, zone: &str) -> Period {
    text.parse::<Period>().unwrap().in_time_zone(zone).unwrap()
}

/// Reads a time in 2021, such as `01-04T02:30+01`. The rules of a past year are the same in
/// every version of tzdata.
fn time(text: &str) -> SystemTime {
    format!("2021-{text}")
        .parse::<Timestamp>()
        .unwrap()
        .try_into()
        .unwrap()
}
