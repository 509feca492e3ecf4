//! A program that acquires a lock and then ends in a given way. The tests in `rows` run it when
//! they need a whole process.
//!
//! Usage: `tenure-child MODE URL NAME`. It prints `held` when it has the lock. It continues when it
//! reads a line, or when its input ends. The mode `contend` is described in `contention`.

use std::io::{self, BufRead as _, Write as _};
use std::process::ExitCode;
use std::time::Duration;

use tenure_client::{Cause, Config, Event, Lock, LockOptions, Locks, Observer};
use tokio::runtime::{Builder, Runtime};

/// Longer than any test.
const LONG: Duration = Duration::from_mins(1);

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [mode, url, name] = &arguments[..] else {
        return ExitCode::from(64);
    };
    match mode.as_str() {
        "end" => end(&current_thread_runtime(), url, name),
        "end-of-threads" => end(&multi_thread_runtime(), url, name),
        "after-runtime" => after_runtime(current_thread_runtime(), url, name),
        "after-runtime-of-threads" => after_runtime(multi_thread_runtime(), url, name),
        "panic" => panics(&current_thread_runtime(), url, name),
        "panic-of-threads" => panics(&multi_thread_runtime(), url, name),
        "panic-in-a-task" => panics_in_a_task(&multi_thread_runtime(), url, name),
        "sleep" => sleeps(&current_thread_runtime(), url, name),
        "queue" => queues(&current_thread_runtime(), url, name),
        "contend" => current_thread_runtime()
            .block_on(tenure_system::contend(url, name))
            .expect("a contest"),
        _ => return ExitCode::from(64),
    }
    ExitCode::SUCCESS
}

fn current_thread_runtime() -> Runtime {
    let mut builder = Builder::new_current_thread();
    builder.enable_all().build().expect("a runtime")
}

fn multi_thread_runtime() -> Runtime {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(2).enable_all();
    builder.build().expect("a runtime")
}

fn print_line(line: &str) {
    let mut output = io::stdout().lock();
    writeln!(output, "{line}")
        .and_then(|()| output.flush())
        .ok();
}

fn read_line() -> String {
    let mut line = String::new();
    io::stdin().lock().read_line(&mut line).ok();
    line.trim().to_owned()
}

async fn hold(url: &str, name: &str) -> (Locks, Lock) {
    let locks = tenure_tokio::connect(url).await.expect("a connection");
    let lock = locks
        .lock(name)
        .lease(LONG)
        .acquire()
        .await
        .expect("a lock");
    print_line("held");
    (locks, lock)
}

/// After a line of input, starts 100 tasks. Each of them acquires and releases the lock.
fn queues(runtime: &Runtime, url: &str, name: &str) {
    runtime.block_on(async {
        let locks = tenure_tokio::connect(url).await.expect("a connection");
        print_line("connected");
        tokio::task::spawn_blocking(read_line).await.ok();
        let mut waiting = tokio::task::JoinSet::new();
        for _ in 0..100 {
            let acquiring = locks.lock(name).acquire();
            waiting.spawn(async move {
                let lock = acquiring.await.expect("a turn");
                assert!(lock.release().await.expect("an answer").confirmed);
            });
        }
        while let Some(ended) = waiting.join_next().await {
            ended.expect("no panic");
        }
        print_line("done");
        locks.close().await;
    });
}

/// Drops the guard when the main future ends, as in a program with `#[tokio::main]`.
fn end(runtime: &Runtime, url: &str, name: &str) {
    runtime.block_on(async {
        let (_locks, _lock) = hold(url, name).await;
        read_line();
    });
}

fn after_runtime(runtime: Runtime, url: &str, name: &str) {
    let (_locks, _lock) = runtime.block_on(hold(url, name));
    read_line();
    drop(runtime);
}

fn panics(runtime: &Runtime, url: &str, name: &str) {
    runtime.block_on(async {
        let (_locks, _lock) = hold(url, name).await;
        panic!("panic requested by {}", read_line());
    });
}

fn panics_in_a_task(runtime: &Runtime, url: &str, name: &str) {
    let (url, name) = (url.to_owned(), name.to_owned());
    let ended = runtime.block_on(runtime.spawn(async move {
        let (_locks, _lock) = hold(&url, &name).await;
        panic!("panic requested by {}", read_line());
    }));
    // Pass the panic of the task on to the main thread.
    std::panic::resume_unwind(ended.expect_err("it panics").into_panic());
}

/// Prints renewals and losses.
struct EventPrinter;

impl Observer for EventPrinter {
    fn event(&self, event: &Event<'_>) {
        match event {
            Event::Renewed { .. } => print_line("renewed"),
            Event::Lost { lost, .. } => match lost.cause {
                Cause::Expired { late_by } => print_line(&format!("lost {}", late_by.as_millis())),
                cause => print_line(&format!("lost to {cause:?}")),
            },
            _ => {}
        }
    }
}

/// Holds a lock with a lease of 2 s. For each input line `check`, a second thread prints whether
/// the lock is held.
fn sleeps(runtime: &Runtime, url: &str, name: &str) {
    let options = LockOptions::new().lease(Duration::from_secs(2));
    let config = Config::from_url(url).expect("a URL");
    let config = config.defaults_for_locks(options).observe(EventPrinter);
    runtime.block_on(async {
        let locks = tenure_tokio::connect_config(&config)
            .await
            .expect("a connection");
        let lock = locks.acquire(name).await.expect("a lock");
        print_line("held");
        let held = lock.held();
        let reader = tokio::task::spawn_blocking(move || {
            while read_line() == "check" {
                print_line(if held.is_held() { "yes" } else { "no" });
            }
        });
        reader.await.ok();
        drop(lock);
        locks.close().await;
    });
}
