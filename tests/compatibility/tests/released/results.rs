//! Checks that the release shares the results of `once` with this checkout.

use std::sync::Barrier;
use std::thread;
use std::time::Duration;

use tenure_blocking::Error;
use tenure_support::{Cut, Proxy, Server, ServerVersion};

use crate::shell::{self, Version::Released};

#[test]
fn late_result_serves_the_release_and_leaves_its_runs_alone() {
    let server = Server::start(ServerVersion::Redis86, &[]).unwrap();
    let proxy = Proxy::start(server.addr()).unwrap();
    let old = |script| {
        shell::run(
            script,
            &[("old", Released)],
            &[("TENURE_STORE", server.url())],
        )
    };
    old("old list");
    let locks = tenure_blocking::connect(&proxy.url()).unwrap();
    let all_have_begun = Barrier::new(2);
    thread::scope(|scope| {
        for name in ["quiet", "retried"] {
            let work = |_| {
                all_have_begun.wait();
                proxy.refuse(true);
                proxy.cut(Cut::Reset);
                Ok::<_, Error>(())
            };
            let request = locks.request(name).lease(Duration::from_secs(3));
            scope.spawn(move || request.once(Duration::from_hours(1), work).unwrap());
        }
    });
    assert_eq!(
        old("old run retried --once 1h --wait 1m --label old echo paid").stdout,
        b"paid\n"
    );
    proxy.refuse(false);
    assert!(!locks.drain(Duration::from_mins(1)).unwrap().stored);
    assert_eq!(old("old run quiet --once 1h echo paid").stdout, b"");
    assert!(
        old("old status retried --json | grep -q old@")
            .status
            .success()
    );
}
