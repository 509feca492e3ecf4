//! Compares `tenure run` with `flock` and with the bare command. Measures the time from the start
//! of the process to its end.

use std::path::{Path, PathBuf};
use std::process::Command;

use tenure_support::Folder;
use tenure_support::{Server, ServerVersion};

use crate::BenchResult;
use crate::measure::{Cost, cost, medians};

const ROUNDS: usize = 300;

pub(crate) fn compare(kind: ServerVersion) -> BenchResult<()> {
    let tenure = find_tenure()?;
    let folder = Folder::new()?;
    let server = Server::start(kind, &[])?;
    let file = folder.path().join("lock").display().to_string();
    let store = format!("sqlite://{}", folder.path().join("locks.db").display());
    let run = |store: &str| {
        let mut command = Command::new(&tenure);
        command
            .args(["run", "a", "true"])
            .env("TENURE_STORE", store);
        command
    };
    let mut flock = Command::new("flock");
    flock.args([&file, "true"]);
    let mut contenders = [
        ("the bare command".to_owned(), Command::new("true")),
        ("flock".to_owned(), flock),
        ("tenure run, a file".to_owned(), run(&store)),
        (format!("tenure run, {kind}"), run(&server.url())),
    ];
    let costs = medians(ROUNDS, &mut contenders, |(who, command)| {
        cost(&server, || match command.status()? {
            status if status.success() => Ok(1),
            status => Err(format!("{who}: {status}").into()),
        })
    })?;
    let (bare, flock) = (costs[0].elapsed, costs[1].elapsed);
    println!("`true` from start to end, median of {ROUNDS} rounds\n");
    println!("| what | ms | x the bare command | x `flock` |");
    println!("|---|--:|--:|--:|");
    for ((who, _), Cost { elapsed, .. }) in contenders.iter().zip(costs) {
        let (to_bare, to_flock) = (elapsed / bare, elapsed / flock);
        let milliseconds = elapsed * 1e3;
        println!("| {who} | {milliseconds:.2} | {to_bare:.2} | {to_flock:.2} |");
    }
    println!();
    Ok(())
}

/// Returns the path of `tenure`, which must be in the same folder as this program.
fn find_tenure() -> BenchResult<PathBuf> {
    let me = std::env::current_exe()?;
    let tenure = me.parent().unwrap_or(Path::new(".")).join("tenure");
    match tenure.exists() {
        true => Ok(tenure),
        false => Err("build it first: cargo build --release -p tenure-cli".into()),
    }
}
