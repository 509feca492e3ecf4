//! Tests on a real API server. Each test has a namespace of its own.

mod access;
mod client_go;
mod faults;
mod leases;

use tenure_blocking::{BlockingLocks, BlockingRequest, Config, Error, open_with};
use tenure_support::clients::{ENDLESS, Waiter};
use tenure_support::servers::kubernetes::{ALL_RIGHTS, Namespace, Server};
use tenure_support::wait_until;

fn namespace() -> Namespace {
    Server::shared().namespace(ALL_RIGHTS)
}

fn try_connect(url: &str) -> Result<BlockingLocks, Error> {
    // Without polling, only a watch or the end of a lease wakes a waiter.
    let config = Config::from_url(url)?.max_poll_interval(ENDLESS);
    let locks = open_with(&config, tenure_kubernetes::open)?;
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
