//! Starts PostgreSQL servers in temporary folders, and opens SQL sessions that bypass Tenure.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::installed;
use tenure_blocking::{BlockingLocks, Config, Error, open_with};
use tokio::runtime::{Builder, Runtime};
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

/// The timeout for anything that a test expects to happen.
pub const LONG: Duration = Duration::from_secs(30);

/// The user `nobody`: PostgreSQL refuses to run as root.
const NOBODY: u32 = 65_534;

/// A script that runs the server until its input has a line or is closed. The input closes even if the test process is killed.
const GUARD: &str = r#"trap "" INT TERM; "$@" </dev/null 2>>"$FOLDER/log" & server=$!; echo $server >"$FOLDER/pid"
read -r end; kill -QUIT $server; kill -CONT $server; wait $server; [ "$end" = stay ] || rm -rf "$FOLDER""#;

/// A server with a folder of its own.
pub struct Server {
    folder: PathBuf,
    settings: Vec<String>,
    guard: Child,
}

impl Server {
    /// The server that the tests of a file share.
    pub fn shared() -> &'static Server {
        static SERVER: OnceLock<Server> = OnceLock::new();
        SERVER.get_or_init(|| Server::start(&["log_statement=all", "log_line_prefix=@%d "]))
    }

    /// Starts a server with these settings.
    pub fn start(settings: &[&str]) -> Server {
        let folder = new_folder();
        let copied = as_nobody(Command::new("cp"))
            .arg("-a")
            .arg(new_cluster())
            .arg(folder.join("data"))
            .status()
            .unwrap();
        assert!(copied.success(), "copying the template cluster failed");
        Server::start_in(folder, settings)
    }

    /// Starts a standby of this server.
    pub fn start_standby(&self) -> Server {
        let folder = new_folder();
        let copied = as_nobody(program("pg_basebackup"))
            .args(["-U", "tenure", "-R", "-c", "fast", "-h"])
            .arg(&self.folder)
            .arg("-D")
            .arg(folder.join("data"))
            .status()
            .unwrap();
        assert!(copied.success(), "pg_basebackup failed");
        Server::start_in(folder, &[])
    }

    fn start_in(folder: PathBuf, settings: &[&str]) -> Server {
        let settings = settings.iter().map(|setting| (*setting).to_owned());
        let settings: Vec<String> = settings.collect();
        let guard = run(&folder, &settings);
        let server = Server {
            folder,
            settings,
            guard,
        };
        server.wait_until_ready();
        server
    }

    /// Stops the server immediately, and keeps its data.
    pub fn kill(&mut self) {
        let _ = std::io::Write::write_all(self.guard.stdin.as_mut().unwrap(), b"stay\n");
        self.guard.wait().unwrap();
    }

    /// Starts it again on the same data.
    pub fn start_again(&mut self) {
        self.guard = run(&self.folder, &self.settings);
        self.wait_until_ready();
    }

    fn wait_until_ready(&self) {
        wait_until("the server answers", || {
            as_nobody(program("pg_isready"))
                .args(["-p", self.port(), "-h"])
                .arg(&self.folder)
                .stdout(Stdio::null())
                .status()
                .unwrap()
                .success()
        });
    }

    /// Creates a database.
    pub fn database(&self) -> Database<'_> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let name = format!("test{}", COUNT.fetch_add(1, Ordering::Relaxed));
        self.session("tenure", "postgres")
            .run(&format!("create database {name}"));
        Database { server: self, name }
    }

    /// Returns the folder with the data, the log and the socket.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns the content of the log file.
    pub fn log(&self) -> String {
        let log = fs::read(self.folder.join("log")).unwrap();
        String::from_utf8_lossy(&log).into_owned()
    }

    /// Suspends the main process and all client backends, until the result is dropped.
    pub fn freeze(&self) -> Frozen {
        let first = fs::read_to_string(self.folder.join("pid")).unwrap();
        let clients = "select pid from pg_stat_activity where backend_type = 'client backend'";
        let mut processes = self.session("tenure", "postgres").run(clients);
        processes.push(first.trim().to_owned());
        signal("-STOP", &processes);
        // A process stops only when it is next scheduled. One that has just exited stays a zombie, because its parent is stopped.
        wait_until("the server is suspended", || {
            let stat = |process| fs::read_to_string(format!("/proc/{process}/stat"));
            let mut stats = processes.iter().map(stat).map(Result::unwrap_or_default);
            stats.all(|stat| stat.is_empty() || stat.contains(") T ") || stat.contains(") Z "))
        });
        Frozen(processes)
    }

    /// Opens a session that bypasses Tenure.
    pub fn session(&self, user: &str, database: &str) -> Session {
        let folder = self.folder.display();
        let port = self.port();
        Session::open(&format!(
            "host={folder} port={port} user={user} dbname={database}"
        ))
    }

    fn port(&self) -> &str {
        let mut settings = self.settings.iter();
        let port = settings.find_map(|setting| setting.strip_prefix("port="));
        port.unwrap_or("5432")
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.guard.stdin.take());
        let _ = self.guard.wait();
        // After `kill`, the script has not removed the folder.
        let _ = fs::remove_dir_all(&self.folder);
    }
}

/// Suspended processes, which resume when this value is dropped.
pub struct Frozen(Vec<String>);

impl Drop for Frozen {
    fn drop(&mut self) {
        signal("-CONT", &self.0);
    }
}

/// Sends a signal to processes. Ignores those that have ended.
pub fn signal(which: &str, processes: &[String]) {
    let mut kill = Command::new("kill");
    kill.arg(which).args(processes).stderr(Stdio::null());
    kill.status().unwrap();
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
        let folder = self.server.folder.display().to_string();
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
}

/// Returns a connected client. `parameters` is the query string of the URL.
pub fn connect(url: &str, parameters: &str) -> Result<BlockingLocks, Error> {
    let config = Config::from_url(&format!("{url}?{parameters}"))?;
    let locks = open_with(&config, tenure_postgres::open)?;
    locks.ready()?;
    Ok(locks)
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

/// Polls until the condition is true, and panics after [`LONG`].
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let until = Instant::now() + LONG;
    while !condition() {
        assert!(
            Instant::now() < until,
            "timed out while waiting until {what}"
        );
        thread::sleep(Duration::from_millis(2));
    }
}

/// Returns a template data folder for new servers to copy. It is created only once, because `initdb` takes seconds.
fn new_cluster() -> PathBuf {
    // For example "initdb (PostgreSQL) 15.18 (Debian 15.18-0+deb12u1)".
    let version = program("initdb").arg("--version").output().unwrap().stdout;
    let version = String::from_utf8_lossy(&version);
    let version = version.split_whitespace().nth(2).unwrap();
    let cluster = std::env::temp_dir().join(format!("tenure-postgres-{version}"));
    if !cluster.exists() {
        let folder = new_folder();
        let made = as_nobody(program("initdb"))
            .args(["-U", "tenure", "-A", "trust", "--no-sync", "-D"])
            .arg(folder.join("data"))
            .stdout(Stdio::null())
            .status()
            .unwrap();
        assert!(made.success(), "initdb failed");
        // The user `secret` needs a password.
        let rights = folder.join("data/pg_hba.conf");
        let others = fs::read_to_string(&rights).unwrap();
        fs::write(&rights, format!("local all secret scram-sha-256\n{others}")).unwrap();
        // Another process may have created the template in the meantime.
        let _ = fs::rename(folder.join("data"), &cluster);
        let _ = fs::remove_dir_all(folder);
    }
    cluster
}

/// A folder that servers can use.
pub fn new_folder() -> PathBuf {
    let folder = tempfile::Builder::new().prefix("tenure-pg").tempdir();
    let folder = folder.unwrap().keep();
    if is_root() {
        chown(&folder, Some(NOBODY), Some(NOBODY)).unwrap();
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

fn run(folder: &Path, settings: &[String]) -> Child {
    let mut command = as_nobody(Command::new("sh"));
    command.args(["-c", GUARD, "sh"]).env("FOLDER", folder);
    command
        .arg(program("postgres").get_program())
        .arg("-D")
        .arg(folder.join("data"))
        .arg("-k")
        .arg(folder)
        // Written data survives a killed server even without `fsync`.
        .args(["-c", "listen_addresses=", "-c", "fsync=off"]);
    for setting in settings {
        command.args(["-c", setting]);
    }
    command.stdin(Stdio::piped()).spawn().unwrap()
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

fn as_nobody(mut command: Command) -> Command {
    if is_root() {
        command.uid(NOBODY).gid(NOBODY);
    }
    command.current_dir("/");
    command
}

/// Returns the command for a program of PostgreSQL.
fn program(name: &str) -> Command {
    let folder = installed::postgres_folder();
    let folder = folder.expect("PostgreSQL is missing: run `cargo xtask servers sql`");
    Command::new(folder.join(name))
}

/// Returns the command that starts PgBouncer.
pub fn pgbouncer() -> Command {
    let program = installed::programs("pgbouncer").next();
    let program = program.expect("PgBouncer is missing: run `cargo xtask servers sql`");
    as_nobody(Command::new(program))
}
