//! The lines of a witness, and the rules that they must follow.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

/// A time during which somebody was sure to hold a lock.
#[derive(Clone, Debug)]
pub struct Hold {
    /// The name of the lock.
    pub name: String,
    /// Tells this hold from all others.
    pub id: u64,
    /// The process of the holder.
    pub process: u32,
    /// When it began.
    pub from: Duration,
    /// When it was last confirmed.
    pub until: Duration,
    /// How many holders this one allows, including itself.
    pub limit: u32,
    /// The fence, if the lock has one.
    pub fence: Option<u64>,
}

impl Hold {
    /// Returns an exclusive hold without a fence, which begins now.
    pub fn new(name: &str) -> Hold {
        let from = super::now();
        Hold {
            name: name.to_owned(),
            id: super::random(),
            process: std::process::id(),
            from,
            until: from,
            limit: 1,
            fence: None,
        }
    }

    pub(super) fn line(&self, until: Duration) -> String {
        let Hold {
            name,
            id,
            process,
            limit,
            ..
        } = self;
        let [from, until] = [self.from, until].map(|time| time.as_nanos());
        let fence = self.fence.map_or_default(|it| it.to_string());
        format!("hold\t{id}\t{process}\t{from}\t{until}\t{limit}\t{fence}\t{name}")
    }
}

pub(super) fn result_line(name: &str, value: u64, time: Duration) -> String {
    format!("result\t{value}\t{}\t{name}", time.as_nanos())
}

pub(super) fn note_line(kind: &str, text: &str) -> String {
    format!("note\t{kind}\t{}", text.replace(['\t', '\n'], " "))
}

/// What a witness has recorded.
#[derive(Default)]
pub struct Log {
    holds: HashMap<u64, Hold>,
    /// For each name, the values that callers have got, and when.
    results: HashMap<String, Vec<(u64, Duration)>>,
    notes: HashMap<String, Vec<String>>,
    /// The start of a line whose end has not arrived.
    rest: String,
}

impl Log {
    /// Returns all holds, in no order.
    pub fn holds(&self) -> impl ExactSizeIterator<Item = &Hold> {
        self.holds.values()
    }

    /// Returns the values that the callers of `once` have got for a name.
    pub fn results(&self, name: &str) -> impl Iterator<Item = u64> {
        self.results.get(name).into_iter().flatten().map(|it| it.0)
    }

    /// Returns the notes of one kind, oldest first.
    pub fn notes(&self, kind: &str) -> &[String] {
        self.notes.get(kind).map_or(&[], Vec::as_slice)
    }

    pub(super) fn feed(&mut self, text: &str) {
        let mut text = std::mem::take(&mut self.rest) + text;
        self.rest = text.split_off(text.rfind('\n').map_or(0, |end| end + 1));
        for line in text.lines() {
            let added = self.add(line.trim_end_matches(' '));
            added.unwrap_or_else(|| panic!("the witness cannot read {line:?}"));
        }
    }

    fn add(&mut self, line: &str) -> Option<()> {
        let time = |text: &str| text.parse().ok().map(Duration::from_nanos);
        match Vec::from_iter(line.split('\t'))[..] {
            ["hold", id, process, from, until, limit, fence, name] => {
                let hold = Hold {
                    name: name.to_owned(),
                    id: id.parse().ok()?,
                    process: process.parse().ok()?,
                    from: time(from)?,
                    until: time(until)?,
                    limit: limit.parse().ok()?,
                    fence: fence.parse().ok(),
                };
                self.holds.insert(hold.id, hold);
            }
            ["result", value, at, name] => {
                let results = self.results.entry(name.to_owned()).or_default();
                results.push((value.parse().ok()?, time(at)?));
            }
            ["note", kind, text] => self.notes.entry(kind.into()).or_default().push(text.into()),
            _ => return None,
        }
        Some(())
    }

    /// Fails if a lock had too many holders, a fence did not grow, or a success was repeated.
    pub(super) fn check(&self) -> Result<(), String> {
        let mut by_name = BTreeMap::<&str, Vec<&Hold>>::new();
        for hold in self.holds() {
            by_name.entry(&hold.name).or_default().push(hold);
        }
        for holds in by_name.values_mut() {
            holds.sort_by_key(|hold| hold.from);
            check_holders(holds)?;
            check_fences(holds)?;
        }
        for (name, results) in &self.results {
            let last = by_name.get(&**name).and_then(|holds| holds.last());
            let is_repeated = |&(value, at): &(u64, Duration)| {
                value != results[0].0 || last.is_some_and(|run| run.from > at)
            };
            if results.iter().any(is_repeated) {
                return Err(format!(
                    "the success of {name} was repeated: {results:?}, {last:?}"
                ));
            }
        }
        Ok(())
    }
}

fn check_holders(holds: &[&Hold]) -> Result<(), String> {
    let mut current = Vec::<&Hold>::new();
    for hold in holds {
        current.retain(|other| other.until > hold.from);
        current.push(hold);
        if current.iter().any(|it| (it.limit as usize) < current.len()) {
            return Err(format!("too many holders: {current:?}"));
        }
    }
    Ok(())
}

fn check_fences(holds: &[&Hold]) -> Result<(), String> {
    let fenced = || holds.iter().filter(|hold| hold.fence.is_some());
    for (last, next) in fenced().zip(fenced().skip(1)) {
        // Those who share a lock also share its fence.
        let joins = next.fence == last.fence && next.limit > 1 && last.limit > 1;
        if next.fence <= last.fence && !joins {
            return Err(format!("the fence does not grow from {last:?} to {next:?}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hold(name: &str, from: u64, until: u64, limit: u32, fence: Option<u64>) -> String {
        let from = Duration::from_secs(from);
        let hold = Hold {
            from,
            limit,
            fence,
            ..Hold::new(name)
        };
        hold.line(from) + "\n" + &hold.line(Duration::from_secs(until))
    }

    /// Returns the violation in these lines, or an empty text.
    fn violation(lines: &[String]) -> String {
        let mut log = Log::default();
        for piece in (lines.join("\n") + "\n").split_inclusive('\t') {
            log.feed(piece);
        }
        log.check().err().unwrap_or_default()
    }

    #[test]
    fn too_many_holders_are_found() {
        let a = |from, until, limit| hold("a", from, until, limit, None);
        assert_eq!(
            violation(&[a(6, 9, 1), a(1, 5, 1), hold("b", 2, 7, 1, None)]),
            ""
        );
        assert_eq!(violation(&[a(1, 9, 2), a(2, 9, 2)]), "");
        for forged in [
            &[a(1, 5, 1), a(4, 4, 1)][..],
            &[a(1, 9, 2), a(2, 9, 2), a(3, 4, 2)],
            &[a(1, 9, 1), a(2, 3, 99)],
            &[a(1, 9, 99), a(2, 3, 1)],
        ] {
            assert!(violation(forged).contains("holders"), "{forged:?}");
        }
    }

    #[test]
    fn fences_that_do_not_grow_are_found() {
        let a = |at, limit, fence| hold("a", at, at, limit, Some(fence));
        assert_eq!(violation(&[a(1, 1, 7), a(2, 3, 8), a(3, 3, 8)]), "");
        for forged in [
            [a(1, 1, 7), a(2, 1, 7)],
            [a(1, 3, 7), a(2, 3, 6)],
            [a(1, 1, 7), a(2, 3, 7)],
            [a(1, 3, 7), a(2, 1, 7)],
        ] {
            assert!(violation(&forged).contains("not grow"), "{forged:?}");
        }
    }

    #[test]
    fn repeated_successes_are_found() {
        let run = |at| hold("a", at, at, 1, None);
        let got = |at, value| result_line("a", value, Duration::from_secs(at));
        assert_eq!(violation(&[run(1), run(2), got(3, 7), got(4, 7)]), "");
        for forged in [[got(1, 7), run(2)], [got(1, 7), got(2, 8)]] {
            assert!(violation(&forged).contains("repeated"), "{forged:?}");
        }
    }
}
