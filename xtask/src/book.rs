//! `cargo xtask book`: builds the manual with mdBook, and checks its links.

use std::path::Path;
use std::process::Command;
use std::{fs, io};

use crate::workspace::{Workspace, read};
use crate::{conda, links};

const MDBOOK: &str = "mdbook=0.5";

/// Writes the manual into `target/book`.
pub(crate) fn build(root: &Path) -> Result<(), Box<dyn std::error::Error>> {
    let status = Command::new(conda::program("mdbook", MDBOOK)?)
        .arg("build")
        .arg(root)
        .status()?;
    if !status.success() {
        return Err("mdbook has failed".into());
    }

    let files = Workspace::read(root)?.files;
    let summary = read(root, "docs/SUMMARY.md")?;
    let pages = files
        .iter()
        .filter_map(|file| file.strip_circumfix("docs/", ".md"));
    let mut complaints = links::broken(root, &files)?;

    for page in pages {
        if summary.contains(&format!("({page}.md)")) {
            redirect_links_out_of_the_book(root, page)?;
        } else if page != "SUMMARY" && !page.starts_with("internals/") {
            complaints.push(format!("docs/SUMMARY.md lacks {page}.md"));
        }
    }
    if !complaints.is_empty() {
        return Err(complaints.join("\n  ").into());
    }
    println!("target/book/index.html");
    Ok(())
}

/// The book has no HTML for other files of the repository, so its links lead to the files
/// themselves.
fn redirect_links_out_of_the_book(root: &Path, name: &str) -> io::Result<()> {
    let page = root.join(format!("target/book/{name}.html"));
    let sources = match name.split_once('/') {
        Some((directory, _)) => format!("../../../docs/{directory}"),
        None => "../../docs".to_owned(),
    };

    let html = fs::read_to_string(&page)?;
    let mut redirected = html.clone();
    let tags = html.split("<a href=\"").skip(1);
    for link in tags.filter_map(|rest| rest.split('"').next()) {
        let path = link.split('#').next().unwrap_or_default();
        if path.is_empty() || path.contains("://") || page.with_file_name(path).is_file() {
            continue;
        }
        let source = format!("{sources}/{}", link.replace(".html", ".md"));
        redirected = redirected.replace(&format!("\"{link}\""), &format!("\"{source}\""));
    }
    fs::write(page, redirected)
}
