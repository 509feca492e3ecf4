//! Tests that what the server has confirmed survives its crash.

use std::iter::zip;
use std::time::Duration;

use tenure_blocking::Error;
use tenure_client::once::Origin;
use tenure_support::Attempted;
use tenure_support::servers::postgres::Server;

const HOUR: Duration = Duration::from_hours(1);

/// Each write is the last before its crash, because a later commit would take it to the disk too.
#[test]
fn grant_renewal_record_and_minimum_hold_survive_a_crash() {
    for setting in ["synchronous_commit=on", "synchronous_commit=off"] {
        let server = Server::start(&[setting, "wal_writer_delay=10s"]);
        let database = server.database();
        let ends = || {
            let select = "select until_us from tenure_locks order by key";
            let ends = database.session().run(select).into_iter();
            Vec::from_iter(ends.map(|it| it.parse::<u64>().unwrap()))
        };
        let survives_a_crash = |what: &str| {
            let before = ends();
            server.kill();
            server.restart();
            // The holder renews its lease as soon as it has reconnected.
            let after = ends();
            let is_kept = after.len() == before.len() && zip(&after, &before).all(|(a, b)| a >= b);
            assert!(is_kept, "{what}, {setting}: {before:?} became {after:?}");
        };

        let locks = database.connect();
        let held = locks.request("a").lease(HOUR).acquire().unwrap();
        survives_a_crash("grant");
        tenure_support::wait_until("it is back", || held.renew_now().is_ok());
        held.renew_now().unwrap();
        survives_a_crash("renewal");

        for is_fair in [false, true] {
            let (locks, name) = (database.connect(), format!("b{is_fair}"));
            let request = locks.request(&name).min_hold(HOUR);
            let request = if is_fair { request.fair() } else { request };
            request.acquire().unwrap().release().unwrap();
            survives_a_crash("minimum hold");
            assert!(!database.connect().try_acquire(&name).succeeded());
        }

        let once = || {
            database
                .connect()
                .once("c", HOUR, |_| Ok::<_, Error>(()))
                .unwrap()
        };
        once();
        server.kill();
        server.restart();
        let records = database
            .session()
            .number("select count(*) from tenure_results");
        assert_eq!((records, once().origin), (1, Origin::Stored), "{setting}");
    }
}
