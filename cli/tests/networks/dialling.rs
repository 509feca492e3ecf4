//! What a client's kernel, its name servers and its firewall can do to its locks.

use std::net::IpAddr;
use std::thread;
use std::time::{Duration, Instant};

use libtest_mimic::Trial;
use tenure_support::{eventually, wait_until};

use crate::client::{Client, tenure};
use crate::network::{Host, NAME_SERVERS, SILENT, UNREACHABLE};
use crate::stores::Store::{self, *};
use crate::stores::{POSTGRES, SERVERS};
use crate::{names, pass};

const LEASES: &[Store] = &[Redis, Postgres, MariaDb, Etcd, Kubernetes];
const DIALLERS: &[Store] = &[
    Redis,
    RedisOnSmol,
    RedisOnThreads,
    Postgres,
    MariaDb,
    Etcd,
    Kubernetes,
];
/// After this many seconds, a lock that is not renewed has been reported as lost.
const LEASE: f64 = 30.0;

pub(crate) fn trials() -> Vec<Trial> {
    macro_rules! cases {
        ($($test:ident: $stores:expr,)*) => {
            [$((stringify!($test), $test as fn(&Case), &$stores[..]),)*]
        };
    }
    let cases = cases! {
        abandoned_attempt_does_not_arrive_later: LEASES,
        attempt_of_a_waiter_that_has_exited_does_not_arrive_later: LEASES,
        release_during_an_outage_arrives_after_the_exit: [Redis, Postgres],
        one_silent_name_server_costs_no_lock: DIALLERS,
        silent_name_servers_are_named_and_no_old_address_is_used: DIALLERS,
        silent_first_address_costs_no_lock: DIALLERS,
        first_address_keeps_trying_after_lost_packets: DIALLERS,
        second_address_does_not_hide_a_wrong_password: [Postgres],
        longer_connect_timeout_is_advised_for_a_silent_first_name_server: [Redis, Postgres, MariaDb, Etcd],
        firewall_does_not_forget_an_idle_client: DIALLERS,
        outage_of_nine_seconds_costs_no_session_lock: [PostgresSessions, MariaDbSessions],
        program_with_many_locks_exits_in_time: [Redis, Postgres, PostgresSessions, MariaDb, MariaDbSessions, Etcd, Kubernetes],
        dead_sessions_end: [Postgres, PostgresSessions],
        silent_cuts_do_not_end_a_wait: [Redis, Postgres, MariaDb, Etcd],
    };
    let mut trials = Vec::new();
    for (name, test, stores) in cases {
        trials.extend(stores.iter().map(|&store| {
            Trial::test(format!("{name}::{store:?}"), move || {
                test(&Case::new(store));
                Ok(())
            })
        }));
    }
    trials
}

/// A host with a name of its own for the server. The lock has that name too.
struct Case {
    store: Store,
    host: Host,
    name: String,
    url: String,
}

impl Case {
    fn new(store: Store) -> Case {
        let host = Host::new();
        let name = format!("server-{}.test", host.address.octets()[2]);
        names::set(&name, &[SERVERS.address]);
        let url = store.url(&name);
        Case {
            store,
            host,
            name,
            url,
        }
    }

    fn client(&self, parameters: &str) -> Client {
        let url = format!("{}{parameters}", self.url);
        let client = Client::start(&self.host, self.store.runtime(), &url);
        client.expect("connect", "connected");
        client
    }

    /// Returns a client that no fault concerns.
    fn bystander(&self) -> Client {
        let client = Client::start(&SERVERS, "threads", &self.url);
        client.expect("connect", "connected");
        client
    }

    fn holder(&self) -> Client {
        let client = self.client("");
        client.expect(&self.command("acquire"), "granted");
        client
    }

    /// Returns a client that has used the lock, so that its next attempt needs no preparation.
    fn former_holder(&self) -> Client {
        let client = self.holder();
        client.expect("release", "released");
        client
    }

    fn command(&self, verb: &str) -> String {
        format!("{verb} {}", self.name)
    }

    /// The kernel resends after 0.2 s, and doubles that pause each time.
    fn expect_free_after_resends(&self) {
        let bystander = self.bystander();
        for _ in 0..10 {
            pass(2.0);
            bystander.expect(&self.command("inspect"), "free");
        }
    }
}

fn abandoned_attempt_does_not_arrive_later(case: &Case) {
    let client = case.former_holder();
    let outage = case.host.cut_from(&[SERVERS.address]);
    thread::scope(|scope| {
        scope.spawn(|| client.expect(&case.command("acquire"), "granted"));
        pass(8.0);
        drop(outage);
    });
    client.expect("release", "released");
    case.expect_free_after_resends();
}

fn attempt_of_a_waiter_that_has_exited_does_not_arrive_later(case: &Case) {
    let client = case.client("");
    client.expect(&case.command("acquire-for-long"), "granted");
    client.expect("release", "released");
    let outage = case.host.cut_from(&[SERVERS.address]);
    let began_at = Instant::now();
    assert_ne!(client.ask(&case.command("acquire-for-long")), "granted");
    client.exit();
    thread::sleep(Duration::from_secs(8).saturating_sub(began_at.elapsed()));
    drop(outage);
    case.expect_free_after_resends();
}

/// A reset would discard the release, and the lock would stay taken for ten minutes.
///
/// On MySQL, the release is never sent: it waits for the reply to a check of the idle connection.
fn release_during_an_outage_arrives_after_the_exit(case: &Case) {
    let (client, bystander) = (case.client("&polling_only=true"), case.bystander());
    client.expect(&case.command("acquire-for-long"), "granted");
    pass(2.0);
    let outage = case.host.cut_from(&[SERVERS.address]);
    client.expect("release", "unconfirmed");
    pass(1.0);
    client.exit();
    drop(outage);
    let is_free = eventually(Duration::from_mins(1), || {
        pass(1.0);
        bystander.ask(&case.command("inspect")) == "free"
    });
    assert!(is_free);
}

fn one_silent_name_server_costs_no_lock(case: &Case) {
    let holder = case.holder();
    let _faults = [
        case.host.cut_from(&NAME_SERVERS[..1]),
        case.host.reset_connections(),
    ];
    pass(LEASE);
    holder.expect("check", "held");
}

/// The name may lead to a new primary by now. A client at the old address would be a second holder.
fn silent_name_servers_are_named_and_no_old_address_is_used(case: &Case) {
    let (holder, old_ports) = (case.holder(), case.host.ports());
    let _faults = [
        case.host.cut_from(&NAME_SERVERS),
        case.host.reset_connections(),
    ];
    pass(LEASE);
    assert!(holder.ask("check").contains("lost"));
    let newcomer = Client::start(&case.host, case.store.runtime(), &case.url);
    for error in [holder.ask("try other"), newcomer.ask("connect")] {
        assert!(error.contains("check the name servers"), "{error}");
        assert!(
            !error.contains("firewall") && !error.contains("is running"),
            "{error}"
        );
    }
    assert!(case.host.ports().iter().all(|it| old_ports.contains(it)));
}

fn silent_first_address_costs_no_lock(case: &Case) {
    let holder = case.holder();
    names::set(&case.name, &[SILENT, SERVERS.address]);
    let _reset = case.host.reset_connections();
    pass(LEASE);
    holder.expect("check", "held");
    case.client("").expect(&case.command("try"), "taken");
}

fn first_address_keeps_trying_after_lost_packets(case: &Case) {
    // The other cases are starting their servers and clients.
    pass(LEASE);
    names::set(&case.name, &[SERVERS.address, UNREACHABLE]);
    let _losses = case.host.lose_two_syns(SERVERS.address);
    case.client("").expect(&case.command("try"), "granted");
}

fn second_address_does_not_hide_a_wrong_password(case: &Case) {
    // The other cases are starting their servers and clients.
    pass(LEASE);
    let url = case.url.replace("tenure@", "secret:wrong@");
    let without_route: IpAddr = "2001:db8::1".parse().unwrap();
    let without_server = Host::new();
    for (other, status, other_cause) in [
        (without_route, 77, ""),
        (without_server.address.into(), 69, "Connection refused"),
        (UNREACHABLE.into(), 69, "unreachable"),
        (SILENT.into(), 69, "no reply"),
    ] {
        names::set(&case.name, &[SERVERS.address.into(), other]);
        let run = tenure(&case.host, &url, &["run", "a", "/bin/true"]);
        let error = String::from_utf8_lossy(&run.stderr);
        assert_eq!(run.status.code(), Some(status), "{other}: {error}");
        assert!(
            error.contains("password authentication failed"),
            "{other}: {error}"
        );
        assert!(error.contains(other_cause), "{other}: {error}");
    }
}

fn longer_connect_timeout_is_advised_for_a_silent_first_name_server(case: &Case) {
    // The other cases are starting their servers and clients.
    pass(LEASE);
    let _outage = case.host.cut_from(&NAME_SERVERS[..1]);
    let run = |more: &str| {
        let url = format!("{}&{more}", case.url);
        tenure(&case.host, &url, &["run", &case.name, "/bin/true"])
    };
    // The resolver waits for 5 s, so the default timeout could end just after its answer.
    let error = String::from_utf8(run("connect_timeout=4s").stderr).unwrap();
    assert!(error.contains("connect_timeout=8s"), "{error}");
    let run = run("connect_timeout=8s");
    assert!(run.status.success(), "{run:?}");
}

/// Firewalls wait for at least 240 s. The client's keepalive must come after 60 s.
fn firewall_does_not_forget_an_idle_client(case: &Case) {
    let _firewall = case.host.behind_firewall(75);
    let client = case.former_holder();
    pass(90.0);
    client.expect(&case.command("try"), "granted");
}

/// A user timeout of TCP would end the session.
///
/// On this fast link, the kernel resends after about 6 s and 13 s. The next resend is too late.
fn outage_of_nine_seconds_costs_no_session_lock(case: &Case) {
    // The other cases are starting their servers and clients.
    pass(LEASE);
    let holder = case.holder();
    pass(8.0);
    let outage = case.host.cut_from(&[SERVERS.address]);
    pass(9.0);
    drop(outage);
    pass(LEASE);
    holder.expect("check", "held");
}

fn program_with_many_locks_exits_in_time(case: &Case) {
    // The other cases are starting their servers and clients.
    pass(LEASE);
    let client = case.client("");
    client.expect(&case.command("hold-many"), "granted");
    let _outage = case.host.cut_from(&[SERVERS.address]);
    let began_at = Instant::now();
    client.exit();
    assert!(
        began_at.elapsed() < Duration::from_secs(7),
        "{:?}",
        began_at.elapsed()
    );
}

fn dead_sessions_end(case: &Case) {
    let clients = [(); 5].map(|()| case.client("&reply_timeout=1s"));
    let reconnect = |client: &Client| while client.ask("inspect other") != "free" {};
    let _cuts = [(); 5].map(|()| {
        // A kernel delays its acknowledgements, and sends no keepalive while it waits for one.
        wait_until("the connections are idle", || {
            case.host.has_acknowledged(&SERVERS)
        });
        let cut = case.host.silence_connections();
        thread::scope(|scope| _ = clients.each_ref().map(|it| scope.spawn(|| reconnect(it))));
        cut
    });
    let (session, host) = (POSTGRES.session("tenure", "postgres"), case.host.address);
    let sql = format!("select count(*) from pg_stat_activity where client_addr = '{host}'");
    assert!(session.number(&sql) >= 30);
    let have_ended = eventually(Duration::from_secs(150), || {
        pass(2.0);
        session.number(&sql) == 5
    });
    assert!(have_ended, "{} sessions", session.number(&sql));
}

fn silent_cuts_do_not_end_a_wait(case: &Case) {
    let (holder, acquire) = (case.bystander(), case.command("acquire"));
    holder.expect(&acquire, "granted");
    let waiter = case.client("&reply_timeout=1s&polling_only=true");
    thread::scope(|scope| {
        scope.spawn(|| waiter.expect(&acquire, "granted"));
        let _cuts = [(); 9].map(|()| {
            pass(4.0);
            while case.host.ports().is_empty() {
                pass(1.0);
            }
            case.host.silence_connections()
        });
        holder.expect("release", "released");
    });
}
