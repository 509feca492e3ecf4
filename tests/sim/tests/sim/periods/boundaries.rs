//! Where periods begin and end, and which ones are refused.

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::time::{Duration, UNIX_EPOCH};

use tenure_client::once::{Keep, Period};

use crate::periods::{period, time};

/// Checks that periods follow each other at these times, wherever in them one asks.
#[track_caller]
fn assert_boundaries(text: &str, zone: &str, times: &str) {
    let period = period(text, zone);
    for pair in Vec::from_iter(times.split(' ').map(time)).windows(2) {
        let (start, end) = (pair[0], pair[1]);
        let step = end.duration_since(start).unwrap() / 100;
        for at in (0..100)
            .map(|n| start + step * n)
            .chain([end - Duration::from_millis(1)])
        {
            assert_eq!(period.around(at), Ok(start..end), "{text} at {at:?}");
        }
    }
}

#[test]
fn months_have_their_own_lengths() {
    assert_eq!("3mo".parse(), Ok(Period::months(3)));
    assert_boundaries("3mo", "UTC", "01-01T00Z 04-01T00Z 07-01T00Z");
    for text in ["1mo", "@monthly"] {
        assert_boundaries(text, "Europe/Berlin", "02-01T00+01 03-01T00+01 04-01T00+02");
    }
    let year = |text| period(text, "UTC").around(time("12-31T23Z")).unwrap();
    assert_eq!(year("12mo"), year("@yearly"));
}

#[test]
fn fields_mean_what_they_do_in_a_crontab() {
    // 1 January is a Friday.
    for (text, times) in [
        ("@daily", "01-01T00Z 01-02T00Z"),
        ("@weekly", "01-03T00Z 01-10T00Z"),
        ("0 0 * * 0", "01-03T00Z 01-10T00Z"),
        ("0 0 * * 7", "01-03T00Z 01-10T00Z"),
        (" 00\t09 * Jan mon-FRI", "01-01T09Z 01-04T09Z 01-05T09Z"),
        ("*/45 1-5/4 * * *", "01-01T01Z 01-01T01:45Z 01-01T05Z"),
        ("0 0 31 * *", "01-31T00Z 03-31T00Z"),
        ("0 0 13 * 5", "01-08T00Z 01-13T00Z 01-15T00Z"),
        ("0 0 */2 * 5", "01-01T00Z 01-15T00Z 01-29T00Z"),
        ("0 0 30 2 1", "02-01T00Z 02-08T00Z"),
    ] {
        assert_boundaries(text, "UTC", times);
    }
}

#[test]
fn skipped_or_repeated_time_counts_once() {
    for (text, times) in [
        ("30 2 * * *", "03-27T02:30+01 03-28T03+02 03-29T02:30+02"),
        ("0 2 * * *", "03-27T02+01 03-28T03+02 03-29T02+02"),
        ("30 2 * * *", "10-30T02:30+02 10-31T02:30+02 11-01T02:30+01"),
        ("*/20 * * * *", "03-28T01:40+01 03-28T03+02 03-28T03:20+02"),
        (
            "*/20 2,3 * * *",
            "10-31T02:20+02 10-31T02:40+02 10-31T03+01",
        ),
        ("2h", "10-31T00+02 10-31T02+02 10-31T04+01"),
    ] {
        assert_boundaries(text, "Europe/Berlin", times);
    }
    assert_boundaries(
        "@daily",
        "America/Havana",
        "03-13T00-05 03-14T01-04 03-15T00-04",
    );
}

#[test]
fn expression_for_every_hour_follows_real_time() {
    for (text, times) in [
        (
            "*/30 * * * *",
            "10-31T02+02 10-31T02:30+02 10-31T02+01 10-31T02:30+01 10-31T03+01",
        ),
        ("30 * * * *", "03-28T00:30+01 03-28T01:30+01 03-28T03:30+02"),
        ("@hourly", "10-31T01+02 10-31T02+02 10-31T02+01 10-31T03+01"),
        ("@HOURLY", "10-31T01+02 10-31T02+02 10-31T02+01 10-31T03+01"),
        ("0 * 1 * *", "03-01T23+01 04-01T00+02 04-01T01+02"),
    ] {
        assert_boundaries(text, "Europe/Berlin", times);
    }
}

#[test]
fn short_forms_of_kubernetes_work() {
    for (short, long) in [
        ("0/5 * ? * ?", "*/5 * * * *"),
        (
            "5/15,7 1/12 2/9 feb/6 1/2",
            "5-59/15,7 1,13 2-31/9 2,8 1,3,5",
        ),
        ("@every 5m", "5m"),
        ("@every 1h30m0s", "90m"),
    ] {
        let [short, long] = [short, long].map(|text| period(text, "UTC"));
        let mut at = time("01-01T00Z");
        for _ in 0..500 {
            assert_eq!(short.around(at), long.around(at));
            at = long.around(at).unwrap().end;
        }
    }
}

#[test]
fn wrong_period_is_refused_with_its_field() {
    for (text, cause) in [
        ("60 2 * * *", "the minute `60`"),
        ("*/0 * * * *", "the minute `*/0`"),
        ("L * * * *", "the minute `L`"),
        ("1, * * * *", "the minute `1,`"),
        ("0 22-5 * * *", "the hour `22-5`"),
        ("0 0 0 * *", "the day of the month `0`"),
        ("0 0 L * *", "the day of the month `L`"),
        ("0 0 * mon *", "the month `mon`"),
        ("0 0 * mär *", "the month `mär`"),
        ("0 0 * * 8", "the day of the week `8`"),
        ("0 0 * * 5#2", "the day of the week `5#2`"),
        ("0 0 31 2,4 *", "`31` never occurs in the month `2,4`"),
        ("0 30 2 * * *", "5 fields, not 6"),
        ("@reboot", "@daily"),
        ("/5 * * * *", "the minute `/5`"),
        ("@every 90s", "whole minutes"),
        ("CRON_TZ=UTC 0 2 * * *", "--time-zone"),
        ("1M", "m (minutes)"),
        ("1 month", "mo (months)"),
        ("0mo", "12 months"),
        ("13mo", "12 months"),
    ] {
        let error = text.parse::<Period>().unwrap_err().to_string();
        assert!(error.contains(cause), "{text}: {error}");
    }
    assert!(Period::months(0).around(UNIX_EPOCH).is_err());
    let leap_day = Period::cron("0 0 29 2 *").unwrap();
    assert!(leap_day.around(time("01-01T00Z")).is_ok());
}

#[test]
fn released_traits_stay() {
    fn check<T: Clone + std::fmt::Debug + Send + Sync + Unpin + UnwindSafe + RefUnwindSafe>() {}
    check::<(Period, Keep)>();
}
