//! Tests of a link that is slow, but has no fault.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use tenure_blocking::{BlockingLocks, Error};
use tenure_support::servers::postgres::{Server, connect};
use tenure_support::{Proxy, free_address, wait_until};

/// The link carries 1 MB a second, so one batch with all results would need more than its timeout.
#[test]
fn replays_of_large_results_make_progress() {
    let address = free_address();
    let server = Server::start(&[
        "listen_addresses=127.0.0.1",
        &format!("port={}", address.port()),
    ]);
    let database = server.database();
    let once = |locks: &BlockingLocks, number: u32| {
        let work = |_: &_| Ok::<_, Error>(vec![7_u8; 60_000]);
        locks.once(format!("{number}"), Duration::from_hours(1), |lock| {
            work(&lock)
        })
    };
    let url = |address| format!("postgres://tenure@{address}/{}", database.name);
    let near = connect(&url(address), "tls=off").unwrap();
    (0..40).for_each(|number| drop(once(&near, number).unwrap()));

    let link = Proxy::start(address).unwrap();
    link.filter(|| Arc::new(|_, bytes| thread::sleep(Duration::from_micros(bytes.len() as u64))));
    let far = connect(&url(link.addr()), "tls=off&reply_timeout=2s").unwrap();
    wait_until("all get their results in one round", || {
        thread::scope(|scope| {
            let (once, far) = (&once, &far);
            let callers = Vec::from_iter(
                (0..40).map(|number| scope.spawn(move || once(far, number).is_ok())),
            );
            callers.into_iter().all(|caller| caller.join().unwrap())
        })
    });
}
