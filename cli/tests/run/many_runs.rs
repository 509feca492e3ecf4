//! Tests that many simultaneous runs with the same lock never overlap.

use std::thread;

use crate::harness::{MarkerFiles, Tenure, on_redis_and_sqlite};

const THREADS: usize = 10;
const RUNS_PER_THREAD: usize = 20;

on_redis_and_sqlite! {
    fn two_hundred_runs_never_overlap(store) {
        let markers = MarkerFiles::new();
        let (lock_file, fences) = (markers.path_string("lock-file"), markers.path_string("fences"));
        // Each command locks this file while it runs. If another command has already locked the
        // file, their runs overlap, which is an error, so the script exits with status 99.
        let script = format!(r#"flock -n {lock_file} sh -c 'echo "$TENURE_FENCE" >> {fences}' || exit 99"#);
        let url = &store.url();
        thread::scope(|scope| {
            for _ in 0..THREADS {
                scope.spawn(|| {
                    for _ in 0..RUNS_PER_THREAD {
                        let arguments = ["a", "-w", "forever", "--fenced", "sh", "-c", &script];
                        let output = Tenure::with_url(url, &arguments).output();
                        assert_eq!(output.status.code(), Some(0), "{output:?}");
                        assert_eq!(output.stderr, b"");
                    }
                });
            }
        });
        let fences: Vec<u64> = markers.read("fences").lines().map(|line| line.parse().unwrap()).collect();
        assert_eq!(fences.len(), THREADS * RUNS_PER_THREAD);
        assert!(fences.is_sorted_by(|earlier, later| earlier < later), "{fences:?}");
        assert_eq!(store.remaining_lease("a"), None);
    }
}
