//! Locks are kept, and waiters keep waiting, while the API server or the network fails.

use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

use tenure_blocking::{BlockingLock, Config, open_with};
use tenure_support::clients::{ENDLESS, LONG, Waiter, hold, is_refused};
use tenure_support::process::Signal;
use tenure_support::servers::kubernetes::{ALL_RIGHTS, Server};
use tenure_support::wait_until;
use tenure_support::{Cut, Observed, Proxy, Recorder, Side, eventually};

use crate::{connect, namespace, open, queued, try_connect};

/// A holder of `job`, and a fair and a plain waiter. Each has a client of its own.
struct Contest {
    lock: BlockingLock,
    waiters: [Waiter; 2],
}

impl Contest {
    fn start(url: &str) -> Contest {
        let [holder, fair, plain] = [(); 3].map(|()| connect(url));
        let lock = holder
            .request("job")
            .lease(ENDLESS)
            .fenced()
            .wait(LONG)
            .acquire();
        let request = fair.request("job").lease(ENDLESS).waiter_lease(ENDLESS);
        let fair = queued(&holder, "job", request.fenced());
        Contest {
            lock: lock.unwrap(),
            waiters: [fair, Waiter::start(plain.request("job").fenced())],
        }
    }

    fn renew(&self) {
        wait_until("the lock is renewed", || {
            assert!(self.lock.is_held());
            self.lock.renew_now().is_ok()
        });
    }

    /// Checks that nothing was lost. Only a watch wakes the fair waiter, whose lease is endless.
    fn finish(self) {
        self.renew();
        assert!(self.waiters.iter().all(Waiter::is_waiting));
        let (mut waiters, fence) = (self.waiters, self.lock.fence());
        self.lock.release().unwrap();
        wait_until("a waiter has the lock", || {
            !waiters.iter().all(Waiter::is_waiting)
        });
        waiters.sort_by_key(Waiter::is_waiting);
        let [first, second] = waiters;
        let lock = first.lock();
        assert!(lock.fence() > fence && second.is_waiting());
        drop(lock);
        assert!(second.lock().is_held());
    }
}

#[test]
fn locks_and_waiters_survive_restarts_of_the_api_server() {
    let namespace = Server::start(&[]).namespace(ALL_RIGHTS);
    let contest = Contest::start(&namespace.url());
    for _ in 0..2 {
        thread::scope(|scope| {
            let restart = scope.spawn(|| namespace.server.restart());
            // Some of these renewals meet a server that is still starting.
            while !restart.is_finished() {
                eventually(LONG, || contest.lock.renew_now().is_ok());
            }
        });
        contest.renew();
    }
    contest.finish();
}

#[test]
fn locks_and_waiters_survive_while_the_api_server_answers_429() {
    let namespace = namespace();
    let (server, name) = (&namespace.server, &namespace.name);
    let (contest, probe) = (Contest::start(&namespace.url()), connect(&namespace.url()));
    // This priority runs one request at a time.
    let version = "apiVersion: flowcontrol.apiserver.k8s.io/v1";
    server.apply(&format!(
        "{{{version}, kind: PriorityLevelConfiguration, metadata: {{name: {name}}}, spec: {{type: Limited, \
           limited: {{nominalConcurrencyShares: 0, borrowingLimitPercent: 0, limitResponse: {{type: Reject}}}}}}}}\n---\n\
         {{{version}, kind: FlowSchema, metadata: {{name: {name}}}, spec: {{priorityLevelConfiguration: {{name: {name}}}, rules: [{{ \
           subjects: [{{kind: ServiceAccount, serviceAccount: {{name: app, namespace: {name}}}}}], \
           resourceRules: [{{verbs: ['*'], apiGroups: ['*'], resources: ['*'], namespaces: ['*']}}]}}]}}}}"
    ));
    let is_throttled =
        |error: tenure_blocking::Error| error.is_retryable() && error.to_string().contains("429");
    let account = format!("--as=system:serviceaccount:{name}:app");
    let path = format!("--raw=/apis/coordination.k8s.io/v1/namespaces/{name}/leases");
    let mut blockers = Vec::new();
    wait_until("the server answers 429", || {
        // The body of this request never ends.
        blockers.push(server.start_kubectl(&["create", &account, &path, "-f-"]));
        namespace.kubectl(&["get", "leases"]);
        (0..3).all(|_| probe.inspect("other").is_err_and(is_throttled))
    });
    for _ in 0..3 {
        assert!(contest.lock.renew_now().is_err());
    }
    assert!(try_connect(&namespace.url()).is_err_and(is_throttled));
    server.kubectl(&["delete", "flowschema", name]);
    for blocker in blockers {
        assert!(!blocker.wait_with_output().unwrap().status.success());
    }
    contest.finish();
}

#[test]
fn locks_and_waiters_survive_when_the_token_is_replaced_and_revoked() {
    let namespace = namespace();
    namespace.kubectl(&["create", "secret", "generic", "old"]);
    namespace.renew_token(&["--bound-object-kind=Secret", "--bound-object-name=old"]);
    let old_token = fs::read_to_string(namespace.token_file()).unwrap();
    let contest = Contest::start(&namespace.url());
    namespace.renew_token(&[]);
    namespace.kubectl(&["delete", "secret", "old"]);
    let read = [
        "get",
        "leases",
        "-n",
        &namespace.name,
        "--token",
        &old_token,
    ];
    wait_until("the old token is refused", || {
        let output = namespace.server.try_kubectl(&read, "");
        String::from_utf8_lossy(&output.stderr).contains("Unauthorized")
    });
    contest.finish();
}

#[test]
fn renewals_and_the_watch_leave_a_silent_connection() {
    let namespace = namespace();
    let inner = Proxy::start(namespace.server.address()).unwrap();
    let outer = Proxy::start(inner.addr()).unwrap();
    let contest = Contest::start(&(namespace.url_through(outer.addr()) + "&reply_timeout=3s"));
    inner.black_hole(true);
    outer.redirect(namespace.server.address());
    contest.finish();
}

#[test]
fn lock_and_label_both_stay_after_a_lost_reply_and_a_conflict() {
    let namespace = namespace();
    let proxy = Proxy::start(namespace.server.address()).unwrap();
    let lock = hold(&connect(&namespace.url_through(proxy.addr())), "job");
    let renewed_at = || namespace.field("job", ".spec.renewTime");
    let before = renewed_at();
    proxy.hold(Side::ToClient);
    std::thread::scope(|scope| {
        scope.spawn(|| lock.renew_now());
        wait_until("the renewal is written", || renewed_at() != before);
        namespace.kubectl(&["label", "lease", "job", "team=billing"]);
        proxy.cut(Cut::Reset);
        proxy.release(Side::ToClient);
    });
    wait_until("the lock is renewed", || lock.renew_now().is_ok());
    assert_eq!(lock.lost_timeout(Duration::ZERO), None);
    assert!(is_refused(&connect(&namespace.url()), "job"));
    assert_eq!(namespace.field("job", ".metadata.labels.team"), "billing");
}

/// A gap for a renewal has no time for a write, a read and another write.
#[test]
fn after_a_slow_conflict_the_read_does_not_wait_for_the_write() {
    let namespace = Server::start(&[]).namespace("get,create,update");
    let proxy = Proxy::start(namespace.server.address()).unwrap();
    let locks = connect(&namespace.url_through(proxy.addr()));
    let lock = hold(&locks, "job");
    let count = |code: u16, verb: &str| {
        let metrics = namespace.server.kubectl(&["get", "--raw=/metrics"]);
        let name = format!("apiserver_request_total{{code=\"{code}");
        let is_count = |line: &&str| {
            [&name, "\"leases\"", verb]
                .iter()
                .all(|it| line.contains(it))
        };
        metrics.lines().find(is_count).map(str::to_owned)
    };
    proxy.delay(Side::ToClient, Duration::from_millis(400));
    for (code, verb) in [(409, "PUT"), (200, "GET")] {
        proxy.hold(Side::ToClient);
        namespace.kubectl(&["label", "lease", "job", &format!("{verb}=set")]);
        let before = count(code, verb);
        thread::scope(|scope| {
            scope.spawn(|| wait_until("the lock is renewed", || lock.renew_now().is_ok()));
            wait_until(verb, || count(code, verb) != before);
            proxy.release(Side::ToClient);
        });
    }
    assert_eq!(namespace.field("job", ".metadata.labels.GET"), "set");
}

#[test]
fn one_attempt_to_connect_gets_past_silent_and_dead_servers_behind_a_balancer() {
    let namespace = namespace();
    let good = namespace.server.address();
    let [balancer, silent, dead] = [(); 3].map(|()| Proxy::start(good).unwrap());
    silent.black_hole(true);
    dead.refuse(true);
    let mut bad = [&dead, &silent, &silent, &dead, &silent]
        .map(Proxy::addr)
        .into_iter();
    balancer.balance(move || bad.next().unwrap_or(good));
    try_connect(&(namespace.url_through(balancer.addr()) + "&connect_timeout=30s")).unwrap();
}

#[test]
fn refusal_of_a_server_that_is_not_ready_ends_no_wait() {
    let namespace = Server::start(&["--shutdown-delay-duration=10m"]).namespace("create");
    // Like a starting server, it now answers, is not ready, and does not know the client's rights.
    namespace.server.signal(Signal::TERM);
    wait_until("the server is not ready", || {
        !namespace
            .server
            .try_kubectl(&["get", "--raw=/readyz"], "")
            .status
            .success()
    });
    let locks = open(&namespace.url()).unwrap();
    let job = Waiter::start(locks.request("job"));
    let error = locks.ready().unwrap_err();
    assert!(error.is_retryable(), "{error}");
    namespace.allow_only("job", "get,update");
    assert!(job.lock().is_held());
}

/// The server also closes a connection like this after it has refused a login.
#[test]
fn connection_that_the_server_closes_in_good_order_is_no_outage() {
    let namespace = Server::start(&[]).namespace(ALL_RIGHTS);
    let (stopping, address) = namespace.server.start_twin();
    let balancer = Proxy::start(address).unwrap();
    let url = namespace.url_through(balancer.addr()) + "&reply_timeout=60s";
    let recorder = Arc::new(Recorder::default());
    let config = Config::from_url(&url)
        .unwrap()
        .observe(Arc::clone(&recorder));
    let locks = open_with(&config, tenure_kubernetes::open).unwrap();
    let lock = hold(&locks, "job");
    let outages = || recorder.count(|event| matches!(event, Observed::Disconnected(_)));
    let earlier_outages = outages();

    balancer.hold(Side::ToServer);
    balancer.redirect(namespace.server.address());
    let before = balancer.counts();
    thread::scope(|scope| {
        let request = scope.spawn(|| lock.renew_now());
        wait_until("the request is on its way", || {
            balancer.counts().to_server != before.to_server
        });
        stopping.signal(Signal::TERM);
        wait_until("the client has noticed", || {
            request.is_finished() || balancer.counts().connections > before.connections
        });
        balancer.release(Side::ToServer);
        request.join().unwrap().unwrap();
    });
    assert_eq!(outages(), earlier_outages, "{:?}", recorder.all());
}
