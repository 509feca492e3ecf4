//! Compares the scheduled times of a year with those of `systemd-analyze calendar`.

use std::collections::BTreeSet;
use std::iter::successors;
use std::process::Command;
use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::periods::{period, time};

const ZONES: [&str; 7] = [
    "UTC",
    "Europe/Berlin",
    "Europe/London",
    "America/New_York",
    "America/Havana",
    "Asia/Kolkata",
    "Australia/Sydney",
];

/// Each expression, and the events of systemd that together mean the same.
const SCHEDULES: [(&str, &[&str]); 10] = [
    ("30 2 * * *", &["02:30"]),
    ("30 1 * * *", &["01:30"]),
    ("@hourly", &["hourly"]),
    ("@daily", &["daily"]),
    ("@weekly", &["Sun 00:00"]),
    ("1mo", &["monthly"]),
    ("*/20 9-17 * * mon-fri", &["Mon..Fri 09..17:00/20"]),
    ("50 23 31 * *", &["*-*-31 23:50"]),
    ("0 6 13 * 5", &["*-*-13 06:00", "Fri 06:00"]),
    ("0 6 */2 * 5", &["Fri *-*-01/2 06:00"]),
];

fn ask_systemd(events: &[&str], zone: &str, after: Timestamp, count: usize) -> BTreeSet<Timestamp> {
    let output = Command::new("systemd-analyze")
        .arg("calendar")
        .arg(format!("--base-time=@{}", after.as_second()))
        .arg(format!("--iterations={count}"))
        .args(events)
        .env("TZ", zone)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let read = |line: &str| {
        let mut words = line.trim_end().strip_suffix(" UTC")?.rsplit(' ');
        let (time, date) = (words.next()?, words.next()?);
        format!("{date}T{time}Z").parse().ok()
    };
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .filter_map(read)
        .collect()
}

#[test]
#[ignore = "`cargo xtask recipes` installs systemd-analyze, and runs this test"]
fn scheduled_times_agree_with_systemd() {
    let [first, last] =
        ["01-01T00Z", "12-31T23:59Z"].map(|it| Timestamp::try_from(time(it)).unwrap());
    for name in ZONES {
        let zone = TimeZone::get(name).unwrap();
        let (mut equal, mut skipped) = (0, 0);
        for (text, events) in SCHEDULES {
            let period = period(text, name);
            let next = |at: &Timestamp| {
                let around = period.around((*at).try_into().unwrap()).unwrap();
                Timestamp::try_from(around.end).ok()
            };
            let ours =
                BTreeSet::from_iter(successors(next(&first), next).take_while(|at| *at <= last));
            let mut theirs = ask_systemd(events, name, first, ours.len() + 5);
            theirs.retain(|at| *at <= last);
            equal += theirs.len();
            for at in ours.symmetric_difference(&theirs) {
                // systemd leaves out a time that the clocks skip, and an hour that they repeat.
                let before = zone.to_offset(*at - Duration::from_secs(1));
                let ends_gap = before < zone.to_offset(*at);
                let repeats_hour = before > zone.to_offset(*at) && text == "@hourly";
                let is_expected = (ends_gap || repeats_hour) && ours.contains(at);
                assert!(is_expected, "{text} in {name} at {at}");
                skipped += 1;
            }
        }
        println!("  {name}: {equal} equal times, and {skipped} that systemd skips");
    }
}
