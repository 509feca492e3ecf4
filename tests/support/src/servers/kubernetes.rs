//! Starts an API server of Kubernetes on the loopback interface, with an etcd of its own. There are
//! no nodes and no controllers.
//!
//! Every program gets an empty environment and its own kubeconfig, so that it cannot find a real
//! cluster.

use std::fs;
use std::io::Write as _;
use std::net::SocketAddr;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use super::etcd;
use crate::process::{Launch, Process};
use crate::{Authority, Folder, free_address, installed, wait_until};

/// The verbs that the store uses.
pub const ALL_RIGHTS: &str = "get, create, update, delete, list, watch";
const ADMIN_TOKEN: &str = "administrator";

/// An API server.
pub struct Server {
    process: Process,
    address: SocketAddr,
    flags: Vec<String>,
    /// The authority of its certificate, and of those of its clients.
    pub authority: Authority,
    /// The etcd of the server.
    pub etcd: etcd::Server,
}

/// A namespace, and its service account `app`.
pub struct Namespace {
    /// The server of the namespace.
    pub server: Arc<Server>,
    /// The name of the namespace.
    pub name: String,
}

/// A running kube-scheduler, which is an elector of client-go. It is killed when this value is
/// dropped.
pub struct Scheduler(Process);

impl Server {
    /// Starts a server, or returns the one that other tests of this process are using.
    pub fn shared() -> Arc<Server> {
        static SHARED: Mutex<Weak<Server>> = Mutex::new(Weak::new());
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        let server = shared.upgrade().unwrap_or_else(|| Server::start(&[]));
        *shared = Arc::downgrade(&server);
        server
    }

    /// Starts a server with these further flags.
    pub fn start(flags: &[&str]) -> Arc<Server> {
        let (etcd, address) = (etcd::Server::start(&[]), free_address());
        let folder = Folder::in_memory().unwrap();
        let authority = Authority::new().unwrap();
        let ca = authority.write(folder.path(), "ca.crt").unwrap();
        authority
            .client()
            .unwrap()
            .write(folder.path(), "client")
            .unwrap();
        let certified = authority.server(&["127.0.0.1"]).unwrap();
        let (certificate, key) = certified.write(folder.path(), "server").unwrap();
        let users = folder.path().join("users.csv");
        fs::write(
            &users,
            format!("{ADMIN_TOKEN},admin,admin,system:masters\n"),
        )
        .unwrap();
        let [ca, certificate, key] = [&ca, &certificate, &key].map(|path| path.display());
        // A loopback address can be advertised only without the endpoint reconciler.
        let own_flags = format!(
            "--etcd-servers=http://{} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 \
             --endpoint-reconciler-type=none --tls-cert-file={certificate} --tls-private-key-file={key} --token-auth-file={} \
             --client-ca-file={ca} --authorization-mode=RBAC --anonymous-auth=false --service-account-issuer=https://{} \
             --service-account-key-file={certificate} --service-account-signing-key-file={key} --service-cluster-ip-range=10.0.0.0/24",
            etcd.address,
            users.display(),
            address,
        );
        let flags = own_flags.split(' ').chain(flags.iter().copied());
        let flags = Vec::from_iter(flags.map(str::to_owned));
        Arc::new(Server {
            process: launch_server(&folder, address, &flags),
            address,
            flags,
            authority,
            etcd,
        })
    }

    /// Starts a second API server of the same cluster.
    pub fn start_twin(&self) -> (Process, SocketAddr) {
        let (folder, address) = (Folder::in_memory().unwrap(), free_address());
        self.authority.write(folder.path(), "ca.crt").unwrap();
        (launch_server(&folder, address, &self.flags), address)
    }

    /// Returns the address for clients.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Creates a namespace whose service account has these verbs on Leases.
    pub fn namespace(self: &Arc<Server>, rights: &str) -> Namespace {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let name = format!("test-{}", COUNT.fetch_add(1, Ordering::Relaxed));
        let (group, app) = (
            "rbac.authorization.k8s.io",
            format!("{{name: app, namespace: {name}}}"),
        );
        self.apply(&format!(
            "{{apiVersion: v1, kind: Namespace, metadata: {{name: {name}}}}}\n---\n\
             {{apiVersion: v1, kind: ServiceAccount, metadata: {app}}}\n---\n\
             {{apiVersion: {group}/v1, kind: Role, metadata: {app}, \
               rules: [{{apiGroups: [coordination.k8s.io], resources: [leases], verbs: [{rights}]}}]}}\n---\n\
             {{apiVersion: {group}/v1, kind: RoleBinding, metadata: {app}, roleRef: {{apiGroup: {group}, kind: Role, name: app}}, \
               subjects: [{{kind: ServiceAccount, name: app, namespace: {name}}}]}}\n"
        ));
        let namespace = Namespace {
            server: Arc::clone(self),
            name,
        };
        namespace.renew_token(&[]);
        namespace.wait_for_right(rights, "leases");
        namespace
    }

    /// Creates or replaces the objects in this YAML text.
    pub fn apply(&self, objects: &str) {
        // Without validation in kubectl, the server need not build its OpenAPI documents.
        let args = [
            "apply",
            "--server-side",
            "--force-conflicts",
            "--validate=false",
            "-f-",
        ];
        check(&args, &self.try_kubectl(&args, &format!("---\n{objects}")));
    }

    /// Runs `kubectl` as the administrator, and returns its output. Panics if it fails.
    pub fn kubectl(&self, args: &[&str]) -> String {
        check(args, &self.try_kubectl(args, ""))
    }

    /// Starts `kubectl` as the administrator, with pipes for its input and its outputs.
    pub fn start_kubectl(&self, args: &[&str]) -> Child {
        kubectl(self.folder(), args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
    }

    /// Runs `kubectl` as the administrator, with this input.
    pub fn try_kubectl(&self, args: &[&str], input: &str) -> Output {
        let mut kubectl = self.start_kubectl(args);
        let _ = kubectl.stdin.take().unwrap().write_all(input.as_bytes());
        kubectl.wait_with_output().unwrap()
    }

    /// Nobody can see a part of the file.
    fn replace_file(&self, name: &str, text: &str) -> PathBuf {
        let mut file = tempfile::NamedTempFile::new_in(self.folder()).unwrap();
        file.write_all(text.as_bytes()).unwrap();
        file.persist(self.folder().join(name)).unwrap();
        self.folder().join(name)
    }
}

impl Deref for Server {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

impl Namespace {
    /// Returns the URL for the service account. It has a parameter, so further ones follow an `&`.
    pub fn url(&self) -> String {
        self.url_through(self.server.address())
    }

    /// Returns the URL for a proxy of the server.
    pub fn url_through(&self, address: SocketAddr) -> String {
        let path = self.kubeconfig(address);
        format!("kubernetes://{}?kubeconfig={}", self.name, path.display())
    }

    /// Writes a kubeconfig for the service account. As in a pod, the token is in a file.
    pub fn kubeconfig(&self, address: SocketAddr) -> PathBuf {
        let (name, port) = (&self.name, address.port());
        let user = format!("tokenFile: {name}.token");
        (self.server).replace_file(&format!("{name}-{port}"), &kubeconfig(address, name, &user))
    }

    /// Returns the file with the token.
    pub fn token_file(&self) -> PathBuf {
        self.server.folder().join(format!("{}.token", self.name))
    }

    /// Replaces the token in the file. The flags are for `kubectl create token`.
    pub fn renew_token(&self, flags: &[&str]) {
        let token = self.kubectl(&[&["create", "token", "app"], flags].concat());
        (self.server).replace_file(&format!("{}.token", self.name), token.trim());
    }

    /// Gives the service account further verbs, such as `get,update`, for one Lease.
    pub fn allow_only(&self, lease: &str, verbs: &str) {
        let name = &self.name;
        for line in [
            format!("create role {lease} --resource=leases --resource-name={lease} --verb={verbs}"),
            format!("create rolebinding {lease} --role={lease} --serviceaccount={name}:app"),
        ] {
            self.kubectl(&Vec::from_iter(line.split(' ')));
        }
        self.wait_for_right(verbs, &format!("leases/{lease}"));
    }

    /// New rights take effect after a moment.
    fn wait_for_right(&self, verbs: &str, resource: &str) {
        let (name, verb) = (&self.name, verbs.split(',').next().unwrap());
        let account = format!("--as=system:serviceaccount:{name}:app");
        let can_i = ["auth", "can-i", verb, resource, "-n", name, &account];
        wait_until("the account has its rights", || {
            self.server.try_kubectl(&can_i, "").status.success()
        });
    }

    /// Runs `kubectl` in this namespace.
    pub fn kubectl(&self, args: &[&str]) -> String {
        self.server.kubectl(&[&["-n", &self.name], args].concat())
    }

    /// Returns a field of a Lease, such as `.spec.holderIdentity`. It is empty if the Lease does
    /// not exist.
    pub fn field(&self, lease: &str, path: &str) -> String {
        let format = format!("-ojsonpath={{{path}}}");
        self.kubectl(&["get", "lease", lease, "--ignore-not-found", &format])
    }

    /// Starts an elector for this Lease. It tries twice a second.
    pub fn scheduler(&self, lease: &str, duration: Duration) -> Scheduler {
        let seconds = duration.as_secs();
        let timing = [
            format!("--leader-elect-lease-duration={seconds}s"),
            format!("--leader-elect-renew-deadline={}s", seconds - 1),
            "--leader-elect-retry-period=400ms".into(),
        ];
        self.launch_scheduler(lease, self.server.address(), &timing)
    }

    /// Starts an elector with the default timing, which reaches the cluster at this address.
    pub fn default_scheduler(&self, lease: &str, address: SocketAddr) -> Scheduler {
        self.launch_scheduler(lease, address, &[])
    }

    fn launch_scheduler(&self, lease: &str, address: SocketAddr, timing: &[String]) -> Scheduler {
        let flags = format!(
            "--kubeconfig={} --master=https://{address} --secure-port=0 \
             --leader-elect-resource-namespace={} --leader-elect-resource-name={lease}",
            self.server.folder().join("admin").display(),
            self.name,
        );
        let mut launch = Launch::new(program("kube-scheduler"), &Folder::new().unwrap());
        launch
            .command
            .env_clear()
            .args(flags.split(' '))
            .args(timing);
        let process = launch.start(|it| it.log().contains("attempting to acquire leader lease"));
        Scheduler(process.unwrap())
    }
}

impl Scheduler {
    /// Returns whether it has been elected, and still runs. It exits when it loses its Lease.
    pub fn has_lease(&self) -> bool {
        self.0.log().contains("successfully acquired lease") && self.0.ended().is_none()
    }
}

fn launch_server(folder: &Folder, address: SocketAddr, flags: &[String]) -> Process {
    let admin = kubeconfig(address, "default", &format!("token: {ADMIN_TOKEN}"));
    fs::write(folder.path().join("admin"), admin).unwrap();
    let mut launch = Launch::new(program("kube-apiserver"), folder);
    let port = format!("--secure-port={}", address.port());
    launch.command.env_clear().arg(port).args(flags);
    let process = launch.start(|it| {
        let mut ask = kubectl(it.folder(), &["get", "--raw=/readyz"]);
        it.log().contains("Serving securely") && ask.output().unwrap().status.success()
    });
    process.unwrap()
}

fn kubectl(folder: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(program("kubectl"));
    command.env_clear().env("HOME", folder);
    command.env("KUBECONFIG", folder.join("admin")).args(args);
    command
}

fn kubeconfig(address: SocketAddr, namespace: &str, user: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Config\ncurrent-context: test\n\
         clusters: [{{name: test, cluster: {{server: 'https://{address}', certificate-authority: ca.crt}}}}]\n\
         users: [{{name: test, user: {{{user}}}}}]\n\
         contexts: [{{name: test, context: {{cluster: test, user: test, namespace: {namespace}}}}}]\n"
    )
}

fn check(args: &[&str], output: &Output) -> String {
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "kubectl {args:?}: {errors}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn program(name: &str) -> PathBuf {
    installed::kubernetes_program(name)
        .expect("Kubernetes is missing: run `cargo xtask servers sql`")
}
