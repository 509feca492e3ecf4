//! Errors that must reach somebody, and errors that must not cause a retry.

use std::assert_matches;
use std::future::pending;
use std::io::{BufRead as _, BufReader, stdin};
use std::process::{Command, Stdio};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use tenure_client::once::Period;
use tenure_client::{Config, Error, Event, Locks, Observer};
use tenure_support::wait::LONG;
use tokio::runtime::Builder;
use tokio::time::sleep;

type Failure = Box<dyn std::error::Error + Send + Sync>;

#[derive(Clone, Default)]
struct Reports(Arc<Mutex<Vec<String>>>);

impl Observer for Reports {
    fn event(&self, event: &Event<'_>) {
        if let Event::WorkFailed { lock, error, .. } = event {
            self.0.lock().unwrap().push(format!("{lock}: {error}"));
        }
    }
}

/// Lets a leader, a job and a misconfigured loop fail, in tasks that nobody awaits.
async fn fail_in_tasks(locks: &Locks) {
    let fail = async |_| Err::<(), Failure>("disk\nfull".into());
    tokio::spawn(locks.lock("leader").lead(pending::<()>(), fail));
    sleep(Duration::from_millis(10)).await;
    tokio::spawn(locks.lock("shared").shared().lead(pending::<()>(), fail));
    sleep(Duration::from_millis(10)).await;
    let job = locks.lock("job");
    tokio::spawn(job.schedule(Period::days(1), async |_, _| Err("no input")));
    sleep(Duration::from_millis(10)).await;
    locks.close().await;
}

#[tokio::test(start_paused = true)]
async fn errors_of_lead_and_schedule_reach_the_observers() {
    let reports = Reports::default();
    let config = Config::in_memory().observe(reports.clone());
    fail_in_tasks(&tenure_tokio::memory_config(&config).unwrap()).await;
    let reports = reports.0.lock().unwrap();
    assert_eq!(reports[0], "leader: disk\nfull");
    assert!(reports[1].contains("everybody would lead"), "{reports:?}");
    assert_eq!(reports[2], "job: no input");
}

struct Logs(bool);

impl Observer for Logs {
    fn event(&self, _: &Event<'_>) {}

    fn logs(&self) -> bool {
        self.0
    }
}

/// Makes this program a child, and says whether its observer logs.
const CHILD: &str = "TENURE_TEST_OBSERVER_LOGS";

fn config_of_child() -> Option<Config> {
    let logs = std::env::var(CHILD).ok()? == "true";
    Some(Config::in_memory().observe(Logs(logs)))
}

fn child(test: &str, logs: bool) -> Command {
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.arg(test).env(CHILD, logs.to_string());
    child
}

#[test]
fn stall_that_outlasts_a_lease_is_printed() {
    if let Some(config) = config_of_child() {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let locks = runtime.block_on(async { tenure_tokio::memory_config(&config).unwrap() });
        let request = locks.lock("a").lease(Duration::from_secs(4));
        let _lock = runtime.block_on(request.acquire()).unwrap();
        return drop(stdin().read_line(&mut String::new()));
    }
    let mut child = child("stall_that_outlasts_a_lease", false);
    let child = child.stdin(Stdio::piped()).stdout(Stdio::null());
    let mut child = child.stderr(Stdio::piped()).spawn().unwrap();
    let (mut printed, (sender, lines)) = (
        BufReader::new(child.stderr.take().unwrap()).lines(),
        channel(),
    );
    thread::spawn(move || sender.send(printed.next()));
    let line = lines.recv_timeout(LONG);
    child.wait().unwrap();
    let line = line.unwrap().unwrap().unwrap();
    assert!(
        line.starts_with("tenure: the runtime has been busy or blocked for 4 s"),
        "{line}"
    );
}

#[cfg(unix)]
#[tokio::test(start_paused = true)]
async fn failures_stop_no_schedule_if_nobody_reads_the_pipe() {
    if let Some(config) = config_of_child() {
        let locks = tenure_tokio::memory_config(&config).unwrap();
        let fill_pipe = async |_| Err::<(), Failure>("x".repeat(1 << 21).into());
        let led = locks.lock("a").lead(pending::<()>(), fill_pipe).await;
        assert!(led.is_err());
        return fail_in_tasks(&locks).await;
    }
    let mut child = child("nobody_reads_the_pipe", false);
    let child = child.stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = child.spawn().unwrap();
    tenure_support::wait_until("the child ends", || child.try_wait().unwrap().is_some());
    assert!(child.wait().unwrap().success());
}

#[tokio::test(start_paused = true)]
async fn errors_of_lead_and_schedule_reach_standard_error_unless_an_observer_logs() {
    if let Some(config) = config_of_child() {
        return fail_in_tasks(&tenure_tokio::memory_config(&config).unwrap()).await;
    }
    let [printed, beside_a_log] = [false, true].map(|logs| {
        let output = child("reach_standard_error", logs).output().unwrap();
        String::from_utf8(output.stderr).unwrap()
    });
    assert_eq!(beside_a_log, "");
    let lines = Vec::from_iter(printed.lines());
    assert_eq!(
        lines[0],
        "tenure: the work under `leader` has failed: disk full"
    );
    assert!(lines[1].contains("everybody would lead"), "{printed}");
    assert_eq!(
        lines[2],
        "tenure: the work under `job` has failed: no input"
    );
}

#[tokio::test(start_paused = true)]
async fn lead_returns_the_error_of_its_work() {
    let locks = tenure_tokio::memory();
    let (request, never) = (|| locks.lock("a"), pending::<()>);
    let fail = async |_| Err::<(), _>(Error::QueueFull);
    assert_eq!(request().lead(never(), fail).await, Err(Error::QueueFull));
    assert_eq!(
        request().lead_mut(never(), fail).await,
        Err(Error::QueueFull)
    );
    assert_eq!(
        request().lead_once(never(), fail).await,
        Err(Error::QueueFull)
    );
}

#[tokio::test(start_paused = true)]
async fn loss_that_a_release_finds_is_not_retryable() {
    let locks = tenure_tokio::memory();
    let pay = async |is_set: bool| -> Result<(), Error> {
        let lose = locks.force_release("a");
        if is_set {
            let set = locks.acquire_all(["a", "b"]).await?;
            lose.await?;
            set.release().await?;
        } else {
            let lock = locks.acquire("a").await?;
            lose.await?;
            lock.release().await?;
        }
        Ok(())
    };
    for is_set in [false, true] {
        let error = pay(is_set).await.unwrap_err();
        assert!(matches!(error, Error::FinishedAfterLoss(_)) && !error.is_retryable());
    }
}

#[tokio::test(start_paused = true)]
async fn run_or_skip_does_not_skip_for_a_lock_that_its_work_finds_taken() {
    let locks = tenure_tokio::memory();
    let _other = locks.acquire("b").await.unwrap();
    let result = locks
        .lock("a")
        .run_or_skip(|_| locks.try_acquire("b"))
        .await;
    assert_matches!(result, Err(Error::Taken { .. }));
}

#[tokio::test(start_paused = true)]
async fn message_of_a_taken_lock_names_it() {
    let locks = tenure_tokio::memory();
    let _other = locks.acquire("b\n").await.unwrap();
    let wait = Duration::from_secs(1);
    for error in [
        locks.try_acquire("b\n").await.unwrap_err(),
        locks.lock("b\n").wait(wait).await.unwrap_err(),
        locks
            .lock_all(["a", "b\n"])
            .try_acquire()
            .await
            .unwrap_err(),
        locks.lock_all(["a", "b\n"]).wait(wait).await.unwrap_err(),
    ] {
        assert!(
            error.to_string().starts_with(r"the lock `b\n` is held by "),
            "{error}"
        );
    }
}
