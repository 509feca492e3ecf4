//! An API server of Kubernetes behind a proxy. Scenarios act as another program with `kubectl`.

use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, UNIX_EPOCH};

use tenure_client::{Config, Error};
use tenure_kubernetes::internal::name_of;
use tenure_support::refuser::{Answer, Protocol};
use tenure_support::servers::kubernetes::{ALL_RIGHTS, Namespace, Server};
use tenure_support::{Failure, Proxy};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::{locked, proxy_error, unsupported};
use crate::Boxed;
use crate::backend::{Backend, Connected, Impostor, Key, Link, ServerEvent};
use crate::runtime::TestRuntime;

/// How many scenarios run at once. On two processors, more of them would slow the server down until
/// their short leases end.
const MAX_SCENARIOS: u32 = 5;

/// The namespace of one scenario.
pub struct InKubernetes {
    namespace: Arc<Namespace>,
    _turn: SemaphorePermit<'static>,
}

impl InKubernetes {
    /// Waits for a turn on the server that the scenarios of this process share. A scenario that
    /// needs its own server runs alone.
    #[must_use]
    pub fn new(needs_own_server: bool) -> InKubernetes {
        static SHARED: Mutex<Weak<Namespace>> = Mutex::new(Weak::new());
        static TURNS: Semaphore = Semaphore::const_new(MAX_SCENARIOS as usize);
        let mut shared = locked(&SHARED);
        let start = || Arc::new(Server::start(&[]).namespace(ALL_RIGHTS));
        let namespace = shared.upgrade().unwrap_or_else(start);
        *shared = Arc::downgrade(&namespace);
        drop(shared);
        let turn = TURNS.acquire_many(if needs_own_server { MAX_SCENARIOS } else { 1 });
        let _turn = async_io::block_on(turn).expect("nobody closes the semaphore");
        // An earlier scenario may have failed while the server was suspended.
        namespace.server.freeze(false);
        InKubernetes { namespace, _turn }
    }
}

impl Backend for InKubernetes {
    fn open(
        &self,
        runtime: &dyn TestRuntime,
        settings: &dyn Fn(Config) -> Config,
        prepare: &dyn Fn(&dyn Link),
    ) -> Result<Connected, Error> {
        let proxy =
            Proxy::start(self.namespace.server.address()).map_err(|error| proxy_error(&error))?;
        // There is only one API server, so its clock agrees with itself.
        let url =
            self.namespace.url_through(proxy.addr()) + "&prefix=lock:&max_clock_difference=0s";
        let config = settings(Config::from_url(&url)?);
        prepare(&proxy);
        Ok((runtime.open(&config)?, Box::new(proxy)))
    }

    /// The name of the holder takes the place of the token. Kubernetes lets nothing expire, so a
    /// Lease counts as gone once a sweep may delete it.
    fn read_key(&self, key: &str) -> Result<Option<Key>, Failure> {
        let now = UNIX_EPOCH.elapsed()?.as_secs();
        let format = "-ojsonpath={.spec.holderIdentity}|{.metadata.annotations.tenure/holder}|{.metadata.labels.tenure/keep-until}";
        let name = name_of(key.as_bytes());
        let get = ["get", "lease", &name, "--ignore-not-found", format];
        let fields = self.namespace.kubectl(&get);
        if fields.is_empty() {
            return Ok(None);
        }
        let [holder, own_holder, keep_until] = Vec::from_iter(fields.split('|'))[..] else {
            return Err(format!("unexpected fields: {fields}").into());
        };
        let is_gone = holder.is_empty() || holder == own_holder && keep_until.parse::<u64>()? < now;
        Ok((!is_gone).then(|| (holder.into(), None)))
    }

    fn delete(&self, key: &str) -> Result<bool, Failure> {
        let name = name_of(key.as_bytes());
        let delete = [
            "delete",
            "lease",
            &name,
            "--ignore-not-found",
            "--wait=false",
        ];
        Ok(!self.namespace.kubectl(&delete).is_empty())
    }

    fn put(&self, key: &str, value: &str, ttl: Option<Duration>) -> Result<(), Failure> {
        let (name, namespace) = (name_of(key.as_bytes()), &self.namespace.name);
        let seconds = ttl.map(|ttl| ttl.as_millis().div_ceil(1_000).to_string());
        self.namespace.server.apply(&format!(
            "{{apiVersion: coordination.k8s.io/v1, kind: Lease, \
              metadata: {{name: {name}, namespace: {namespace}, annotations: {{tenure/key: {:?}}}}}, \
              spec: {{holderIdentity: {value:?}, leaseDurationSeconds: {}}}}}",
            key.replace('%', "%25"),
            seconds.as_deref().unwrap_or("null"),
        ));
        Ok(())
    }

    fn impostor(&self, answer: Answer) -> Result<Impostor, Failure> {
        let key = self.namespace.server.authority.server(&["127.0.0.1"])?;
        Impostor::start(Protocol::Kubernetes(Arc::new(key)), answer)
    }

    fn server(&self, event: ServerEvent) -> Boxed<Result<(), Failure>> {
        let namespace = Arc::clone(&self.namespace);
        crate::runtimes::off_thread(move || {
            let clear = || drop(namespace.kubectl(&["delete", "leases", "--all", "--wait=false"]));
            match event {
                ServerEvent::Restart { with_data } => {
                    namespace.server.restart();
                    if !with_data {
                        clear();
                    }
                }
                ServerEvent::Flush => clear(),
                ServerEvent::Freeze(on) => namespace.server.freeze(on),
                _ => return unsupported(),
            }
            Ok(())
        })
    }
}
