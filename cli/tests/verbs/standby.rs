//! What `run` and `doctor` say about a synchronous standby of PostgreSQL.

use std::thread;

use tenure_support::process::{Signal, signal};
use tenure_support::servers::postgres::Server;
use tenure_support::wait_until;

use crate::harness::{output_of, tenure_on};

const ADVICE: &str = "synchronous_standby_names";

/// A primary whose commits wait for its standby.
struct Pair {
    primary: Server,
    standby: Server,
    url: String,
}

impl Pair {
    fn start() -> Pair {
        let primary = Server::start(&[]);
        let standby = primary.start_standby();
        let url = primary.database().url();
        let session = primary.session("tenure", "postgres");
        session.run("alter system set synchronous_standby_names = '*'");
        session.run("select pg_reload_conf()");
        wait_until("the standby is synchronous", || {
            session.number("select count(*) from pg_stat_replication where sync_state = 'sync'")
                == 1
        });
        let pair = Pair {
            primary,
            standby,
            url,
        };
        assert_eq!(pair.tenure("run a true"), (0, String::new()));
        pair
    }

    /// Returns the exit status, and all output.
    fn tenure(&self, words: &str) -> (i32, String) {
        let words = Vec::from_iter(words.split(' '));
        let (status, out, err) = output_of(&mut tenure_on(&self.url, &words));
        (status, out + &err)
    }

    /// Stops the process that receives the changes. The primary goes on listing the standby.
    fn silence_standby(&self) -> Silence {
        let session = self.standby.session("tenure", "postgres");
        let receiver = session.number("select pid from pg_stat_wal_receiver") as u32;
        signal(receiver, Signal::STOP);
        Silence(receiver)
    }
}

struct Silence(u32);

impl Drop for Silence {
    fn drop(&mut self) {
        signal(self.0, Signal::CONT);
    }
}

#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn long_statements_of_an_application_are_no_missing_standby() {
    let pair = Pair::start();
    let session = || pair.primary.session("tenure", "postgres");
    let admin = session();
    admin.run("create table staff (tenure int)");

    // The silence only makes the moment last in which the long statement commits.
    thread::scope(|scope| {
        let _silence = pair.silence_standby();
        scope.spawn(|| session().run("insert into staff (tenure) select 1 from pg_sleep(0.6)"));
        wait_until("the statement commits", || {
            admin.number("select count(*) from pg_stat_activity where wait_event = 'SyncRep'") == 1
        });
        let locks = tenure::blocking::connect(&pair.url).unwrap();
        assert_eq!(
            locks.store_info().unwrap().fact("synchronous_standby"),
            None
        );
    });

    assert_eq!(pair.tenure("run a true"), (0, String::new()));
    let (status, report) = pair.tenure("doctor");
    assert!(status == 0 && report.contains("ok    standby"), "{report}");
}

#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn waiting_run_and_doctor_name_a_silent_standby() {
    let pair = Pair::start();
    let silence = pair.silence_standby();
    let (status, messages) = pair.tenure("run a --wait 12s true");
    let (_, report) = pair.tenure("doctor");
    assert!(
        status == 69 && messages.contains(ADVICE),
        "{messages}{report}"
    );
    assert!(
        report.contains("fail  standby") && report.contains(ADVICE),
        "{report}"
    );

    drop(silence);
    assert_eq!(pair.tenure("run b --wait 1m true"), (0, String::new()));
}
