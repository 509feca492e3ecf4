//! A histogram of durations. It uses a fixed amount of memory.

use std::fmt::Write as _;
use std::time::Duration;

use super::format_ms;

/// Counts durations in buckets. Each range from 2^n to 2^(n+1) nanoseconds is split into eight
/// buckets. So a reported percentile is at most 12.5 % above the exact value.
#[derive(Clone, Debug)]
pub(super) struct Histogram {
    buckets: Vec<u64>,
    count: u64,
    /// The longest duration, in nanoseconds.
    longest_ns: u64,
}

const BUCKET_COUNT: usize = 496;
/// The length of the longest bar, chosen so that a row fits into 80 columns.
const MAX_BAR_LENGTH: u64 = 50;

impl Default for Histogram {
    fn default() -> Histogram {
        Histogram {
            buckets: vec![0; BUCKET_COUNT],
            count: 0,
            longest_ns: 0,
        }
    }
}

impl Histogram {
    pub(super) fn record(&mut self, duration: Duration) {
        let ns = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        self.buckets[bucket_index(ns)] += 1;
        self.count += 1;
        self.longest_ns = self.longest_ns.max(ns);
    }

    pub(super) fn merge(&mut self, other: &Histogram) {
        for (count, other_count) in self.buckets.iter_mut().zip(&other.buckets) {
            *count += other_count;
        }
        self.count += other.count;
        self.longest_ns = self.longest_ns.max(other.longest_ns);
    }

    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// Returns a percentile. For example, a `share` of 0.9 gives the 90th percentile. Returns zero
    /// if nothing was recorded.
    pub(super) fn percentile(&self, share: f64) -> Duration {
        let wanted_count = (self.count as f64 * share).ceil() as u64;
        let mut seen_count = 0;
        for (index, count) in self.buckets.iter().enumerate() {
            seen_count += count;
            if seen_count >= wanted_count && seen_count > 0 {
                return Duration::from_nanos(lower_bound(index + 1).min(self.longest_ns));
            }
        }
        Duration::ZERO
    }

    /// Formats the histogram with one row for each power of two. Each row shows the upper bound of
    /// its range, the percentage of durations in that range, and optionally a bar.
    pub(super) fn rows(&self, with_bars: bool) -> String {
        let powers_of_two = self.buckets.chunks(8);
        let mut row_counts: Vec<u64> = powers_of_two.map(|buckets| buckets.iter().sum()).collect();
        // Durations below a microsecond share one row.
        let microsecond_row = bucket_index(1_023) / 8;
        row_counts[microsecond_row] = row_counts[..=microsecond_row].iter().sum();
        row_counts[..microsecond_row].fill(0);
        let first_row = row_counts.iter().position(|row_count| *row_count > 0);
        let last_row = row_counts.iter().rposition(|row_count| *row_count > 0);
        let max_row_count = row_counts.iter().max().copied().unwrap_or_default().max(1);
        let mut text = String::new();
        let (Some(first_row), Some(last_row)) = (first_row, last_row) else {
            return text;
        };
        for (row, row_count) in row_counts
            .iter()
            .enumerate()
            .take(last_row + 1)
            .skip(first_row)
        {
            let upper_limit = format_ms(Duration::from_nanos(lower_bound((row + 1) * 8)));
            let percent = *row_count as f64 * 100.0 / self.count as f64;
            let _ = write!(text, "  <{upper_limit:>12} {percent:5.1}%");
            if with_bars && *row_count > 0 {
                // A bar is at least one character long.
                let bar_length = (row_count * MAX_BAR_LENGTH / max_row_count).max(1);
                let _ = write!(
                    text,
                    " {}",
                    "#".repeat(bar_length.try_into().unwrap_or_default())
                );
            }
            text.push('\n');
        }
        text
    }
}

/// Returns the index of the bucket for a duration in nanoseconds.
fn bucket_index(ns: u64) -> usize {
    match ns {
        0..8 => ns as usize,
        _ => {
            let power = ns.ilog2();
            let eighth = (ns >> (power - 3)) & 7;
            (power as usize - 2) * 8 + eighth as usize
        }
    }
}

/// Returns the shortest duration that belongs to a bucket, in nanoseconds.
fn lower_bound(index: usize) -> u64 {
    match index {
        0..8 => index as u64,
        BUCKET_COUNT.. => u64::MAX,
        _ => (8 + index as u64 % 8) << (index / 8 - 1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_buckets_have_no_gaps_or_overlaps() {
        for index in 0..BUCKET_COUNT {
            assert_eq!(bucket_index(lower_bound(index)), index);
            assert_eq!(bucket_index(lower_bound(index + 1) - 1), index);
        }
        assert_eq!(bucket_index(u64::MAX), BUCKET_COUNT - 1);
    }

    #[test]
    fn percentile_is_rounded_up_by_at_most_one_eighth() {
        let mut durations = Histogram::default();
        for us in 1..=1_000 {
            durations.record(Duration::from_micros(us));
        }
        for (share, us) in [(0.5, 500), (0.9, 900), (0.99, 990)] {
            let (exact, estimated) = (Duration::from_micros(us), durations.percentile(share));
            assert!(
                estimated >= exact && estimated <= exact * 9 / 8,
                "{share}: {estimated:?}"
            );
        }
        assert_eq!(durations.percentile(1.0), Duration::from_millis(1));
        assert_eq!(Histogram::default().percentile(0.5), Duration::ZERO);
    }

    #[test]
    fn durations_below_one_microsecond_share_one_histogram_row() {
        let mut durations = Histogram::default();
        for ns in [0, 7, 30, 1_023] {
            durations.record(Duration::from_nanos(ns));
        }
        assert_eq!(durations.rows(false), "  <    0.001 ms 100.0%\n");
    }

    #[test]
    fn histogram_rows_fit_80_columns_and_bars_are_optional() {
        let mut durations = Histogram::default();
        for _ in 0..1_000 {
            durations.record(Duration::from_micros(100));
        }
        durations.record(Duration::from_secs(100));
        let rows = durations.rows(true);
        assert!(rows.lines().all(|row| row.len() <= 80), "{rows}");
        assert_eq!(
            rows.lines().next().map(|row| row.matches('#').count()),
            Some(50)
        );
        assert!(rows.lines().last().is_some_and(|row| row.ends_with('#')));
        assert!(!durations.rows(false).contains('#'));
        assert_eq!(rows.lines().count(), durations.rows(false).lines().count());
    }
}
