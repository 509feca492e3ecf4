//! `cargo xtask dist`: builds the archive that operators install.

use std::collections::BTreeSet;
use std::env::consts::ARCH;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const COMMAND: [&str; 3] = [
    "--locked",
    "--package=tenure-cli",
    "--features=etcd,kubernetes",
];

const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "bash-completion/completions/tenure"),
    ("fish", "fish/vendor_completions.d/tenure.fish"),
    ("zsh", "zsh/site-functions/_tenure"),
];

/// Debian and its relatives have this file.
const LGPL: &str = "/usr/share/common-licenses/LGPL-2.1";

type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

/// Writes the archive and its checksum into `target/dist`. The archive unpacks into a prefix, such
/// as `/usr/local`.
pub(crate) fn build(root: &Path) -> Outcome<()> {
    let built = build_command(root)?;
    let folder = root.join("target/dist");
    let _ = fs::remove_dir_all(&folder);
    let files = folder.join("files");
    let tenure = files.join("bin/tenure");
    fs::create_dir_all(files.join("bin"))?;
    fs::copy(built, &tenure)?;

    let print = |arguments: &[&str]| output(Command::new(&tenure).args(arguments));
    let share = files.join("share");
    write(&share.join("man/man1/tenure.1"), &print(&["man"])?)?;
    for verb in verbs(&print(&["--help"])?) {
        write(
            &share.join(format!("man/man1/tenure-{verb}.1")),
            &print(&["man", verb])?,
        )?;
    }
    for (shell, path) in COMPLETIONS {
        write(&share.join(path), &print(&["completions", shell])?)?;
    }
    copy_licences(root, &share.join("doc/tenure"))?;
    copy_pages(&root.join("docs"), &share.join("doc/tenure/docs"))?;
    let changelog = share.join("doc/tenure/CHANGELOG.md");
    fs::copy(root.join("CHANGELOG.md"), changelog)?;

    let archive = format!("tenure-{}-{ARCH}-linux.tar.gz", env!("CARGO_PKG_VERSION"));
    let mut tar = Command::new("tar");
    tar.args("--owner=0 --group=0 --mode=u=rwX,go=rX --sort=name -C files -czf".split(' '));
    output(tar.args([&archive, "bin", "share"]).current_dir(&folder))?;
    fs::remove_dir_all(files)?;
    let checksum = output(Command::new("sha256sum").arg(&archive).current_dir(&folder))?;
    fs::write(folder.join(format!("{archive}.sha256")), checksum)?;
    println!("target/dist/{archive}");
    Ok(())
}

fn build_command(root: &Path) -> Outcome<PathBuf> {
    // With an explicit target, the flags do not reach macros, which cannot be static.
    let target = format!("{ARCH}-unknown-linux-gnu");
    let mut cargo = Command::new("cargo");
    cargo.args([
        "build",
        "--release",
        "--target-dir=target",
        "--target",
        &target,
    ]);
    // A static program cannot look up `getrandom` at run time, and would need `/dev/urandom`
    // instead.
    let random = r#"--cfg=getrandom_backend="linux_getrandom""#;
    let flags = format!("-Ctarget-feature=+crt-static -Cstrip=symbols {random}");
    cargo.env("RUSTFLAGS", flags);
    output(cargo.args(COMMAND).current_dir(root))?;
    Ok(root.join(format!("target/{target}/release/tenure")))
}

/// Returns the subcommands that the help lists.
fn verbs(help: &str) -> impl Iterator<Item = &str> {
    let lines = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    let entries = lines.map_while(|line| line.strip_prefix("  "));
    let names = entries.filter_map(|entry| entry.split(' ').next());
    names.filter(|name| !["", "help"].contains(name))
}

/// Messages cite pages, such as `docs/permissions.md`, and those link to others. So the archive has
/// them all.
fn copy_pages(from: &Path, to: &Path) -> Outcome<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let copy = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_pages(&entry.path(), &copy)?;
        } else {
            fs::copy(entry.path(), copy)?;
        }
    }
    Ok(())
}

/// The binary contains its crates and the C library, so their licences travel with it.
fn copy_licences(root: &Path, to: &Path) -> Outcome<()> {
    let mut tree = Command::new("cargo");
    tree.args([
        "tree",
        "--edges=normal,no-proc-macro",
        "--prefix=none",
        "--format={p}|{l}",
    ]);
    let tree = output(tree.args(COMMAND).current_dir(root))?;
    // Our own crates have their path in brackets.
    let crates = BTreeSet::from_iter(
        tree.lines()
            .map(|line| line.trim_end_matches(" (*)"))
            .filter(|line| !line.contains(" (/")),
    );
    let mut metadata = Command::new("cargo");
    metadata.args([
        "metadata",
        "--locked",
        "--all-features",
        "--format-version=1",
    ]);
    let metadata = output(metadata.current_dir(root))?;
    let mut notices = String::new();
    for (package, licence) in crates.iter().filter_map(|line| line.split_once('|')) {
        notices += &format!("\n======== {package}: {licence}\n");
        let end = format!("/{}/Cargo.toml", package.replacen(" v", "-", 1));
        let manifest = metadata.split('"').find(|text| text.ends_with(&end));
        let folder = manifest
            .and_then(|it| Path::new(it).parent())
            .ok_or(package)?;
        for file in BTreeSet::from_iter(fs::read_dir(folder)?.flatten().map(|entry| entry.path())) {
            let name = file
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .to_uppercase();
            if file.is_file()
                && ["LICEN", "COPYING", "NOTICE"]
                    .iter()
                    .any(|start| name.starts_with(start))
            {
                notices += &String::from_utf8_lossy(&fs::read(&file)?);
            }
        }
    }
    notices += "\n======== the GNU C Library: LGPL-2.1-or-later\n";
    notices += &fs::read_to_string(LGPL).map_err(|error| format!("{LGPL}: {error}"))?;
    write(&to.join("THIRD-PARTY"), &notices)?;
    for name in ["LICENSE-APACHE", "LICENSE-MIT"] {
        fs::copy(root.join(name), to.join(name))?;
    }
    Ok(())
}

fn write(path: &Path, text: &str) -> Outcome<()> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    Ok(fs::write(path, text)?)
}

fn output(command: &mut Command) -> Outcome<String> {
    let ended = command.stderr(Stdio::inherit()).output()?;
    match ended.status.success() {
        true => Ok(String::from_utf8(ended.stdout)?),
        false => Err(format!("{command:?}: {}", ended.status).into()),
    }
}
