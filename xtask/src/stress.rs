//! `cargo xtask stress`, which repeats tests while the machine is busy.

use std::hint;
use std::num::NonZero;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use tenure_support::installed::ServerVersion;

use crate::builds::{FULL, OPTIMIZED};
use crate::fetch::default_server;
use crate::steps::{Step, Steps};
use crate::test::{fetch, ids, variables};

const ROUNDS: u32 = 20;
const BUSY_THREADS_PER_PROCESSOR: usize = 2;

/// Runs the tests that nextest selects with these arguments. A late test gets no second try.
pub(crate) fn stress(
    root: &Path,
    arguments: &[&str],
    selected: Option<&[ServerVersion]>,
) -> Result<(), String> {
    let selected = ids(selected.unwrap_or(&[default_server()]));
    let quoted = Vec::from_iter(arguments.iter().map(|argument| format!("'{argument}'")));
    let options = format!("{FULL} {OPTIMIZED} --run-ignored all {}", quoted.join(" "));

    let mut steps = Steps::new(root)?;
    let build = format!("cargo nextest list {options}");
    if fetch(&mut steps, &selected) && steps.run("build", &[], &build) {
        let name = format!("{ROUNDS} rounds under load");
        let line = format!("cargo nextest run --stress-count {ROUNDS} {options}");
        under_load(|| steps.run_alone(Step::new(&name, &variables(&selected), &line)));
    }
    steps.finish()
}

fn under_load(run: impl FnOnce() -> bool) {
    static HAS_ENDED: AtomicBool = AtomicBool::new(false);

    let processors = thread::available_parallelism().map_or(1, NonZero::get);
    for _ in 0..BUSY_THREADS_PER_PROCESSOR * processors {
        thread::spawn(|| {
            while !HAS_ENDED.load(Ordering::Relaxed) {
                hint::spin_loop();
            }
        });
    }
    run();
    HAS_ENDED.store(true, Ordering::Relaxed);
}
