//! `cargo xtask book`: builds the manual with mdBook, and checks its links.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tenure_support::installed;

use crate::test::succeeds;
use crate::workspace::{Workspace, read};

const MDBOOK: &str = "mdbook=0.5";

/// Writes the manual into `target/book`.
pub(crate) fn build(root: &Path) -> Result<(), Box<dyn std::error::Error>> {
    if !Command::new(mdbook()?)
        .arg("build")
        .arg(root)
        .status()?
        .success()
    {
        return Err("mdbook has failed".into());
    }
    let mut complaints = Vec::new();
    let files = Workspace::read(root)?.files;
    for page in files
        .iter()
        .filter_map(|file| file.strip_prefix("docs/")?.strip_suffix(".md"))
    {
        if page == "SUMMARY" {
            continue;
        }
        if !read(root, "docs/SUMMARY.md")?.contains(&format!("({page}.md)")) {
            complaints.push(format!("docs/SUMMARY.md lacks {page}.md"));
            continue;
        }
        let file = root.join(format!("target/book/{page}.html"));
        let html = fs::read_to_string(&file)?;
        let mut mended = html.clone();
        for link in html
            .split("<a href=\"")
            .skip(1)
            .filter_map(|rest| rest.split('"').next())
        {
            match mend(&file, link) {
                Some(new) => mended = mended.replace(&format!("\"{link}\""), &format!("\"{new}\"")),
                None => complaints.push(format!("docs/{page}.md: nothing is at {link}")),
            }
        }
        fs::write(file, mended)?;
    }
    if !complaints.is_empty() {
        return Err(complaints.join("\n  ").into());
    }
    println!("target/book/index.html");
    Ok(())
}

/// Returns a link that works from this page of the book, or `None` if its target does not exist.
///
/// The book lies one folder deeper than `docs`, and has no HTML for the other files of the repository.
fn mend(page: &Path, link: &str) -> Option<String> {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = match path {
        _ if path.contains("://") => return Some(link.into()),
        "" => page.to_owned(),
        _ => page.with_file_name(path),
    };
    if let Ok(text) = fs::read_to_string(target) {
        return (anchor.is_empty() || text.contains(&format!("id=\"{anchor}\"")))
            .then(|| link.into());
    }
    let outside = format!("../{}", path.replace(".html", ".md"));
    page.with_file_name(&outside).exists().then_some(outside)
}

/// Returns the installed program, or one from conda-forge.
fn mdbook() -> Result<PathBuf, Box<dyn std::error::Error>> {
    if succeeds("mdbook", "--version") {
        return Ok("mdbook".into());
    }
    let folder = installed::folder()?.join("mdbook");
    let program = folder.join("bin/mdbook");
    if !program.exists() {
        let mut micromamba = Command::new("micromamba");
        micromamba.args("create --quiet --yes --channel=conda-forge --prefix".split(' '));
        let _ = micromamba.arg(&folder).arg(MDBOOK).status();
    }
    match program.exists() {
        true => Ok(program),
        false => Err("run `cargo install --locked mdbook`".into()),
    }
}
