//! Replaces a text in the sources of a crate, wherever it stands and however it is formatted.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::Deserialize;

/// One replacement.
#[derive(Deserialize)]
pub(super) struct Edit {
    /// The name of the package.
    #[serde(rename = "crate")]
    pub(super) package: String,
    old: String,
    new: String,
}

/// The changed files: their paths, and their new text.
pub(super) type Changes = BTreeMap<String, String>;

impl Edit {
    /// Adds this edit to `changes`. `sources` has the path and the original text of each file of
    /// the crate.
    ///
    /// # Errors
    /// Unless the old text occurs exactly once.
    pub(super) fn apply<'a>(
        &self,
        sources: impl Iterator<Item = (&'a String, &'a String)>,
        changes: &mut Changes,
    ) -> Result<(), String> {
        let mut places = Vec::new();
        for (file, text) in sources {
            let ranges = find(changes.get(file).unwrap_or(text), &self.old);
            places.extend(ranges.into_iter().map(|range| (file, text, range)));
        }
        let [(file, text, range)] = places.as_slice() else {
            let (count, package, old) = (places.len(), &self.package, self.old.trim());
            return Err(format!(
                "the old text must occur once in {package}, but occurs {count} times: {old}"
            ));
        };
        let changed = changes.entry((*file).clone());
        let changed = changed.or_insert_with(|| (*text).clone());
        changed.replace_range(range.clone(), self.new.trim());
        Ok(())
    }
}

/// Returns each place where `wanted` occurs in `text`. White space is ignored in both.
fn find(text: &str, wanted: &str) -> Vec<Range<usize>> {
    // Looking for the longest word first rules out nearly all files quickly. Formatting never
    // breaks a word.
    let words = wanted.split(|c: char| !c.is_alphanumeric() && c != '_');
    let longest = words.max_by_key(|word| word.len()).unwrap_or_default();
    if wanted.trim().is_empty() || !text.contains(longest) {
        return Vec::new();
    }
    let squash = |text: &str| text.split_ascii_whitespace().collect::<String>();
    let (squashed, wanted) = (squash(text), squash(wanted));
    let offset = |index| {
        let bytes = text.bytes().enumerate();
        let mut kept = bytes.filter(|(_, byte)| !byte.is_ascii_whitespace());
        kept.nth(index).map_or(text.len(), |(offset, _)| offset)
    };
    let range = |(start, _)| offset(start)..offset(start + wanted.len() - 1) + 1;
    squashed.match_indices(&wanted).map(range).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply(edits: &[(&str, &str)]) -> Result<Changes, String> {
        let files = [
            ("a.rs", "// ä\nlet sum = first\n    + second;\nlog();"),
            ("b.rs", "log();"),
        ];
        let sources = Changes::from(files.map(|(file, text)| (file.into(), text.into())));
        let mut changes = Changes::new();
        for (old, new) in edits {
            let [package, old, new] = ["core", old, new].map(str::to_owned);
            Edit { package, old, new }.apply(sources.iter(), &mut changes)?;
        }
        Ok(changes)
    }

    #[test]
    fn edits_ignore_white_space_and_build_on_each_other() {
        let changes = apply(&[("first + second", "first\n"), ("let sum", "let _")]).unwrap();
        assert_eq!(changes["a.rs"], "// ä\nlet _ = first;\nlog();");
        assert_eq!(changes.len(), 1);
    }

    #[test]
    fn old_text_must_occur_exactly_once() {
        for (old, count) in [
            ("log();", "2 times"),
            ("third", "0 times"),
            (" ", "0 times"),
        ] {
            let error = apply(&[(old, "")]).unwrap_err();
            assert!(error.contains(count), "{error}");
        }
    }
}
