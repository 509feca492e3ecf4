//! Tests on a real API server. Each test has a namespace of its own.

mod access;
mod client_go;
mod failover;
mod faults;
mod leases;
mod plugins;

use std::fs;

use tenure_blocking::{BlockingLocks, BlockingRequest, Config, Error, open_with};
use tenure_support::clients::{ENDLESS, Waiter};
use tenure_support::servers::kubernetes::{ALL_RIGHTS, Namespace, Server};
use tenure_support::wait_until;

fn namespace() -> Namespace {
    Server::shared().namespace(ALL_RIGHTS)
}

fn open(url: &str) -> Result<BlockingLocks, Error> {
    // Without polling, only a watch or the end of a lease wakes a waiter within 20 s.
    let config = Config::from_url(url)?.max_poll_interval(ENDLESS);
    open_with(&config, tenure_kubernetes::open)
}

fn try_connect(url: &str) -> Result<BlockingLocks, Error> {
    let locks = open(url)?;
    locks.ready()?;
    Ok(locks)
}

/// Tries again while another test keeps the machine busy.
fn connect(url: &str) -> BlockingLocks {
    let mut result = try_connect(url);
    for _ in 0..5 {
        result = result.or_else(|_| try_connect(url));
    }
    result.unwrap()
}

/// Starts a fair request for a lock that Tenure holds, and returns when it is in the queue.
fn queued(locks: &BlockingLocks, name: &str, request: BlockingRequest) -> Waiter {
    let waiter = Waiter::start(request.fair());
    wait_until("the waiter is in the queue", || {
        locks
            .inspect(name)
            .is_ok_and(|found| found.is_some_and(|it| !it.waiters.is_empty()))
    });
    waiter
}

fn leases(namespace: &Namespace) -> Vec<String> {
    let names = namespace.kubectl(&["get", "leases", "-ojsonpath={.items[*].metadata.name}"]);
    names.split_whitespace().map(str::to_owned).collect()
}

/// Writes a Lease as another program would. `spec` is YAML.
fn write_lease(namespace: &Namespace, name: &str, spec: &str) {
    namespace.server.apply(&format!(
        "{{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {{name: {name}, namespace: {}}}, spec: {{{spec}}}}}",
        namespace.name
    ));
}

/// Returns a URL whose kubeconfig has these fields for its user.
fn url_with_login(namespace: &Namespace, login: &str) -> String {
    let path = namespace.kubeconfig(namespace.server.address());
    let (text, old) = (
        fs::read_to_string(&path).unwrap(),
        format!("tokenFile: {}.token", namespace.name),
    );
    fs::write(&path, text.replace(&old, login)).unwrap();
    format!("kubernetes://?kubeconfig={}", path.display())
}

/// Gives the rights of the service account to the user of the client certificates.
fn allow_certificates(namespace: &Namespace) {
    namespace.kubectl(&[
        "create",
        "rolebinding",
        "user",
        "--role=app",
        "--user=tenure",
    ]);
    let can_i = [
        "auth",
        "can-i",
        "get",
        "leases",
        "-n",
        &namespace.name,
        "--as=tenure",
    ];
    wait_until("the rights have taken effect", || {
        namespace.server.try_kubectl(&can_i, "").status.success()
    });
}
