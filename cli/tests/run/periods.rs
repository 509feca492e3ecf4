//! Tests of the periods of `--once-per`. The offset in `TZ` sets the time of day.

use std::time::UNIX_EPOCH;

use crate::harness::{Redis, Store, Tenure};
use crate::once::{parts, set_record};

const HOUR: u64 = 3_600;
const DAY: u64 = 24 * HOUR;

fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs()
}

/// Returns a time zone in which the Unix time `time` is this many seconds after midnight.
fn zone(time: u64, of_day: u64) -> String {
    let west = (time - of_day) % DAY;
    format!("AAA{}:{:02}:{:02}", west / HOUR, west / 60 % 60, west % 60)
}

/// Returns the period that the job was told, if it ran, and the standard error.
fn run(store: &Redis, period: &str, zone: &str, option: &str) -> (String, String) {
    let job = "echo $TENURE_PERIOD_START $TENURE_PERIOD_END";
    let words = [
        "run",
        "a",
        "--once-per",
        period,
        option,
        "--",
        "sh",
        "-c",
        job,
    ];
    let tenure = Tenure::without_store(&words).env("TENURE_STORE", store.url());
    let (status, out, err) = parts(tenure.env("TZ", zone).output());
    assert_eq!(status, 0, "{err}");
    (out, err)
}

fn set_success(store: &Redis, period_start: u64, at: u64) {
    let expiry = at + 2 * DAY;
    set_record(
        store,
        &format!("tr1:d:{at}000:{expiry}000:{period_start}000:other\n"),
    );
}

#[test]
fn job_and_operator_are_told_the_period() {
    let store = Redis::start();
    for (period, boundary) in [
        ("30 2 * * *", "T02:30:00+09:00"),
        ("@daily", "T00:00:00+09:00"),
        ("1mo", "-01T00:00:00+09:00"),
    ] {
        set_success(&store, DAY, DAY);
        let (out, err) = run(&store, period, "Etc/GMT-9", "--verbose");
        let (start, end) = out.trim().split_once(' ').unwrap();
        assert!(
            start < end && start.ends_with(boundary) && end.ends_with(boundary),
            "{out}"
        );
        let line = format!("period: from {start} to {end} (Etc/GMT-9)");
        assert!(err.contains(&line), "{err}");
    }
    let inner = Tenure::run(&store, &["b", "env"]).env("TENURE_PERIOD_START", "outer");
    assert!(!parts(inner.output()).1.contains("TENURE_PERIOD"));
}

#[test]
fn job_near_midnight_runs_once_in_the_next_night() {
    let store = Redis::start();
    // The schedule, its time of day, how late the last success was, and how early this start is.
    for (period, of_day, late, early) in [
        ("@daily", 0, 1, 25),
        ("50 23 * * *", DAY - 600, 720, 0),
        ("0 22 * * *", 22 * HOUR, 2 * HOUR, 0),
    ] {
        let due = now() + early;
        set_success(&store, due - DAY, due - DAY + late);
        for should_run in [true, false] {
            let (out, err) = run(&store, period, &zone(due, of_day), "-E0");
            assert_eq!((!out.is_empty(), &*err), (should_run, ""), "{period}");
        }
    }
}

#[test]
fn host_in_another_time_zone_is_warned_and_skips_the_job() {
    let store = Redis::start();
    assert_ne!(run(&store, "1d", &zone(now(), 3 * HOUR), "-E0").0, "");
    let (out, err) = run(&store, "1d", &zone(now(), 2 * HOUR), "-E0");
    assert_eq!((&*out, err.lines().count()), ("", 1), "{err}");
    assert!(
        err.contains("warning: `a`: the last run had another period or time zone"),
        "{err}"
    );
}

#[test]
fn record_from_the_future_is_a_warning() {
    let store = Redis::start();
    let next_year = (now() / DAY + 365) * DAY;
    set_success(&store, next_year, next_year);
    let (out, err) = run(&store, "1d", "UTC", "-E0");
    assert!(out.is_empty() && err.contains("from the future"), "{err}");
}

#[test]
fn wrong_period_is_refused_with_its_cause() {
    for (period, cause) in [
        ("30 24 * * *", "the hour `24`"),
        ("0 0 30 2 *", "the day of the month `30` never"),
        ("1M", "mo (months)"),
    ] {
        let words = ["run", "a", "--once-per", period, "true"];
        let (status, _, err) = parts(Tenure::without_store(&words).output());
        assert!(status == 64 && err.contains(cause), "{err}");
    }
}

#[test]
fn start_that_fits_only_the_zone_of_cron_gets_a_warning() {
    let store = crate::harness::SqliteFile::new();
    let minutes = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 60;
    let period = format!("{} {} * * *", minutes % 60, minutes / 60 % 24);
    for (host, cron, options, warns) in [
        ("Asia/Tokyo", "UTC", "--quiet", true),
        ("Asia/Tokyo", "UTC", "--time-zone=UTC", false),
        // Debian's cron ignores the variable.
        ("UTC", "Asia/Tokyo", "--quiet", false),
        ("Asia/Tokyo", "Asia/Dubai", "--quiet", false),
    ] {
        let tenure = Tenure::run(&store, &["a", "--once-per", &period, options, "false"]);
        let (_, _, err) = crate::once::parts(tenure.env("TZ", host).env("CRON_TZ", cron).output());
        assert_eq!(
            err.contains("--time-zone UTC"),
            warns,
            "{host}, {cron}: {err}"
        );
    }
}

#[test]
fn dry_run_prints_five_times_in_a_zone_that_the_system_lacks_and_touches_no_store() {
    let files = crate::harness::MarkerFiles::new();
    std::fs::copy("/usr/share/zoneinfo/UTC", files.path("UTC")).unwrap();
    let store = format!("--store=sqlite:{}", files.path_string("locks.db"));
    for (option, variable) in [
        ("--time-zone=Asia/Calcutta", "UTC"),
        ("--time-zone=local", "Asia/Calcutta"),
    ] {
        let options = ["--once-per=30 2 1 1 *", option, "--dry-run"];
        let tenure =
            Tenure::without_store(&[&["schedule", "a", &store], &options[..], &["false"]].concat());
        let (status, out, err) = crate::once::parts(
            tenure
                .env("TZ", variable)
                .env("TZDIR", files.path(""))
                .output(),
        );
        let year = |line: &str| {
            line.strip_suffix("-01-01T02:30:00+05:30 (Asia/Calcutta)")?
                .parse()
                .ok()
        };
        let years: Vec<u32> = out.lines().filter_map(year).collect();
        assert_eq!((status, years.len()), (0, 5), "{out}{err}");
        assert!(years.array_windows().all(|[a, b]| a + 1 == *b) && !files.has("locks.db"));
    }
}
