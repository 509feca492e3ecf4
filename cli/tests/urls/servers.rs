//! The servers that `strings.tsv` names. Each has the user `app` with the password `hunter2`.

use std::any::Any;
use std::fs;

use std::path::PathBuf;

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use tenure_support::free_address;
use tenure_support::servers::{mysql, postgres};
use tenure_support::{Authority, CertifiedKey, Folder, Server, ServerVersion};

/// Certificates and keys, in a folder that the servers can read.
pub(crate) struct Files {
    folder: Folder,
    authority: Authority,
}

pub(crate) struct TestServer {
    pub(crate) port: u16,
    /// The folder of its socket.
    pub(crate) folder: PathBuf,
    /// A URL with nothing unusual. More parameters can follow.
    pub(crate) plain_url: String,
    /// Sets the password of the user `special`.
    pub(crate) set_password: Box<dyn Fn(&str)>,
    _companion: Option<Box<dyn Any>>,
}

impl Files {
    pub(crate) fn new() -> Files {
        let authority = Authority::new().unwrap();
        let files = Files {
            folder: postgres::new_folder(),
            authority,
        };
        let names = ["localhost", "127.0.0.1"];
        let key = KeyPair::generate().unwrap();
        let mut self_signed = CertificateParams::new(names.map(String::from)).unwrap();
        self_signed.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = self_signed.self_signed(&key).unwrap().pem();
        let version_1 = include_str!("version-1.pem");
        for (name, pair) in [
            ("server", files.authority.server(&names).unwrap()),
            ("nameless", files.authority.server(&[]).unwrap()),
            ("client", files.authority.client().unwrap()),
            (
                "self",
                CertifiedKey {
                    certificate,
                    key: key.serialize_pem(),
                },
            ),
            (
                "version-1",
                CertifiedKey {
                    certificate: version_1.into(),
                    key: version_1.into(),
                },
            ),
        ] {
            files.write(&format!("{name}.pem"), &pair.certificate);
            files.write(&format!("{name}.key"), &pair.key);
        }
        files.write("ca.pem", files.authority.pem());
        files.write("marked.pem", &format!("\u{feff}{}", files.authority.pem()));
        files.write("old-pgpass", "127.0.0.1:*:shop:app:hunter2 \n");
        files.write("password", "hunter2\n");
        files.write("pgpass", "127.0.0.1:*:shop:app:hunter2\n");
        files
    }

    pub(crate) fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.folder.path().display())
    }

    /// Writes a file that only the user of the servers may read, and returns its path.
    fn write(&self, name: &str, text: &str) -> String {
        let path = self.path(name);
        postgres::write_private(path.as_ref(), text);
        path
    }
}

pub(crate) fn start(name: &str, files: &Files) -> TestServer {
    let (family, variant) = name.split_once('-').unwrap_or((name, ""));
    let certificate = match variant {
        "nameless" | "version-1" => variant,
        "self-signed" => "self",
        _ => "server",
    };
    let pair = ["pem", "key"].map(|kind| files.path(&format!("{certificate}.{kind}")));
    match family {
        "postgres" => start_postgres(files, &pair),
        "pgbouncer" => start_pgbouncer(files, &pair),
        "mysql" => start_mysql(ServerVersion::MySql, variant, files, &pair),
        "mariadb" => start_mysql(ServerVersion::MariaDb, variant, files, &pair),
        _ => start_redis(variant, files, &pair),
    }
}

fn start_postgres(files: &Files, [certificate, key]: &[String; 2]) -> TestServer {
    let rules = "local all all trust
        hostssl all tls_only 127.0.0.1/32 scram-sha-256
        hostnossl all plain_only 127.0.0.1/32 scram-sha-256
        hostssl all tenure_client 127.0.0.1/32 trust clientcert=verify-ca
        host all tls_only,plain_only,tenure_client 127.0.0.1/32 reject
        host all all 127.0.0.1/32 scram-sha-256\n";
    let port = free_address().port();
    let server = postgres::Server::start(&[
        "ssl=on",
        &format!("ssl_cert_file={certificate}"),
        &format!("ssl_key_file={key}"),
        &format!("ssl_ca_file={}", files.path("ca.pem")),
        &format!("hba_file={}", files.write("pg_hba.conf", rules)),
        "listen_addresses=127.0.0.1",
        &format!("port={port}"),
    ]);
    let session = server.session("tenure", "postgres");
    for user in [
        "app",
        "special",
        "tls_only",
        "plain_only",
        "tenure_client",
        "app@server",
        "app.project",
    ] {
        session.run(&format!(
            "create user \"{user}\" password 'hunter2'; grant tenure to \"{user}\"; alter user \"{user}\" set role = tenure"
        ));
    }
    for statement in [
        "create database shop",
        "create database noconn",
        "revoke connect on database noconn from public, tenure",
    ] {
        session.run(statement);
    }
    let folder = server.folder().to_owned();
    TestServer {
        port,
        plain_url: format!(
            "postgres://tenure@/shop?host={}&port={port}",
            folder.display()
        ),
        folder,
        set_password: Box::new(move |password| {
            drop(session.run(&format!("alter user special password $${password}$$")))
        }),
        _companion: Some(Box::new(server)),
    }
}

fn start_pgbouncer(files: &Files, pair: &[String; 2]) -> TestServer {
    let server = start_postgres(files, pair);
    let (port, [certificate, key], folder) = (free_address().port(), pair, server.folder.display());
    let settings = format!(
        "[databases]\n* = host={folder} port={} user=tenure\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n\
         auth_type = any\nignore_startup_parameters = options\npool_mode = transaction\nclient_tls_sslmode = require\nclient_tls_cert_file = {certificate}\nclient_tls_key_file = {key}\n",
        server.port
    );
    let process = postgres::pgbouncer(&settings);
    TestServer {
        port,
        _companion: Some(Box::new((process, server._companion))),
        ..server
    }
}

fn start_mysql(
    kind: ServerVersion,
    variant: &str,
    files: &Files,
    [certificate, key]: &[String; 2],
) -> TestServer {
    let port = free_address().port();
    let mut options = vec![
        format!("--port={port}"),
        "--bind-address=127.0.0.1".into(),
        "--skip-name-resolve".into(),
    ];
    if variant != "own-certificate" {
        let ca = files.path("ca.pem");
        options.extend([
            format!("--ssl-cert={certificate}"),
            format!("--ssl-key={key}"),
            format!("--ssl-ca={ca}"),
        ]);
    }
    let server = mysql::Server::start_with(kind, options);
    let add_user = |user: &str, login: &str| {
        server.sql(&format!(
            "create user {user} identified {login}; grant all on shop.* to {user}"
        ));
    };
    server.sql("create database shop");
    if variant != "local-accounts" {
        add_user("app", "by 'hunter2'");
        add_user("special", "by 'hunter2'");
        add_user("tls_only", "by 'hunter2' require ssl");
        add_user("tenure_client", "by 'hunter2' require x509");
        if kind == ServerVersion::MariaDb {
            server.sql("install soname 'auth_ed25519'");
            add_user("ed25519", "via ed25519 using password('hunter2')");
        } else {
            add_user("sha256", "with sha256_password by 'hunter2'");
        }
    }
    if variant == "reader" {
        server.restart_read_only();
    }
    let plain_url = server.url_of("root", "shop");
    TestServer {
        port,
        folder: server.folder().to_owned(),
        plain_url,
        set_password: Box::new(move |password| {
            drop(server.sql(&format!("alter user special identified by '{password}'")))
        }),
        _companion: None,
    }
}

fn start_redis(variant: &str, files: &Files, pair: &[String; 2]) -> TestServer {
    let mut setup = Server::setup(*ServerVersion::selected().last().unwrap());
    if matches!(variant, "tls" | "nameless" | "self-signed") {
        let [certificate, key] = pair.clone().map(|file| fs::read_to_string(file).unwrap());
        setup = setup.tls(&CertifiedKey { certificate, key }, &files.authority, "no");
    }
    if variant == "sentinel" {
        setup = setup.sentinel();
    }
    let server = setup.start().unwrap();
    let client = std::cell::RefCell::new(server.client().unwrap());
    let run = move |command: &[&str]| drop(client.borrow_mut().ok(command).unwrap());
    match variant {
        "sentinel" => {}
        "replica" => {
            run(&["CONFIG", "SET", "replica-read-only", "no"]);
            // The port is this server's own, so it never gets a primary.
            run(&["REPLICAOF", "127.0.0.1", &server.port().to_string()]);
        }
        _ => {
            run(&["ACL", "SETUSER", "nopass", "on", "nopass", "~*", "+@all"]);
            run(&["CONFIG", "SET", "requirepass", "hunter2"]);
        }
    }
    TestServer {
        port: server.port(),
        folder: server.folder().to_owned(),
        plain_url: format!("redis+unix://:hunter2@{}?", server.socket_path().display()),
        set_password: Box::new(move |password| {
            run(&[
                "ACL",
                "SETUSER",
                "special",
                "on",
                "resetpass",
                &format!(">{password}"),
                "~*",
                "+@all",
            ])
        }),
        _companion: Some(Box::new(server)),
    }
}
