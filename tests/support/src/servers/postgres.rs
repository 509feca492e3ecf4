//! Starts PostgreSQL servers in temporary folders, and opens SQL sessions that bypass Tenure.

use std::fs::{self, Permissions};
use std::ops::Deref;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tenure_blocking::{BlockingLocks, Config, Error, open_with};
use tokio::runtime::{Builder, Runtime};
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

use crate::process::{Launch, Process, Signal};
use crate::{Folder, installed};

/// The user `nobody`: PostgreSQL refuses to run as root.
const NOBODY: u32 = 65_534;

/// A server with a folder of its own.
pub struct Server {
    process: Process,
    port: String,
}

impl Server {
    /// The server that the tests of a process share.
    pub fn shared() -> &'static Server {
        static SERVER: OnceLock<Server> = OnceLock::new();
        SERVER.get_or_init(|| {
            Server::start(&[
                "max_connections=500",
                "log_statement=all",
                "log_line_prefix=@%d ",
            ])
        })
    }

    /// Starts a server with these settings.
    pub fn start(settings: &[&str]) -> Server {
        let folder = new_folder();
        let copied = as_nobody(&mut Command::new("cp"))
            .arg("-a")
            .arg(new_cluster())
            .arg(folder.path().join("data"))
            .status()
            .unwrap();
        assert!(copied.success(), "copying the template cluster failed");
        Server::start_in(&folder, settings)
    }

    /// Starts a standby of this server.
    pub fn start_standby(&self) -> Server {
        let folder = new_folder();
        let copied = as_nobody(&mut program("pg_basebackup"))
            .args(["-U", "tenure", "-R", "-c", "fast", "-h"])
            .arg(self.folder())
            .arg("-D")
            .arg(folder.path().join("data"))
            .status()
            .unwrap();
        assert!(copied.success(), "pg_basebackup failed");
        Server::start_in(&folder, &[])
    }

    fn start_in(folder: &Folder, settings: &[&str]) -> Server {
        let mut launch = Launch::new(program("postgres").get_program(), folder);
        // After `SIGKILL`, the backends would live on.
        launch.kill_signal = Signal::QUIT;
        let command = as_nobody(&mut launch.command);
        command.arg("-D").arg(folder.path().join("data"));
        command.arg("-k").arg(folder.path());
        // Written data survives a killed server even without `fsync`.
        for setting in ["listen_addresses=", "fsync=off", "lc_messages=C"]
            .iter()
            .chain(settings)
        {
            command.args(["-c", setting]);
        }
        let process = launch.start(|it| it.log().contains("system is ready to accept"));
        let port = settings.iter().find_map(|it| it.strip_prefix("port="));
        Server {
            process: process.unwrap(),
            port: port.unwrap_or("5432").to_owned(),
        }
    }

    /// Creates a database.
    pub fn database(&self) -> Database<'_> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let name = format!("test{}", COUNT.fetch_add(1, Ordering::Relaxed));
        self.session("tenure", "postgres")
            .run(&format!("create database {name}"));
        Database { server: self, name }
    }

    /// Opens a session that bypasses Tenure.
    pub fn session(&self, user: &str, database: &str) -> Session {
        let folder = self.folder().display();
        let port = &self.port;
        Session::open(&format!(
            "host={folder} port={port} user={user} dbname={database}"
        ))
    }
}

impl Deref for Server {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

/// A database of one test.
pub struct Database<'a> {
    /// The server of the database.
    pub server: &'a Server,
    /// The name of the database.
    pub name: String,
}

impl Database<'_> {
    /// Returns the URL for the administrator.
    pub fn url(&self) -> String {
        self.url_of("tenure")
    }

    /// Returns the URL for another user.
    pub fn url_of(&self, user: &str) -> String {
        let folder = self.server.folder().display().to_string();
        let folder = folder.replace('/', "%2F");
        format!("postgres://{user}@{folder}/{}", self.name)
    }

    /// Returns a connected client.
    pub fn connect(&self) -> BlockingLocks {
        self.connect_with("").unwrap()
    }

    /// Returns a connected client. `parameters` is the query string of the URL.
    pub fn connect_with(&self, parameters: &str) -> Result<BlockingLocks, Error> {
        connect(&self.url(), parameters)
    }

    /// Ends all other connections to this database.
    pub fn cut_connections(&self, except: &Session) {
        except.run(
            "select pg_terminate_backend(pid) from pg_stat_activity
            where datname = current_database() and pid <> pg_backend_pid()",
        );
    }

    /// Counts the statements of this database that contain `text`, from byte `since` of the log.
    pub fn statements(&self, since: usize, text: &str) -> usize {
        let log = self.server.log();
        let start = format!("{} ", self.name);
        let entries = log[since..].split("\n@");
        let entries = entries.filter(|entry| entry.starts_with(&start) && entry.contains(text));
        entries.count()
    }

    /// Opens a session that bypasses Tenure.
    pub fn session(&self) -> Session {
        self.server.session("tenure", &self.name)
    }

    /// Runs `pg_dump` as this user, and returns the file that it has written.
    pub fn dump(&self, user: &str, options: &[&str]) -> PathBuf {
        let file = self.server.folder().join(format!("{}.sql", self.name));
        let mut dump = program("pg_dump");
        dump.args(options)
            .arg("-f")
            .arg(&file)
            .arg(self.url_of(user));
        assert!(dump.status().unwrap().success(), "pg_dump failed");
        file
    }

    /// Runs the file of a [`dump`](Self::dump) as this user.
    pub fn restore(&self, user: &str, file: &Path) {
        let mut psql = program("psql");
        psql.args(["-X", "-v", "ON_ERROR_STOP=1", "-f"]).arg(file);
        let output = psql.arg(self.url_of(user)).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

/// Returns a connected client. `parameters` is the query string of the URL.
pub fn connect(url: &str, parameters: &str) -> Result<BlockingLocks, Error> {
    let config = Config::from_url(&format!("{url}?{parameters}"))?;
    let locks = open_with(&config, tenure_postgres::open)?;
    locks.ready()?;
    Ok(locks)
}

/// Returns a connected client whose waiters do not poll as long as they expect notifications.
pub fn connect_without_polls(url: &str) -> BlockingLocks {
    let config = Config::from_url(url).unwrap();
    let config = config.max_poll_interval(Duration::MAX);
    let locks = open_with(&config, tenure_postgres::open).unwrap();
    locks.ready().unwrap();
    locks
}

/// A session of another program.
pub struct Session {
    runtime: Runtime,
    client: Client,
}

impl Session {
    /// Connects with settings in libpq's `key=value` form.
    pub fn open(config: &str) -> Session {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let client = runtime.block_on(async {
            let (client, connection) = tokio_postgres::connect(config, NoTls).await.unwrap();
            tokio::spawn(connection);
            client
        });
        Session { runtime, client }
    }

    /// Runs statements and returns the first column of the rows.
    pub fn run(&self, sql: &str) -> Vec<String> {
        let rows = self.runtime.block_on(self.client.simple_query(sql));
        let rows = rows.unwrap_or_else(|error| panic!("{sql}: {error:?}"));
        let first = rows.iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row.get(0).unwrap_or("null").to_owned()),
            _ => None,
        });
        first.collect()
    }

    /// Runs a statement that returns one number.
    pub fn number(&self, sql: &str) -> i64 {
        self.run(sql)[0].parse().unwrap()
    }
}

/// Returns a template data folder for new servers to copy. It is created only once, because
/// `initdb` takes seconds.
fn new_cluster() -> PathBuf {
    // For example "initdb (PostgreSQL) 15.18 (Debian 15.18-0+deb12u1)".
    let version = program("initdb").arg("--version").output().unwrap().stdout;
    let version = String::from_utf8_lossy(&version);
    let version = version.split_whitespace().nth(2).unwrap();
    let cluster = std::env::temp_dir().join(format!("tenure-postgres-{version}"));
    if !cluster.exists() {
        let folder = new_folder();
        let made = as_nobody(&mut program("initdb"))
            .args(["-U", "tenure", "-A", "trust", "--no-sync", "-D"])
            .arg(folder.path().join("data"))
            .stdout(Stdio::null())
            .status()
            .unwrap();
        assert!(made.success(), "initdb failed");
        // The user `secret` needs a password.
        let rights = folder.path().join("data/pg_hba.conf");
        let others = fs::read_to_string(&rights).unwrap();
        fs::write(&rights, format!("local all secret scram-sha-256\n{others}")).unwrap();
        // Another process may have created the template in the meantime.
        let _ = fs::rename(folder.path().join("data"), &cluster);
    }
    cluster
}

/// Returns a folder that servers can use.
pub fn new_folder() -> Folder {
    let folder = Folder::new().unwrap();
    if is_root() {
        chown(folder.path(), Some(NOBODY), Some(NOBODY)).unwrap();
    }
    folder
}

/// Writes a file that only the owner of its folder may read, as PostgreSQL demands for a key.
pub fn write_private(file: &Path, text: &str) {
    fs::write(file, text).unwrap();
    let folder = fs::metadata(file.parent().unwrap()).unwrap();
    chown(file, Some(folder.uid()), Some(folder.gid())).unwrap();
    fs::set_permissions(file, Permissions::from_mode(0o600)).unwrap();
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

fn as_nobody(command: &mut Command) -> &mut Command {
    if is_root() {
        command.uid(NOBODY).gid(NOBODY);
    }
    command.current_dir("/")
}

/// Returns the command for a program of PostgreSQL.
fn program(name: &str) -> Command {
    let folder = installed::postgres_folder();
    let folder = folder.expect("PostgreSQL is missing: run `cargo xtask servers sql`");
    Command::new(folder.join(name))
}

/// Starts PgBouncer with this text as its configuration.
pub fn pgbouncer(settings: &str) -> Process {
    let program = installed::programs("pgbouncer").next();
    let program = program.expect("PgBouncer is missing: run `cargo xtask servers sql`");
    let folder = new_folder();
    let file = folder.path().join("pgbouncer.ini");
    write_private(&file, settings);
    let mut launch = Launch::new(program, &folder);
    as_nobody(&mut launch.command).arg(file);
    launch.start(|it| it.log().contains("process up")).unwrap()
}
