//! Counts what an operation costs, in a separate process. valgrind counts instructions and system
//! calls, and the allocator counts allocations.
//!
//! Each figure is the difference between a long run and a short one, so that start-up and warm-up
//! cancel out.

use std::process::Command;

use stats_alloc::Region;

use crate::BenchResult;
use crate::operations::prepare;

/// The lengths of both runs, in operations. Both are multiples of the number of tasks.
const SHORT: usize = 320;
const LONG: usize = 1_600;

/// The command of this program that repeats an operation and prints what it allocated.
pub(crate) const REPEAT: &str = "repeat";

/// What one operation costs.
pub(crate) struct OperationCost {
    pub(crate) instructions: f64,
    pub(crate) allocations: f64,
    pub(crate) bytes: f64,
    pub(crate) system_calls: f64,
}

pub(crate) fn count(who: &str, operation: &str, address: &str) -> BenchResult<OperationCost> {
    let allocator = |what| {
        per_operation(|times| {
            let output = run(&[], who, operation, times, address)?.0;
            let counted = output.lines().find_map(|line| line.strip_prefix(what));
            Ok(counted.ok_or("the run printed no count")?.trim().parse()?)
        })
    };
    let system_calls = per_operation(|times| {
        let valgrind = ["valgrind", "--tool=none", "--trace-syscalls=yes"];
        let log = run(&valgrind, who, operation, times, address)?.1;
        // A call that waits has a second line, without its name. Reading a clock is a system call
        // only under valgrind.
        let is_call = |line: &&str| line.contains(" sys_") && !line.contains("sys_clock_gettime");
        Ok(log.lines().filter(is_call).count() as f64)
    });
    Ok(OperationCost {
        instructions: instructions(who, operation, address)?,
        allocations: allocator("allocations")?,
        bytes: allocator("bytes")?,
        system_calls: system_calls?,
    })
}

/// Returns the number of user instructions of one operation.
pub(crate) fn instructions(who: &str, operation: &str, address: &str) -> BenchResult<f64> {
    per_operation(|times| {
        let valgrind = [
            "valgrind",
            "--tool=callgrind",
            "--callgrind-out-file=/dev/null",
        ];
        let log = run(&valgrind, who, operation, times, address)?.1;
        let counted = log.lines().find_map(|line| line.split_once("Collected :"));
        Ok(counted
            .ok_or("callgrind printed no count")?
            .1
            .trim()
            .parse()?)
    })
}

fn per_operation(count: impl Fn(usize) -> BenchResult<f64>) -> BenchResult<f64> {
    Ok((count(LONG)? - count(SHORT)?) / (LONG - SHORT) as f64)
}

/// Starts this program again, and returns its output and its error output. If `wrapper` is not
/// empty, this command runs the program.
fn run(
    wrapper: &[&str],
    who: &str,
    operation: &str,
    times: usize,
    address: &str,
) -> BenchResult<(String, String)> {
    let program = std::env::current_exe()?.display().to_string();
    let times = times.to_string();
    let command_line = [&program, REPEAT, who, operation, &times, address];
    let mut command_line = wrapper.iter().copied().chain(command_line);
    let output = Command::new(command_line.next().unwrap_or_default())
        .args(command_line)
        .output()
        .map_err(|error| format!("valgrind cannot be started ({error}): install it, on Debian `apt-get install valgrind`"))?;
    let error_output = String::from_utf8_lossy(&output.stderr).into_owned();
    if !output.status.success() {
        return Err(format!("{who}, {operation}: {}\n{error_output}", output.status).into());
    }
    Ok((
        String::from_utf8_lossy(&output.stdout).into_owned(),
        error_output,
    ))
}

/// Repeats an operation, and prints its allocations. This runs in the separate process.
pub(crate) fn repeat(who: &str, operation: &str, times: &str, address: &str) -> BenchResult<()> {
    let times = times.parse()?;
    let region = Region::new(crate::ALLOCATOR);
    prepare(who, operation, address)?(times)?;
    let change = region.change();
    println!("allocations {}", change.allocations + change.reallocations);
    println!("bytes {}", change.bytes_allocated);
    Ok(())
}
