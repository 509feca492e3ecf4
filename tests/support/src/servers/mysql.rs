//! Starts MariaDB and MySQL.

mod galera;
mod group;

use std::fs::{self, File};
use std::io::Write as _;
use std::ops::Deref;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Opts, Row};
use tenure_blocking::{BlockingLocks, Config, open_with};
use tokio::runtime::{Builder, Runtime};

pub use self::galera::galera;
pub use self::group::group;
use crate::Folder;
use crate::installed::{InstalledServer, Manifest, ServerVersion};
use crate::process::{Launch, Process, Signal};
use crate::wait::LONG;

/// A server, and the database that a test uses on it.
pub struct Server {
    /// MariaDB or MySQL.
    pub kind: ServerVersion,
    process: Arc<Process>,
    database: String,
}

/// A session of an administrator.
pub struct Session {
    runtime: Runtime,
    conn: Conn,
}

/// Runs a test on a MariaDB and on a MySQL of its own.
pub fn on_both(test: impl Fn(&Server)) {
    for kind in ServerVersion::SQL {
        println!("on {kind}");
        test(&Server::start(kind));
    }
}

/// Runs a test in new databases, on the MariaDB and the MySQL that the tests of a process share.
///
/// The test must leave alone what belongs to a whole server: settings, users and session locks.
pub fn on_shared(test: impl Fn(&Server)) {
    static SERVERS: OnceLock<[Server; 2]> = OnceLock::new();
    static COUNT: AtomicU32 = AtomicU32::new(0);
    for shared in SERVERS.get_or_init(|| ServerVersion::SQL.map(Server::start)) {
        println!("on {}", shared.kind);
        let database = format!("tenure{}", COUNT.fetch_add(1, Ordering::Relaxed));
        shared.sql(&format!("create database {database}"));
        test(&Server {
            kind: shared.kind,
            process: Arc::clone(&shared.process),
            database,
        });
    }
}

impl Server {
    /// Starts a server that listens only on a Unix socket.
    pub fn start(kind: ServerVersion) -> Server {
        Server::start_with(kind, vec!["--skip-networking".to_owned()])
    }

    /// Starts a server with these options.
    pub fn start_with(kind: ServerVersion, options: Vec<String>) -> Server {
        Server::start_from(kind, &template(kind), |command, _| {
            _ = command.args(options)
        })
    }

    /// Starts a server with a copy of this data. `configure` gets its command and its folder.
    fn start_from(
        kind: ServerVersion,
        source: &Path,
        configure: impl FnOnce(&mut Command, &Path),
    ) -> Server {
        let folder = Folder::new().unwrap();
        let data = folder.path().join("data");
        copy(source, &data);
        let (command, socket) = (program(kind, &data), socket(folder.path()));
        let mut launch = Launch::new(command.get_program(), &folder);
        launch.command.args(command.get_args());
        configure(&mut launch.command, folder.path());
        launch.command.arg(format!("--socket={}", socket.display()));
        let process = launch.start(move |_| UnixStream::connect(&socket).is_ok());
        Server {
            kind,
            process: Arc::new(process.unwrap()),
            database: "tenure".to_owned(),
        }
    }

    /// Shuts the server down cleanly, and starts it again with read-only storage.
    pub fn restart_read_only(&self) {
        self.signal(Signal::TERM);
        self.wait(4 * LONG);
        self.restart_with(&["--innodb-read-only=1"]);
    }

    /// Ends the connections of all clients.
    pub fn kill_connections(&self) {
        let mut session = self.session();
        let others = session.sql(
            "select id from information_schema.processlist where db = database() and id != connection_id()",
        );
        for id in others {
            // The connection may have ended in the meantime.
            session.try_sql(&format!("kill {id}"));
        }
    }

    /// Opens a session that bypasses Tenure.
    pub fn session(&self) -> Session {
        self.session_in(&self.database)
    }

    /// Opens a session in the given database.
    pub fn session_in(&self, database: &str) -> Session {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let server = Opts::from_url(&self.url_of("root", database)).unwrap();
        let conn = runtime.block_on(Conn::new(server)).unwrap();
        Session { runtime, conn }
    }

    /// Executes statements. Returns the last column of the first result.
    pub fn sql(&self, statements: &str) -> Vec<String> {
        self.session().sql(statements)
    }

    /// The URL for the administrator.
    pub fn url(&self) -> String {
        self.url_of("root", &self.database)
    }

    /// The URL for another user, or another database.
    pub fn url_of(&self, user: &str, database: &str) -> String {
        let socket = socket(self.folder()).display().to_string();
        let socket = socket.replace('/', "%2F");
        format!("mysql://{user}@localhost/{database}?socket={socket}")
    }

    /// Returns the command for a client program, such as `mariadb-dump`, as the administrator.
    pub fn client_program(&self, name: &str) -> Command {
        let mut command = Command::new(name);
        command.args(["--no-defaults", "--user=root", "--socket"]);
        command.arg(socket(self.folder()));
        command
    }

    /// Returns a client for the administrator.
    pub fn connect(&self) -> BlockingLocks {
        self.connect_by(&self.url())
    }

    /// Returns a client for this URL.
    pub fn connect_by(&self, url: &str) -> BlockingLocks {
        open_with(&Config::from_url(url).unwrap(), tenure_mysql::open).unwrap()
    }
}

impl Deref for Server {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

impl Session {
    /// Executes a statement that may fail.
    pub fn try_sql(&mut self, statement: &str) {
        let _ = self.runtime.block_on(self.conn.query_drop(statement));
    }

    /// Executes statements. Returns the last column of the first result.
    pub fn sql(&mut self, statements: &str) -> Vec<String> {
        let rows: Vec<Row> = self
            .runtime
            .block_on(self.conn.query(statements))
            .unwrap_or_else(|error| panic!("{statements}: {error}"));
        let last = |row: Row| row.get(row.len() - 1).unwrap();
        rows.into_iter().map(last).collect()
    }
}

fn socket(folder: &Path) -> PathBuf {
    folder.join("socket")
}

/// Returns the server command with the options that are always needed.
fn program(kind: ServerVersion, data: &Path) -> Command {
    let entry = entry(kind);
    let (program, arguments) = entry.argv.split_first().unwrap();
    let mut command = Command::new(program);
    command
        .args(arguments)
        .arg("--no-defaults")
        .arg(format!("--basedir={}", base(&entry).display()))
        .arg(format!("--lc-messages-dir={}", share(&entry).display()))
        .arg(format!("--datadir={}", data.display()))
        // When a server starts, it deletes all temporary tables in this folder, including those of
        // other servers.
        .arg(format!("--tmpdir={}", data.parent().unwrap().display()))
        .args(["--user=root", "--innodb-buffer-pool-size=32M"])
        // MariaDB queues only 80 connections by default, and a full Unix socket refuses more.
        .arg("--back-log=1000")
        // Commits survive a killed server, but not a crash of the machine.
        .arg("--innodb-flush-log-at-trx-commit=2");
    match kind {
        ServerVersion::MariaDb => command.args(["--innodb-log-file-size=16M"]),
        // The binary log is disabled, because it causes additional flushes.
        _ => command.args([
            "--secure-file-priv=NULL",
            "--loose-mysqlx=OFF",
            "--skip-log-bin",
            "--performance-schema=OFF",
            "--loose-innodb-redo-log-capacity=32M",
        ]),
    };
    command
}

/// Returns a data folder with the system tables. It is created only once.
fn template(kind: ServerVersion) -> PathBuf {
    let entry = entry(kind);
    let parent = crate::installed::folder().unwrap().join("data");
    fs::create_dir_all(&parent).unwrap();
    let done = parent.join(format!("{kind}-{}", entry.version));
    let lock = File::create(parent.join(format!("{kind}.lock"))).unwrap();
    lock.lock().unwrap();
    if done.exists() {
        return done;
    }
    let new = parent.join(format!("{kind}-new"));
    let _ = fs::remove_dir_all(&new);
    fs::create_dir(&new).unwrap();
    let mut command = program(kind, &new);
    command.stdout(Stdio::null()).stderr(Stdio::inherit());
    let mut statements = "create database tenure;\n".to_owned();
    if kind == ServerVersion::MariaDb {
        let scripts = ["system_tables", "performance_tables", "system_tables_data"];
        let scripts = scripts.map(|name| {
            // MariaDB 11 has renamed these files.
            let read =
                |product| fs::read_to_string(share(&entry).join(format!("{product}_{name}.sql")));
            read("mysql").or_else(|_| read("mariadb")).unwrap()
        });
        let first = "create database mysql;\nuse mysql;\nset @auth_root_socket=NULL;\n";
        statements = format!("{first}{}{statements}", scripts.concat());
        command.args(["--bootstrap", "--enforce-storage-engine="]);
        command.stdin(Stdio::piped());
    } else {
        let file = parent.join("mysql.sql");
        fs::write(&file, &statements).unwrap();
        command.arg("--initialize-insecure");
        command.arg(format!("--init-file={}", file.display()));
    }
    let mut process = command.spawn().unwrap();
    if let Some(mut input) = process.stdin.take() {
        input.write_all(statements.as_bytes()).unwrap();
    }
    assert!(
        process.wait().unwrap().success(),
        "{kind} failed to create its system tables"
    );
    fs::rename(&new, &done).unwrap();
    done
}

fn entry(kind: ServerVersion) -> InstalledServer {
    let manifest = Manifest::load_default().unwrap_or_default();
    let entry = manifest.find(kind).cloned();
    entry.unwrap_or_else(|| panic!("no {kind} is known: run `cargo xtask servers sql`"))
}

/// The folder `usr` of the server.
fn base(entry: &InstalledServer) -> PathBuf {
    // A program on the PATH may be a link into its installation.
    let program = fs::canonicalize(entry.argv.last().unwrap()).unwrap();
    program.ancestors().nth(2).unwrap().to_owned()
}

fn share(entry: &InstalledServer) -> PathBuf {
    // Some distributions name the folder of MariaDB after it.
    let folder = base(entry).join("share").join(&entry.kind);
    match folder.exists() {
        true => folder,
        false => folder.with_file_name("mysql"),
    }
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        match entry.file_type().unwrap().is_dir() {
            true => copy(&entry.path(), &target),
            false => drop(fs::copy(entry.path(), target).unwrap()),
        }
    }
}
