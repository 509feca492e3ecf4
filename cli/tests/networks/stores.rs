//! Servers that listen on the address of their host.

use std::fs;
use std::net::Ipv4Addr;
use std::sync::LazyLock;

use tenure_support::installed::Manifest;
use tenure_support::process::{Launch, Process};
use tenure_support::servers::{etcd, kubernetes, mysql, postgres};
use tenure_support::{Folder, ServerVersion};

use crate::network::Host;

/// The host of the servers that the cases on dialling share.
pub(crate) static SERVERS: LazyLock<Host> = LazyLock::new(Host::new);
pub(crate) static POSTGRES: LazyLock<postgres::Server> = LazyLock::new(|| start_postgres(&SERVERS));
static REDIS: LazyLock<Process> = LazyLock::new(|| start_redis(&SERVERS, "port 6379", &[]));
static MARIADB: LazyLock<mysql::Server> = LazyLock::new(|| {
    let options = ["--bind-address=0.0.0.0", "--skip-name-resolve"].map(String::from);
    let server = SERVERS.run(|| mysql::Server::start_with(ServerVersion::MariaDb, options.into()));
    server.sql("create user app; grant all on tenure.* to app");
    server
});
static ETCD: LazyLock<etcd::Server> =
    LazyLock::new(|| SERVERS.run(|| etcd::Server::start(&[ETCD_LISTENS])));
static KUBERNETES: LazyLock<kubernetes::Namespace> = LazyLock::new(|| {
    let start = || kubernetes::Server::start(&["--bind-address=0.0.0.0"]);
    SERVERS.run(|| start().namespace(kubernetes::ALL_RIGHTS))
});

pub(crate) const ETCD_LISTENS: &str = "--listen-client-urls=http://0.0.0.0:2379";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Store {
    Redis,
    /// Only with Redis does the runtime dial.
    RedisOnSmol,
    RedisOnThreads,
    Postgres,
    PostgresSessions,
    MariaDb,
    MariaDbSessions,
    Etcd,
    Kubernetes,
}

impl Store {
    pub(crate) fn runtime(self) -> &'static str {
        match self {
            Store::RedisOnSmol => "smol",
            Store::RedisOnThreads => "threads",
            _ => "tokio",
        }
    }

    /// Starts the server, and returns its URL under this host name. Further parameters follow an
    /// `&`.
    pub(crate) fn url(self, name: &str) -> String {
        match self {
            Store::Redis | Store::RedisOnSmol | Store::RedisOnThreads => {
                LazyLock::force(&REDIS);
                format!("redis://{name}?label=test")
            }
            Store::Postgres => {
                LazyLock::force(&POSTGRES);
                format!("postgres://tenure@{name}/postgres?label=test")
            }
            Store::MariaDb => {
                LazyLock::force(&MARIADB);
                format!("mysql://app@{name}/tenure?label=test")
            }
            Store::PostgresSessions => Store::Postgres.url(name) + "&mode=session",
            Store::MariaDbSessions => Store::MariaDb.url(name) + "&mode=session",
            Store::Etcd => {
                LazyLock::force(&ETCD);
                format!("etcd://{name}?label=test")
            }
            Store::Kubernetes => {
                let own = KUBERNETES.server.address();
                let text = fs::read_to_string(KUBERNETES.kubeconfig(own)).unwrap();
                let server = format!(
                    "'https://{name}:{}', tls-server-name: {}",
                    own.port(),
                    own.ip()
                );
                let path = KUBERNETES.server.folder().join(name);
                fs::write(&path, text.replace(&format!("'https://{own}'"), &server)).unwrap();
                format!(
                    "kubernetes://{}?kubeconfig={}",
                    KUBERNETES.name,
                    path.display()
                )
            }
        }
    }
}

/// Starts Redis or a sentinel with these settings.
pub(crate) fn start_redis(host: &Host, settings: &str, arguments: &[&str]) -> Process {
    let manifest = Manifest::load_default().unwrap();
    let argv = &manifest.find(ServerVersion::Redis86).unwrap().argv;
    let folder = Folder::new().unwrap();
    let settings = format!("protected-mode no\n{settings}\n");
    fs::write(folder.path().join("settings"), settings).unwrap();
    let mut launch = Launch::new(&argv[0], &folder);
    launch
        .command
        .args(&argv[1..])
        .arg("settings")
        .args(arguments);
    let is_ready = |it: &Process| {
        ["Ready to accept", "+monitor"]
            .iter()
            .any(|text| it.log().contains(text))
    };
    host.run(|| launch.start(is_ready).unwrap())
}

/// Sends a command to the Redis on a host, and returns the text of its reply.
pub(crate) fn ask_redis(host: &Host, port: u16, command: &[&str]) -> String {
    let address = (Ipv4Addr::LOCALHOST, port);
    let mut client = host.run(|| tenure_support::Client::connect(address).unwrap());
    client.ok(command).unwrap().text()
}

/// Starts a PostgreSQL that trusts all hosts. Only the user `secret` needs a password.
pub(crate) fn start_postgres(host: &Host) -> postgres::Server {
    let server = host.run(|| postgres::Server::start(&["listen_addresses=*"]));
    let rules = "local all all trust\nlocal replication all trust\n\
        host all secret all scram-sha-256\nhost all all all trust\n";
    fs::write(server.folder().join("data/pg_hba.conf"), rules).unwrap();
    let session = server.session("tenure", "postgres");
    session.run("select pg_reload_conf()");
    server
}
