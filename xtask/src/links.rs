//! Checks the links between Markdown files, inside and outside the book.

use std::fs;
use std::path::Path;

use crate::workspace::read;

/// Returns a complaint for each link to a file or a heading that does not exist.
pub(crate) fn broken(root: &Path, files: &[String]) -> Result<Vec<String>, String> {
    // The pages under `src` are rustdoc, which checks its own links.
    let is_page = |file: &&String| file.ends_with(".md") && !file.contains("/src/");
    let mut complaints = Vec::new();
    for file in files.iter().filter(is_page) {
        let text = read(root, file)?;
        for link in links(&text).filter(|link| !exists(&root.join(file), link)) {
            complaints.push(format!("{file}: nothing is at {link}"));
        }
    }
    Ok(complaints)
}

fn exists(page: &Path, link: &str) -> bool {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = match path {
        "" => page.to_owned(),
        _ => page.with_file_name(path),
    };
    if anchor.is_empty() {
        return target.exists();
    }
    fs::read_to_string(target).is_ok_and(|text| has_anchor(&text, anchor))
}

/// Returns the targets of the links within the repository.
fn links(text: &str) -> impl Iterator<Item = &str> {
    prose(text)
        .flat_map(|line| line.split("](").skip(1))
        .filter_map(|rest| rest.split(')').next())
        .filter(|link| !link.contains("://"))
}

fn has_anchor(text: &str, anchor: &str) -> bool {
    let mut headings = prose(text).filter(|line| line.starts_with('#'));
    headings.any(|heading| anchor_of(heading) == anchor)
        || text.contains(&format!("id=\"{anchor}\""))
}

/// Returns the anchor that GitHub and mdBook give to a heading.
fn anchor_of(heading: &str) -> String {
    let title = heading.trim_start_matches('#').trim().to_lowercase();
    let title = title.replace(' ', "-");
    title.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
}

/// Returns the lines outside blocks of code.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    text.split("```").step_by(2).flat_map(str::lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = "\
## Leader election: `tenure lead`

<a id=\"old\"></a>
See [this](run.md#once) and [that](https://example.com).

```sh
# A comment with [no](link)
```
";

    #[test]
    fn links_to_other_sites_and_code_are_skipped() {
        assert_eq!(Vec::from_iter(links(PAGE)), ["run.md#once"]);
    }

    #[test]
    fn headings_and_ids_are_anchors_but_comments_in_code_are_not() {
        assert!(has_anchor(PAGE, "leader-election-tenure-lead"));
        assert!(has_anchor(PAGE, "old"));
        assert!(!has_anchor(PAGE, "leader-election"));
        assert!(!has_anchor(PAGE, "a-comment-with-nolink"));
    }
}
