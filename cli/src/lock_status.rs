//! Formats the state of a lock and its holder: as lines of text, as a table row, or as JSON.

use std::fmt::Write as _;
use std::time::{Duration, SystemTime};

use serde_json::{Map, Value, json};
use tenure::{Inspection, Removed, Warning};

use crate::inherited_locks;
use crate::output::{Timestamp, format_duration};
use crate::text::{escape_unprintable, readable_label, unescaped_label};

/// The name of a lock, and what the store reports about the lock.
pub(crate) struct LockStatus<'a> {
    pub(crate) name: &'a [u8],
    /// `None` if the lock is free.
    pub(crate) inspection: Option<&'a Inspection>,
}

/// The column headings for [`LockStatus::table_row`].
pub(crate) const HEADINGS: [&str; 6] = ["NAME", "HOLDER", "HELD FOR", "EXPIRES IN", "FENCE", ""];

/// Whether a lock is free or taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Availability {
    Free,
    Held,
    /// The lock was released early, and stays taken until its minimum hold time ends.
    ReleasedEarly,
}

impl LockStatus<'_> {
    pub(crate) fn state(&self) -> Availability {
        match self.inspection {
            None => Availability::Free,
            Some(inspection) if inspection.released_early => Availability::ReleasedEarly,
            Some(_) => Availability::Held,
        }
    }

    /// Returns whether the time of the lock is up, but the store cannot prove that yet.
    pub(crate) fn is_overdue(&self) -> bool {
        self.inspection
            .is_some_and(|inspection| inspection.remaining == Some(Duration::ZERO))
    }

    /// Returns all known facts about the lock, one on each line.
    pub(crate) fn details(&self) -> String {
        let mut text = String::new();
        let mut add_line = |key: &str, value: &str| {
            let _ = writeln!(text, "{key:<8} {value}");
        };

        add_line("Name:", &escape_unprintable(self.name));
        let Some(inspection) = self.inspection else {
            add_line("State:", self.state().name());
            return text;
        };

        // A holder is "you" if it is a `tenure run` that has started this process.
        let holder_limits_of_outer_runs =
            inherited_locks::holder_limits_of_outer_runs(self.name, inspection);
        let describe_holder = |index: usize, label| match holder_limits_of_outer_runs[index] {
            Some(_) => format!("{} (this is you)", readable_label(label)),
            None => readable_label(label),
        };
        let holder = describe_holder(0, inspection.label.as_deref());
        match self.state() {
            Availability::ReleasedEarly => {
                add_line(
                    "State:",
                    "released, but stays taken until its minimum hold time ends",
                );
                add_line("Last:", &holder);
            }
            _ => {
                add_line("State:", self.state().name());
                add_line("Holder:", &holder);
            }
        }
        for (index, other_label) in (1..).zip(&inspection.others) {
            add_line("", &describe_holder(index, Some(other_label)));
        }
        if inspection.has_more_holders {
            add_line("", "and more holders");
        }

        if let Some(since) = inspection.since {
            let ago = format_duration(since.elapsed().unwrap_or_default());
            add_line("Since:", &format!("{} ({ago} ago)", Timestamp(since)));
        }
        match inspection.remaining.map(format_duration) {
            _ if self.is_overdue() => add_line("Lease:", "overdue; its time is up"),
            Some(remaining) if inspection.released_early => add_line("Free in:", &remaining),
            Some(remaining) => {
                add_line("Lease:", &format!("expires in {remaining} unless renewed"))
            }
            None => add_line("Lease:", "does not expire"),
        }
        if let Some(fence) = inspection.fence {
            add_line("Fence:", &fence.to_string());
        }

        if let Some(limit) = inspection.limit {
            let used = inspection.others.len() + 1;
            let used = if inspection.has_more_holders {
                format!("at least {used}")
            } else {
                used.to_string()
            };
            add_line("In use:", &format!("{used} of {limit} permits"));
        }

        for (index, (label, since)) in waiters(inspection).enumerate() {
            let waited = since.map(|since| format_duration(since.elapsed().unwrap_or_default()));
            let waited = waited.map_or_default(|time| format!(" (for {time})"));
            let key = if index == 0 { "Waiting:" } else { "" };
            add_line(key, &format!("{}{waited}", readable_label(Some(label))));
        }
        if inspection.has_more_waiters {
            add_line("", "and more waiters");
        }

        for warning in &inspection.warnings {
            add_line("Warning:", &warning.to_string());
        }
        text
    }

    /// Returns the cells of a table row. The column headings are in [`HEADINGS`].
    pub(crate) fn table_row(&self) -> [String; 6] {
        let inspection = self.inspection;
        let since = inspection.and_then(|inspection| inspection.since);
        let held_for = since.map(|since| format_duration(since.elapsed().unwrap_or_default()));
        let remaining = inspection
            .and_then(|inspection| inspection.remaining)
            .map(format_duration);
        let fence = inspection.and_then(|inspection| inspection.fence);
        let mut notes: Vec<&str> = Vec::new();
        if self.is_held_by_enclosing_tenure_run() {
            notes.push("(this is you)");
        }
        if self.state() == Availability::ReleasedEarly {
            notes.push("released");
        }
        if self.is_overdue() {
            notes.push("overdue");
        }
        let warnings = inspection.map_or(&[][..], |inspection| &inspection.warnings);
        notes.extend(warnings.iter().map(|warning| warning_name(*warning)));
        [
            escape_unprintable(self.name),
            inspection.map_or(String::new(), |inspection| {
                let holder = readable_label(inspection.label.as_deref());
                match inspection.others.len() {
                    0 => holder,
                    other_holders => format!("{holder} +{other_holders}"),
                }
            }),
            held_for.unwrap_or_else(|| "-".to_owned()),
            remaining.unwrap_or_else(|| "-".to_owned()),
            fence.map_or("-".to_owned(), |fence| fence.to_string()),
            notes.join(", "),
        ]
    }

    /// Returns the JSON object for this lock. Its format is stable: later versions only add fields.
    pub(crate) fn json(&self) -> Map<String, Value> {
        let mut json = Map::new();
        json.insert("name".into(), String::from_utf8_lossy(self.name).into());
        json.insert("state".into(), self.state().name().into());
        json.insert("held".into(), (self.state() == Availability::Held).into());
        let Some(inspection) = self.inspection else {
            return json;
        };

        add_holder(&mut json, inspection.label.as_deref(), inspection.since);
        let remaining = inspection.remaining.map(|remaining| remaining.as_millis());
        if let Some(Ok(ms)) = remaining.map(u64::try_from) {
            json.insert("lease_left_ms".into(), ms.into());
        }
        if self.is_overdue() {
            json.insert("overdue".into(), true.into());
        }
        if let Some(fence) = inspection.fence {
            json.insert("fence".into(), fence.into());
        }

        if !inspection.others.is_empty() {
            let others = inspection.others.iter().map(|other| unescaped_label(other));
            json.insert("others".into(), others.collect());
        }
        if let Some(limit) = inspection.limit {
            json.insert("permits".into(), limit.into());
            json.insert("permits_used".into(), (inspection.others.len() + 1).into());
        }
        if !inspection.waiters.is_empty() {
            let waiters = waiters(inspection).map(|(label, since)| {
                let since = since.map(|since| format!("{:#}", Timestamp(since)));
                json!({"waiter": unescaped_label(label), "since": since})
            });
            json.insert("waiters".into(), waiters.collect());
        }

        let cuts = [
            ("more_holders", inspection.has_more_holders),
            ("more_waiters", inspection.has_more_waiters),
        ];
        json.extend(
            cuts.into_iter()
                .filter(|it| it.1)
                .map(|(name, _)| (name.into(), true.into())),
        );
        json.insert("you".into(), self.is_held_by_enclosing_tenure_run().into());
        let warnings = inspection
            .warnings
            .iter()
            .map(|warning| warning_name(*warning));
        json.insert("warnings".into(), warnings.collect());
        json
    }

    /// Returns whether this process is a descendant of the `tenure run` that holds the lock.
    fn is_held_by_enclosing_tenure_run(&self) -> bool {
        self.inspection.is_some_and(|inspection| {
            inherited_locks::is_held_by_enclosing_tenure_run(self.name, inspection)
        })
    }
}

impl Availability {
    /// Returns the name that is printed for this state.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Availability::Free => "free",
            Availability::Held => "held",
            Availability::ReleasedEarly => "cooling",
        }
    }
}

/// Returns the JSON object for a lock that `tenure release` has released. The field names are the
/// same as in [`LockStatus::json`].
pub(crate) fn released_lock_json(removed: &Removed) -> Map<String, Value> {
    let mut json = Map::new();
    add_holder(&mut json, removed.label.as_deref(), removed.since);
    let warnings = removed.warning.iter().map(|warning| warning_name(*warning));
    json.insert("warnings".into(), warnings.collect());
    json
}

/// Returns the label of each waiter, and when it requested the lock.
fn waiters(inspection: &Inspection) -> impl Iterator<Item = (&str, Option<SystemTime>)> {
    let labels = inspection.waiters.iter().map(|label| &**label);
    labels.zip(inspection.waiters_since.iter().copied())
}

/// Adds the fields that describe the holder.
fn add_holder(json: &mut Map<String, Value>, label: Option<&str>, since: Option<SystemTime>) {
    if let Some(label) = label {
        json.insert("holder".into(), unescaped_label(label).into());
    }
    if let Some(since) = since {
        json.insert("since".into(), json!(format!("{:#}", Timestamp(since))));
    }
}

/// Returns the name that is printed for a warning, in tables and in JSON.
fn warning_name(warning: Warning) -> &'static str {
    match warning {
        Warning::NeverExpires => "endless",
        Warning::ForeignValue => "foreign",
        Warning::NotAString => "other-type",
        _ => "odd",
    }
}
