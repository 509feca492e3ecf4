//! Results of `once` that the store could refuse, and what the log says if it does.

use std::assert_matches;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure_client::once::Origin;
use tenure_client::{Config, Error, telemetry};
use tenure_support::{Server, ServerVersion};

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn refused_result_is_one_warning_that_names_the_cause() {
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN);
    let subscriber = subscriber.with_writer(move || writer.clone()).finish();
    let _subscriber = tracing::subscriber::set_default(subscriber);

    // Otherwise the client also warns that the server may forget locks.
    let server = Server::start(ServerVersion::selected()[0], &["--appendonly", "yes"]).unwrap();
    let rights =
        "ACL SETUSER app on >secret +@all ~lock:allowed ~lock:{lock:allowed}* ~lock:refused %R~*";
    let rights = Vec::from_iter(rights.split(' '));
    server.client().unwrap().ok(&rights).unwrap();
    let config = Config::from_url(&format!("redis://app:secret@{}", server.addr())).unwrap();
    let config = config.observe(telemetry::Tracing);
    let locks = tenure_tokio::connect_config(&config).await.unwrap();

    for (name, origin) in [("allowed", Origin::Ran), ("refused", Origin::RanNotStored)] {
        let once = locks.once(name, Duration::from_mins(1), async |_| Ok::<_, Error>(1u32));
        assert_eq!(once.await.unwrap().origin, origin);
    }
    let log = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
    let [warning] = Vec::from_iter(log.lines())[..] else {
        panic!("not one warning: {log}");
    };
    assert!(
        warning.contains("lock=refused") && warning.contains("NOPERM"),
        "{warning}"
    );
}

#[tokio::test]
async fn lock_is_released_if_the_record_of_a_start_is_refused() {
    let server = Server::start(ServerVersion::selected()[0], &[]).unwrap();
    let rights = Vec::from_iter("ACL SETUSER app on >secret +@all ~lock:job %R~*".split(' '));
    server.client().unwrap().ok(&rights).unwrap();
    let url = format!("redis://app:secret@{}", server.addr());
    let locks = tenure_tokio::connect(&url).await.unwrap();

    let request = locks.lock("job").at_most_once();
    let once = request.once(Duration::from_hours(1), async |_| Ok::<_, Error>(()));
    let outcome = once.await;
    assert_matches!(outcome, Err(Error::Denied(_)));
    let next = locks.lock("job").wait(Duration::from_secs(20)).acquire();
    assert_eq!(next.await.err(), None);
}

#[tokio::test]
async fn record_that_cannot_be_read_does_not_count_as_missing() {
    let server = Server::start(ServerVersion::selected()[0], &[]).unwrap();
    let command = ["RPUSH", "lock:{lock:job}:result", "data"];
    server.client().unwrap().ok(&command).unwrap();
    let locks = tenure_tokio::connect(&server.url()).await.unwrap();
    let found = locks.last_run("job").await;
    assert_matches!(found, Err(Error::Misconfigured(_)));
}

/// Redis refuses an expiry of 0 ms.
#[tokio::test]
async fn result_that_is_kept_for_less_than_a_millisecond_is_not_refused() {
    let server = Server::start(ServerVersion::selected()[0], &[]).unwrap();
    let config = Config::from_url(&server.url()).unwrap();
    let locks = tenure_tokio::connect_config(&config).await.unwrap();
    for nanoseconds in [1, 500_000] {
        let keep = Duration::from_nanos(nanoseconds);
        let request = locks.lock(nanoseconds.to_string()).at_most_once();
        let once = request.once(keep, async |_| Ok::<_, Error>(())).await;
        assert_eq!(once.map(|once| once.origin), Ok(Origin::Ran), "{keep:?}");
    }
}
