//! `cargo xtask recipes`: checks the files in the recipes with the tools that read them.
//! `cli/tests/run/recipes.rs` runs their commands.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use tenure_support::installed;
use tenure_support::installed::python::Packages;

use crate::apt::{self, Apt};
use crate::builds::{FULL, OPTIMIZED};
use crate::workspace::read;

const RECIPE_TOOLS: Packages = Packages {
    folder: "recipe-tools",
    list: include_str!("../recipe-tools.txt"),
};

const PAGES: [&str; 3] = [
    "docs/recipes.md",
    "docs/scheduled-jobs.md",
    "docs/monitoring.md",
];

/// By default, systemd gives up on a unit that starts more often than this within the interval.
const START_BURST: u32 = 5;
const START_INTERVAL_SECONDS: u32 = 10;

/// Calls the argument for Alembic, which is in the file `sys.argv[1]`.
const CHECK_ALEMBIC_FILTER: &str = "import sys
keeps = eval(f'dict({open(sys.argv[1]).read()})')['include_name']
assert keeps('orders', 'table', {}) and keeps(None, 'schema', {}) and not keeps('tenure_locks', 'table', {})";

pub(crate) fn check(root: &Path) -> Result<(), String> {
    let folder = root.join("target/recipes");
    for page in PAGES {
        check_blocks(&read(root, page)?, &folder).map_err(|error| format!("{page}: {error}"))?;
    }

    let promtool = promtool().map_err(|error| format!("put promtool on the PATH: {error}"))?;
    run(
        root,
        Command::new(&promtool).args(["test", "rules", "tests/alerts.yml"]),
    )?;

    // These tests pass a scrape to promtool, and compare periods with `systemd-analyze calendar`.
    let tests = "--test client --test sim -- --ignored --nocapture promtool_ periods::";
    let arguments = format!("test {FULL} {OPTIMIZED} {tests}");
    run(
        root,
        Command::new("cargo")
            .args(arguments.split(' '))
            .env("PROMTOOL", promtool),
    )
}

/// Finds promtool, or unpacks Debian's. Installing its package would enable a Prometheus server.
fn promtool() -> io::Result<PathBuf> {
    if let Some(program) = installed::programs("promtool").next() {
        return Ok(program);
    }
    let program = installed::folder()?.join("promtool");
    if !program.exists() {
        let download = program.with_extension("new");
        let apt = Apt::new(&download)?;
        apt.update(&["bookworm"].into())?;
        apt.unpack_package("prometheus", "bookworm", &download)?;
        fs::rename(download.join("usr/bin/promtool"), &program)?;
        fs::remove_dir_all(download)?;
    }
    Ok(program)
}

fn run(root: &Path, command: &mut Command) -> Result<(), String> {
    match command.current_dir(root).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => Err(format!("{command:?} has failed")),
        Err(error) => Err(format!("cannot run {command:?}: {error}")),
    }
}

fn check_blocks(page: &str, folder: &Path) -> io::Result<()> {
    install_from_debian("crontab", "cron")?;
    install_from_debian("systemd-analyze", "systemd")?;
    let packages = RECIPE_TOOLS.install()?;
    let _ = fs::remove_dir_all(folder);
    fs::create_dir_all(folder)?;
    let blocks = page.split("```").skip(1).step_by(2);
    for (language, text) in blocks.filter_map(|block| block.split_once('\n')) {
        if let Some(why) = why_restarts_end(text) {
            return Err(io::Error::other(format!("{why}\n\n{text}")));
        }
        let (name, tool): (&str, &[&str]) = match language {
            "crontab" => ("crontab", &["crontab", "-n"]),
            // A unit begins with a comment that names its file.
            "ini" => (
                text.lines()
                    .next()
                    .unwrap_or_default()
                    .rsplit('/')
                    .next()
                    .unwrap_or_default(),
                &["systemd-analyze", "verify", "--man=no"],
            ),
            "yaml" => (
                "manifest.yaml",
                &["python3", "-m", "kubernetes_validate", "--strict"],
            ),
            "bash" => ("script.sh", &["bash", "-n"]),
            "python" => ("argument.py", &["python3", "-c", CHECK_ALEMBIC_FILTER]),
            _ => continue,
        };
        // systemd looks for the program, which need not be installed.
        fs::write(
            folder.join(name),
            text.replace("ExecStart=tenure ", "ExecStart=true "),
        )?;
        let mut command = Command::new(tool[0]);
        command.args(&tool[1..]).arg(folder.join(name));
        let output = command.env("PYTHONPATH", &packages).output()?;
        let said = [output.stdout, output.stderr].concat();
        let said = String::from_utf8_lossy(&said);
        // systemd only warns about a setting that it ignores.
        if !output.status.success() || language == "ini" && said.contains(name) {
            return Err(io::Error::other(format!(
                "{} refuses\n\n{text}\n{said}",
                tool[0]
            )));
        }
        println!("  {name}");
    }
    Ok(())
}

/// Returns why a supervisor with this file gives up on a program that keeps failing at once.
fn why_restarts_end(file: &str) -> Option<&'static str> {
    let setting = |name: &str| file.lines().find_map(|line| line.strip_prefix(name));
    let pause = setting("RestartSec=").and_then(|seconds| seconds.parse::<u32>().ok());
    if setting("Restart=").is_some() && pause.unwrap_or(0) * START_BURST <= START_INTERVAL_SECONDS {
        return Some("raise RestartSec, or the unit reaches the start limit of systemd");
    }
    if setting("autorestart=").is_some() && setting("startsecs=") != Some("0") {
        return Some("set startsecs=0, or supervisord gives up after a few quick failures");
    }
    None
}

fn install_from_debian(program: &str, package: &str) -> io::Result<()> {
    let is_missing = || installed::programs(program).next().is_none();
    if is_missing() && apt::is_available() {
        let install =
            format!("apt-get update && apt-get install -y --no-install-recommends {package}");
        // This run level keeps the package from starting its service.
        Command::new("sh")
            .args(["-c", &install])
            .env("RUNLEVEL", "1")
            .status()?;
    }
    match is_missing() {
        true => Err(io::Error::other(format!(
            "install {package}, and put {program} on the PATH"
        ))),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quick_restarts_are_refused() {
        for file in [
            "Restart=always",
            "Restart=always\nRestartSec=2",
            "autorestart=true",
        ] {
            assert!(why_restarts_end(file).is_some(), "{file}");
        }
        assert_eq!(why_restarts_end("Restart=always\nRestartSec=3"), None);
    }
}
