//! Members that stall, lose their leadership or are cut off, and waiters that stall.

use std::net::TcpListener;
use std::thread;
use std::time::{Duration, Instant};

use tenure_blocking::{Config, open_with};
use tenure_support::assert_in_time;
use tenure_support::servers::etcd::{Cluster, Server};
use tenure_support::{Cut, Proxy, Side};

use crate::{ENDLESS, LONG, SHORT, Waiter, connect, crash, hold, is_refused, wait_until, watching};

/// A frozen leader stands in for one whose disk is stuck. Both wake up as the leader, and find that
/// leases have run out.
#[test]
fn lock_is_kept_while_the_etcd_leader_stalls_for_longer_than_the_lease() {
    const LEASE: Duration = Duration::from_secs(15);

    let cluster = Cluster::start(&[]);
    let leader = cluster.leader();
    let locks = connect(&cluster.url_from(leader + 1));
    let lock = locks
        .request("job")
        .lease(LEASE)
        .wait(LONG)
        .acquire()
        .unwrap();
    cluster.members[leader].freeze(true);
    // This outlasts the timer of the lease too.
    assert_eq!(lock.lost_timeout(LEASE * 3 / 2), None);
    cluster.members[leader].freeze(false);
    assert_eq!(lock.lost_timeout(SHORT), None);
    assert!(is_refused(&connect(&cluster.url_from(leader)), "job"));
    lock.renew_now().unwrap();
}

#[test]
fn fair_waiter_that_stalls_beyond_its_turn_does_not_overlap_the_next_holder() {
    let server = Server::start(&[]);
    let proxy = Proxy::start(server.address).unwrap();
    let locks = connect(&server.url());
    let waiters = || locks.inspect("job").unwrap().unwrap().waiters.len();
    let request = |url: &str| connect(url).request("job").fair().fenced();
    let lock = hold(&locks, "job");
    let stalled = request(&format!("etcd://{}", proxy.addr())).lease(SHORT);
    let stalled = Waiter::start(stalled);
    wait_until("the first waiter is in the queue", || waiters() == 1);
    let next = Waiter::start(request(&server.url()).lease(ENDLESS));
    wait_until("both waiters are in the queue", || waiters() == 2);

    proxy.hold(Side::ToClient);
    lock.release().unwrap();
    let next = next.lock();
    proxy.release(Side::ToClient);
    wait_until("the stalled waiter is back", || {
        waiters() == 1 || !stalled.is_waiting()
    });
    assert!(stalled.is_waiting());
    next.renew_now().unwrap();
    let fence = next.fence();
    next.release().unwrap();
    assert!(stalled.lock().fence() > fence);
}

/// Each new leader restarts all leases of etcd, so no timer ends during this test.
#[test]
fn waiter_replaces_a_crashed_holder_while_the_etcd_leader_keeps_changing() {
    let cluster = Cluster::start(&[]);
    let id_of = |member: &Server| {
        let status = member.ctl(&["endpoint", "status"]);
        status.split(", ").nth(1).unwrap().to_owned()
    };
    let ids: Vec<String> = cluster.members.iter().map(id_of).collect();
    let (first, second) = (connect(&cluster.url_from(0)), connect(&cluster.url_from(1)));
    let request = first.request("job").lease(2 * SHORT).wait(LONG);
    let valid_until = crash(request.acquire().unwrap());
    let waiter = Waiter::start(second.request("job"));

    let mut moves = 0;
    wait_until("the waiter has the lock", || {
        let leader = cluster.leader();
        let mut command = cluster.members[leader].ctl_command();
        command.args(["move-leader", &ids[(leader + 1) % ids.len()]]);
        moves += usize::from(command.output().unwrap().status.success());
        // A leader accepts no writes while it hands over, so each one stays for a moment.
        thread::sleep(Duration::from_secs(1));
        !waiter.is_waiting()
    });
    assert!(Instant::now() >= valid_until);
    assert!(moves > 0);
    assert!(waiter.lock().is_held());
}

#[test]
fn waiter_on_an_isolated_etcd_member_gets_a_lock_that_is_released_elsewhere() {
    let cluster = Cluster::start(&[]);
    let leader = cluster.leader();
    let isolated = (leader + 1) % cluster.members.len();
    let lock = hold(&connect(&cluster.members[leader].url()), "job");
    let locks = connect(&cluster.url_from(isolated));
    let member = &cluster.members[isolated];
    // A waiter in the queue does not wake itself before its next heartbeat.
    let waiter = watching(member, locks.request("job").waiter_lease(ENDLESS));
    cluster.cut_off(Some(isolated));
    lock.release().unwrap();
    let _lock = waiter.lock();
    wait_until("the member knows that it is isolated", || {
        member.metric("etcd_server_has_leader") == Some(0.0)
    });
}

/// After an orderly close, the kernel would continue to send the attempt.
#[test]
fn rule_s6_unanswered_attempt_resets_its_connection() {
    let server = Server::start(&[]);
    let proxy = Proxy::start(server.address).unwrap();
    let config = Config::from_url(&format!("etcd://{}", proxy.addr())).unwrap();
    let locks = open_with(&config, tenure_etcd::open).unwrap();
    locks.acquire("job").unwrap().release().unwrap();

    proxy.black_hole(true);
    locks.try_acquire("job").unwrap_err();
    wait_until("the reset", || proxy.counts().resets > 0);
}

/// During an election, the healthy members refuse requests while the frozen leader says nothing.
#[test]
fn etcd_member_that_has_failed_is_tried_again_while_another_one_is_silent() {
    let server = Server::start(&[]);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let proxy = Proxy::start(server.address).unwrap();
    proxy.black_hole(true);
    let members = format!("{},{}", silent.local_addr().unwrap(), proxy.addr());
    let url = format!("etcd://{members}?connect_timeout=5m&reply_timeout=5m");
    let client = thread::spawn(move || connect(&url));
    assert_in_time!(proxy.wait_for(LONG, |counts| counts.to_server.received > 0));
    proxy.black_hole(false);
    proxy.cut(Cut::Reset);
    wait_until("the client is connected", || client.is_finished());
    assert!(!is_refused(&client.join().unwrap(), "job"));
}

#[test]
fn second_etcd_member_is_reached_although_each_attempt_ends_before_its_turn() {
    let server = Server::start(&[]);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let members = format!("{},{}", silent.local_addr().unwrap(), server.address);
    let config = Config::from_url(&format!("etcd://{members}?connect_timeout=140ms")).unwrap();
    let locks = open_with(&config, tenure_etcd::open).unwrap();
    wait_until("the client is connected", || locks.ready().is_ok());
}

#[test]
fn etcd_is_reached_behind_one_name_whose_first_connections_stay_silent() {
    let server = Server::start(&[]);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let balancer = Proxy::start(silent.local_addr().unwrap()).unwrap();
    let timeouts = "connect_timeout=5m&reply_timeout=5m";
    let url = format!("etcd://app:secret@{}?{timeouts}", balancer.addr());
    let client = thread::spawn(move || connect(&url));
    wait_until("four attempts are open", || balancer.open() >= 4);
    balancer.redirect(server.address);
    wait_until("the client is connected", || client.is_finished());
    assert!(!is_refused(&client.join().unwrap(), "job"));
}
