//! Tests that the built-in observers write the metrics and spans that the module `telemetry`
//! documents.

use std::assert_matches;
use std::collections::BTreeSet;
use std::future::pending;
use std::io::{ErrorKind, Write as _};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use metrics_exporter_prometheus::PrometheusBuilder;
use opentelemetry::metrics::MeterProvider as _;
use opentelemetry_sdk::metrics::SdkMeterProvider;
use prometheus::{Registry, TextEncoder};
use tenure_client::internal::TransactionRequest;
use tenure_client::once::Period;
use tenure_client::runtime::connect_with;
use tenure_client::{Config, Error, Event, Observer, TransactionLockOptions, telemetry};
use tenure_tokio::TokioRuntime;
use tokio::io::DuplexStream;
use tracing::{Instrument as _, Subscriber, info_span};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::registry::{LookupSpan, Registry as Spans};

/// Acquires, releases and loses locks, so that every metric is recorded.
async fn record_every_metric(config: &Config) {
    let locks = tenure_tokio::memory_config(config).unwrap();
    let request = |name: &str| locks.lock(name).metric_name("order:{id}");
    let held = request("order:1").acquire().await.unwrap();
    assert_matches!(
        request("order:1").try_acquire().await,
        Err(Error::Taken { .. })
    );
    let wait = Duration::from_millis(10);
    request("order:1").wait(wait).acquire().await.unwrap_err();
    let too_short = Duration::from_millis(1);
    request("order:2")
        .lease(too_short)
        .acquire()
        .await
        .unwrap_err();
    held.release().await.unwrap();
    let lost = request("order:3").acquire().await.unwrap();
    locks.force_release("order:3").await.unwrap();
    lost.lost().await;
    // This lock is renewed late, because the clock jumps by more than two renewal intervals.
    let lock_renewed_late = request("order:4").acquire().await.unwrap();
    tokio::time::advance(Duration::from_secs(15)).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(lock_renewed_late.is_held());
    let waiting = request("order:4").acquire();
    tokio::time::timeout(wait, waiting).await.unwrap_err();
    lock_renewed_late.release().await.unwrap();
    // The second call finds the success of the first, as another replica would.
    for name in ["runner", "replica"] {
        let job = locks.lock("job").metric_name(name);
        let once = job.once(Period::days(364), async |_| Ok::<_, Error>(()));
        once.await.unwrap();
    }
    let fail = async |_| Err::<(), _>(Error::QueueFull);
    locks
        .lock("scheduler")
        .lead(pending::<()>(), fail)
        .await
        .unwrap_err();
    let leader = locks
        .lock("scheduler")
        .lead(pending::<()>(), |_| pending::<Result<(), Error>>());
    tokio::spawn(leader);
    tokio::time::sleep(wait).await;
    locks.drain(wait).await;
    std::thread::scope(|scope| scope.spawn(|| record_stall(config)).join().unwrap());
}

/// Holds a lock on a runtime that does not run, until that is reported.
fn record_stall(config: &Config) {
    struct OnStall(Sender<()>);
    impl Observer for OnStall {
        fn event(&self, event: &Event<'_>) {
            if matches!(event, Event::Stalled { .. }) {
                let _ = self.0.send(());
            }
        }
    }

    let (stalled, has_stalled) = channel();
    let config = config.clone().observe(OnStall(stalled));
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().build().unwrap();
    let _lock = runtime.block_on(async {
        let locks = tenure_tokio::memory_config(&config).unwrap();
        let request = locks.lock("order:5").metric_name("order:{id}");
        let request = request.lease(Duration::from_hours(1));
        request.renew_every(Duration::from_secs(1)).await.unwrap()
    });
    has_stalled.recv_timeout(Duration::from_mins(1)).unwrap();
}

/// Returns the names of all metrics in `text`, which has the Prometheus format. Each name is
/// followed by the names of its labels.
fn metrics_with_labels(text: &str) -> BTreeSet<String> {
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines
        .filter_map(|line| {
            let (metric, labels) = line.split_once('{')?;
            let (labels, _) = labels.rsplit_once('}')?;
            let labels = labels
                .split("\",")
                .filter_map(|label| label.split_once('='));
            let names = labels.map(|(name, _)| name.trim());
            let names: BTreeSet<&str> = names.filter(|name| !name.starts_with("otel_")).collect();
            Some(format!("{metric} {names:?}"))
        })
        .collect()
}

/// The dashboard's queries work with both libraries, because both export the same names to
/// Prometheus.
#[tokio::test(start_paused = true)]
async fn both_metrics_libraries_export_what_the_dashboard_reads() {
    let registry = Registry::new();
    let exporter = opentelemetry_prometheus::exporter()
        .with_registry(registry.clone())
        .without_target_info();
    let provider = SdkMeterProvider::builder()
        .with_reader(exporter.build().unwrap())
        .build();
    let meter = provider.meter("test");
    let recorder = PrometheusBuilder::new()
        .set_buckets(&[0.1, 1.0])
        .unwrap()
        .install_recorder()
        .unwrap();
    let config = Config::in_memory()
        .observe(telemetry::OpenTelemetry::new(&meter))
        .observe(telemetry::Metrics);
    record_every_metric(&config).await;

    let opentelemetry_export = TextEncoder::new()
        .encode_to_string(&registry.gather())
        .unwrap();
    let metrics_export = recorder.render();
    assert_eq!(
        metrics_with_labels(&opentelemetry_export),
        metrics_with_labels(&metrics_export)
    );
    for text in [&opentelemetry_export, &metrics_export] {
        assert!(!text.contains("order:1"), "{text}");
        assert_eq!(
            text.matches("# HELP tenure_").count(),
            text.matches("# TYPE tenure_").count()
        );
        let gauges = text
            .lines()
            .filter(|line| line.starts_with("tenure_once_last_success_timestamp_seconds{"));
        let times = gauges.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap());
        assert_eq!(times.filter(|time| *time > 1e9).count(), 2, "{text}");
        assert!(text.contains("tenure_stalled_seconds_total{"), "{text}");
        assert!(text.contains("tenure_work_failures_total{"), "{text}");
        // The leader has its name, and loses nothing when it steps down.
        assert!(
            text.contains("tenure_lock_name=\"scheduler\"") && !text.contains("closed"),
            "{text}"
        );
        for outcome in ["acquired", "held", "timed_out", "cancelled", "failed"] {
            let label = format!("tenure_lock_outcome=\"{outcome}\"");
            assert!(text.contains(&label), "{outcome}: {text}");
        }
        for line in text
            .lines()
            .filter(|line| line.contains("tenure_lock_pending{"))
        {
            assert!(line.ends_with(" 0"), "{line}");
        }
    }

    let dashboard = include_str!("../../../docs/grafana-dashboard.json");
    let dashboard: serde_json::Value = serde_json::from_str(dashboard).unwrap();
    let mut queries = Vec::new();
    collect_queries(&dashboard, &mut queries);
    assert!(queries.len() >= 8, "{queries:?}");
    for query in queries {
        assert_names_are_exported(&query, &opentelemetry_export);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs promtool: `cargo xtask verify recipes`"]
async fn promtool_accepts_a_scrape_that_has_all_metrics_of_the_alerts() {
    let exporter = PrometheusBuilder::new().set_buckets(&[0.1, 1.0]).unwrap();
    let exporter = exporter.install_recorder().unwrap();
    record_every_metric(&Config::in_memory().observe(telemetry::Metrics)).await;
    let scrape = exporter.render();

    let mut promtool = Command::new(std::env::var_os("PROMTOOL").unwrap_or("promtool".into()));
    let mut promtool = promtool
        .args(["check", "metrics"])
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    promtool
        .stdin
        .take()
        .unwrap()
        .write_all(scrape.as_bytes())
        .unwrap();
    assert!(promtool.wait().unwrap().success(), "{scrape}");

    let rules = include_str!("../../../docs/prometheus-alerts.yml");
    assert_names_are_exported(rules, &scrape);
}

/// Compares whole words, because a query finds nothing if a name lacks a suffix such as `_total`.
#[track_caller]
fn assert_names_are_exported(queries: &str, export: &str) {
    fn names(text: &str) -> BTreeSet<&str> {
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        words.filter(|word| word.starts_with("tenure_")).collect()
    }

    let (queried, exported) = (names(queries), names(export));
    assert!(!queried.is_empty(), "{queries}");
    for name in queried {
        assert!(exported.contains(name), "{name} in {queries}");
    }
}

fn collect_queries(value: &serde_json::Value, queries: &mut Vec<String>) {
    match value {
        serde_json::Value::Object(fields) => {
            for (name, value) in fields {
                match value.as_str() {
                    Some(query) if name == "expr" => queries.push(query.to_owned()),
                    _ => collect_queries(value, queries),
                }
            }
        }
        serde_json::Value::Array(values) => {
            values
                .iter()
                .for_each(|value| collect_queries(value, queries));
        }
        _ => {}
    }
}

/// A record for each span and each log event. Each record consists of the span's name or the
/// event's level, and the name of the parent span.
#[derive(Clone, Default)]
struct SpanRecords(Arc<Mutex<Vec<SpanRecord>>>);

type SpanRecord = (String, Option<String>);

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for SpanRecords {
    fn on_new_span(&self, _: &tracing::span::Attributes<'_>, id: &tracing::Id, cx: Context<'_, S>) {
        let span = cx.span(id).unwrap();
        let parent = span.parent().map(|parent| parent.name().to_owned());
        self.0
            .lock()
            .unwrap()
            .push((span.name().to_owned(), parent));
    }

    fn on_event(&self, event: &tracing::Event<'_>, cx: Context<'_, S>) {
        let span = cx.event_span(event).map(|span| span.name().to_owned());
        let name = event.metadata().level().to_string();
        self.0.lock().unwrap().push((name, span));
    }
}

#[test]
fn a_request_is_traced_in_the_span_of_its_caller() {
    let records = SpanRecords::default();
    let subscriber = Spans::default().with(records.clone());
    tracing::subscriber::with_default(subscriber, || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let config = Config::in_memory().observe(telemetry::Tracing);
            let locks = tenure_tokio::memory_config(&config).unwrap();
            let tasks: Vec<_> = (0..50)
                .map(|_| {
                    let request = locks.lock("a").acquire();
                    let task = async { drop(request.await.unwrap()) };
                    tokio::spawn(task.instrument(info_span!("caller")))
                })
                .collect();
            for task in tasks {
                task.await.unwrap();
            }
            let lost = locks.acquire("b").await.unwrap();
            locks.force_release("b").await.unwrap();
            lost.lost().await;
            drop(lost);
            locks.close().await;
        });
    });
    let records = records.0.lock().unwrap();
    let count = |name: &str, parent: Option<&str>| {
        let all_records = records.iter();
        all_records
            .filter(|(recorded, of)| recorded == name && of.as_deref() == parent)
            .count()
    };
    assert_eq!(count("tenure.acquire", Some("caller")), 50);
    assert_eq!(count("tenure.acquire", None), 1);
    // Each acquired lock is logged in the span of its request. Later events are logged outside of
    // all spans.
    assert_eq!(count("DEBUG", Some("tenure.acquire")), 51);
    assert_eq!(count("DEBUG", None), 50);
    assert_eq!(count("DEBUG", Some("caller")), 0);
    assert_eq!(count("WARN", None), 1);
}

#[tokio::test(start_paused = true)]
async fn an_outage_is_one_warning_and_shows_in_the_gauge() {
    #[derive(Default)]
    struct Gauge(Mutex<Vec<i8>>);
    impl tenure_client::Observer for Gauge {
        fn event(&self, _: &tenure_client::Event<'_>) {}
        fn connections_changed(&self, _: &'static str, change: i8) {
            self.0.lock().unwrap().push(change);
        }
    }
    let (records, gauge) = (SpanRecords::default(), Arc::new(Gauge::default()));
    let _subscriber = tracing::subscriber::set_default(Spans::default().with(records.clone()));
    let config = Config::from_url("redis://db.test/").unwrap();
    let config = config
        .observe(telemetry::Tracing)
        .observe(Arc::clone(&gauge));
    let refuse = |_| async { Err::<DuplexStream, _>(ErrorKind::ConnectionRefused.into()) };
    let (locks, driver) = connect_with(TokioRuntime::new().over(refuse), &config).unwrap();
    tokio::spawn(driver);
    tokio::time::sleep(Duration::from_secs(40)).await;
    assert!(locks.health().await.unwrap_err().is_retryable());
    let records = records.0.lock().unwrap();
    let count = |level| records.iter().filter(|record| record.0 == level).count();
    assert!(count("WARN") == 1 && count("DEBUG") > 10, "{records:?}");
    assert_eq!(*gauge.0.lock().unwrap(), [0]);
}

#[test]
fn each_request_for_a_transaction_lock_is_counted_once() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recorder = metrics::set_default_local_recorder(&recorder);
    let assert_metric = |name: &str, more: &str, value: u8| {
        let labels = r#"tenure_store="sqlite_transaction",tenure_lock_name="order""#;
        let (line, text) = (
            format!("tenure_lock_{name}{{{labels}{more}}} {value}\n"),
            recorder.handle().render(),
        );
        assert!(text.contains(&line), "{line} in {text}");
    };
    let start = |wait: Duration| {
        let options = TransactionLockOptions::new()
            .wait(wait)
            .metric_name("order");
        TransactionRequest::start(
            "sqlite_transaction",
            b"order:1",
            &options.observe(telemetry::Metrics),
        )
    };
    let [granted, refused, failed] = [Ok(true), Ok(false), Err("deadlock")];
    let mut patient = start(Duration::MAX);
    assert!(patient.next_wait_ms() < 32_767_000 && patient.handle(refused).unwrap().is_none());
    assert_metric("pending", "", 1);
    let timer = patient.handle(granted);
    assert_metric("active", "", 1);
    drop((timer, patient, start(Duration::MAX)));
    for wait in [Duration::ZERO, Duration::from_micros(10)] {
        let mut request = start(wait);
        while let Ok(None) = request.handle(refused) {}
    }
    start(Duration::MAX).handle(failed).unwrap_err();
    for outcome in [
        "acquired",
        "cancelled",
        "held",
        "timed_out",
        r#"failed",error_type="unavailable"#,
    ] {
        assert_metric(
            "acquire_duration_seconds_count",
            &format!(r#",tenure_lock_outcome="{outcome}""#),
            1,
        );
    }
    assert_metric(
        "hold_duration_seconds_count",
        r#",tenure_lock_outcome="released""#,
        1,
    );
    assert_metric("pending", "", 0);
    assert_metric("active", "", 0);
}
