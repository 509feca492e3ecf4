//! Errors that must reach somebody, and errors that must not cause a retry.

use std::assert_matches;
use std::future::pending;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure_client::once::Period;
use tenure_client::{Config, Error, Event, Locks, Observer};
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

#[tokio::test(start_paused = true)]
async fn without_observers_errors_of_lead_and_schedule_reach_standard_error() {
    const IS_CHILD: &str = "TENURE_TEST_FAIL_IN_TASKS";
    if std::env::var_os(IS_CHILD).is_some() {
        return fail_in_tasks(&tenure_tokio::memory()).await;
    }
    let mut child = Command::new(std::env::current_exe().unwrap());
    let output = child
        .arg("reach_standard_error")
        .env(IS_CHILD, "1")
        .output();
    let printed = String::from_utf8(output.unwrap().stderr).unwrap();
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
