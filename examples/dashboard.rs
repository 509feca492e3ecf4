//! A service that lets every metric of `docs/grafana-dashboard.json` occur, and exports them to
//! Prometheus.
//!
//! `cargo run --features metrics --example dashboard` serves them
//! at <http://127.0.0.1:9000/metrics> until you end it. The locks are in memory, so no server is
//! needed.

use std::error::Error;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use metrics_exporter_prometheus::{Matcher, PrometheusBuilder};
use tenure::{Config, Locks, Request, telemetry};
use tokio::time::{interval, sleep, timeout};

const BUCKETS: [f64; 18] = [
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0,
    300.0, 900.0, 3_600.0,
];

// One thread, so that `stand_still` stops the whole process.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    PrometheusBuilder::new()
        .with_http_listener(([127, 0, 0, 1], 9000))
        .set_buckets_for_metric(Matcher::Prefix("tenure_lock_".to_owned()), &BUCKETS)?
        .install()?;

    let locks = tenure::memory_config(&Config::in_memory().observe(telemetry::Metrics))?;
    // Nothing listens there.
    let unreachable = Config::from_url("redis://127.0.0.1:1")?.observe(telemetry::Metrics);
    let unreachable = tenure::connect_lazily(&unreachable)?;

    for _ in 0..20 {
        tokio::spawn(pay_orders(locks.clone()));
    }
    for _ in 0..3 {
        tokio::spawn(rebuild_index(locks.clone()));
        tokio::spawn(print(locks.clone()));
        tokio::spawn(lead(locks.clone()));
    }
    tokio::spawn(fail(locks.clone(), unreachable));
    tokio::spawn(release_by_force(locks));
    println!("http://127.0.0.1:9000/metrics");
    stand_still().await
}

/// Short work under many locks. Some requests time out, and some callers do not wait that long.
async fn pay_orders(locks: Locks) {
    loop {
        let name = format!("order:{}", random(8));
        let request = locks.lock(name).metric_name("order:{id}");
        let acquired = request.wait(millis(200)).acquire();
        if let Ok(Ok(_lock)) = timeout(millis(50 + random(1_000)), acquired).await {
            sleep(millis(20 + random(200))).await;
        }
        sleep(millis(random(1_000))).await;
    }
}

/// A job on three machines. One of them runs it, and the others skip it.
async fn rebuild_index(locks: Locks) {
    let mut turns = interval(Duration::from_secs(15));
    loop {
        turns.tick().await;
        let request = short_lease(locks.lock("search-index")).metric_name("search-index");
        let _ = request
            .wait(Duration::ZERO)
            .run(async |_| sleep(millis(3_000 + random(6_500))).await)
            .await;
    }
}

/// Requests that wait in turn, one at most.
async fn print(locks: Locks) {
    loop {
        let request = locks.lock("printer").metric_name("printer").max_waiters(1);
        if let Ok(_lock) = request.acquire().await {
            sleep(millis(500 + random(2_000))).await;
        }
        sleep(millis(random(6_000))).await;
    }
}

/// A lock without a metric name that one of three holds for a long time.
async fn lead(locks: Locks) {
    loop {
        let request = short_lease(locks.lock("leader"));
        let _ = request
            .run(async |_| sleep(millis(20_000 + random(40_000))).await)
            .await;
    }
}

/// Now and then, requests that cannot succeed.
async fn fail(locks: Locks, unreachable: Locks) {
    loop {
        sleep(Duration::from_secs(150)).await;
        for _ in 0..20 {
            let request = unreachable.lock("invoices").metric_name("invoices");
            let _ = request.wait(millis(500)).acquire().await;
            sleep(millis(random(1_000))).await;
        }
        let too_short = locks
            .lock("invoices")
            .metric_name("invoices")
            .lease(millis(1));
        let _ = too_short.acquire().await;
    }
}

/// An operator who releases a lock while the job runs.
async fn release_by_force(locks: Locks) {
    loop {
        sleep(Duration::from_secs(227)).await;
        let _ = locks.force_release("search-index").await;
    }
}

/// Stops the process now and then, as a busy machine does. The longer pauses cost it the locks with
/// a short lease.
async fn stand_still() -> ! {
    loop {
        for pause in [700, 900, 1_500] {
            sleep(Duration::from_secs(80)).await;
            std::thread::sleep(millis(pause));
        }
    }
}

fn short_lease(request: Request) -> Request {
    request.lease(Duration::from_secs(2))
}

fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn random(below: u64) -> u64 {
    RandomState::new().hash_one(()) % below
}
