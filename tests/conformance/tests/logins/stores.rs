//! Servers with one account, whose user and password a test can replace.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use tenure_support::servers::oracle::Oracle;
use tenure_support::servers::sqlserver::SqlServer;
use tenure_support::servers::{etcd, mysql, postgres, redis};
use tenure_support::{Authority, ServerVersion, free_address};

/// What an administrator does.
pub(crate) enum Change<'a> {
    Create(&'a str, &'a str),
    Password(&'a str, &'a str),
    Drop(&'a str),
}

pub(crate) struct Store {
    /// `@` stands for the address.
    pub(crate) url: &'static str,
    pub(crate) address: SocketAddr,
    pub(crate) change: Box<dyn FnMut(Change<'_>)>,
}

pub(crate) fn redis() -> Store {
    let server = redis::Server::start(ServerVersion::Redis86, &[]).unwrap();
    let mut admin = server.client().unwrap();
    admin.config_set("requirepass", "unused").unwrap();
    Store {
        url: "redis://@",
        address: server.addr(),
        change: Box::new(move |change| {
            let _keep_running = &server;
            let command = match change {
                Change::Create(user, password) | Change::Password(user, password) => {
                    format!("ACL SETUSER {user} on resetpass >{password} ~* &* +@all")
                }
                Change::Drop(user) => format!("ACL DELUSER {user}"),
            };
            admin.ok(&Vec::from_iter(command.split(' '))).unwrap();
        }),
    }
}

/// Writes the files of a server for TLS. Returns its authority, its certificate and its key.
pub(crate) fn tls_files(authority: &Authority, folder: &Path) -> [String; 3] {
    let pair = authority.server(&["127.0.0.1"]).unwrap();
    [
        ("ca", authority.pem()),
        ("server", &pair.certificate),
        ("server.key", &pair.key),
    ]
    .map(|(name, text)| {
        postgres::write_private(&folder.join(name), text);
        folder.join(name).display().to_string()
    })
}

pub(crate) fn postgres(settings: &[&str]) -> Store {
    let (address, folder) = (free_address(), postgres::new_folder());
    let rules = folder.path().join("rules");
    fs::write(&rules, "local all all trust\nhost all all all password").unwrap();
    let (port, rules) = (
        format!("port={}", address.port()),
        format!("hba_file={}", rules.display()),
    );
    let server = postgres::Server::start(
        &[&["listen_addresses=127.0.0.1", &port, &rules], settings].concat(),
    );
    let admin = server.session("tenure", "postgres");
    admin.run(tenure_postgres::CREATE_TABLES);
    admin.run("create role locks; grant all on all tables in schema public to locks");
    Store {
        url: "postgres://@/postgres",
        address,
        change: Box::new(move |change| {
            let _keep_running = (&server, &folder);
            admin.run(&match change {
                Change::Create(user, password) => {
                    format!("create user {user} password '{password}' in role locks")
                }
                Change::Password(user, password) => {
                    format!("alter user {user} password '{password}'")
                }
                Change::Drop(user) => format!("drop user {user}"),
            });
        }),
    }
}

pub(crate) fn mariadb_server(options: &[&str]) -> (mysql::Server, SocketAddr) {
    let address = free_address();
    let port = format!("--port={}", address.port());
    let own = [
        "--bind-address=127.0.0.1",
        "--max-password-errors=10",
        &port,
    ];
    let options = own.iter().chain(options).map(ToString::to_string).collect();
    (
        mysql::Server::start_with(ServerVersion::MariaDb, options),
        address,
    )
}

pub(crate) fn mariadb(options: &[&str]) -> Store {
    let (server, address) = mariadb_server(options);
    Store {
        url: "mysql://@/tenure",
        address,
        change: Box::new(move |change| {
            server.sql(&match change {
                Change::Create(user, password) => {
                    format!("grant all on tenure.* to {user} identified by '{password}'")
                }
                Change::Password(user, password) => {
                    format!("alter user {user} identified by '{password}'")
                }
                Change::Drop(user) => format!("drop user {user}"),
            });
        }),
    }
}

pub(crate) fn etcd() -> Store {
    let server = etcd::Server::start(&["--bcrypt-cost=4"]);
    server.ctl(&["user", "add", "root:root"]);
    server.ctl(&["auth", "enable"]);
    Store {
        url: "etcd://@",
        address: server.address,
        change: Box::new(move |change| {
            let user_command = |arguments: &[&str], input: &str| {
                let file = server.folder().join("input");
                fs::write(&file, input).unwrap();
                let mut command = server.ctl_command();
                command.args(["--user=root:root", "user"]).args(arguments);
                let output = command
                    .stdin(fs::File::open(file).unwrap())
                    .output()
                    .unwrap();
                assert!(output.status.success(), "{output:?}");
            };
            match change {
                Change::Create(user, password) => {
                    user_command(&["add", user, "--interactive=false"], password);
                    user_command(&["grant-role", user, "root"], "");
                }
                Change::Password(user, password) => {
                    user_command(&["passwd", user, "--interactive=false"], password)
                }
                Change::Drop(user) => user_command(&["delete", user], ""),
            }
        }),
    }
}

pub(crate) fn sqlserver() -> Store {
    let server = SqlServer::stand_in(&[]);
    stand_in("sqlserver://@/tenure", server.port(), move |line| {
        server.ask(line)
    })
}

pub(crate) fn oracle() -> Store {
    let server = Oracle::start_stand_in();
    stand_in("oracle://@/FREEPDB1", server.port(), move |line| {
        server.ask(line)
    })
}

fn stand_in(url: &'static str, port: u16, ask: impl Fn(&str) -> String + 'static) -> Store {
    Store {
        url,
        address: ([127, 0, 0, 1], port).into(),
        change: Box::new(move |change| {
            if let Change::Create(user, password) | Change::Password(user, password) = change {
                ask(&format!("login {user} {password}"));
            }
        }),
    }
}
