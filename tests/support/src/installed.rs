//! The real servers that tests run on, and the manifest that says how to start each of them.

pub mod python;

use std::env;
use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde::{Deserialize, Serialize};

/// The environment variable with the folder of the servers and their manifest. Default: a folder in
/// the user's cache.
pub const FOLDER_VARIABLE: &str = "TENURE_SERVERS";

/// The environment variable with the kinds of servers on which tests run, separated by commas.
/// Default: all. `cargo xtask test` and `verify` set it.
pub const KINDS_VARIABLE: &str = "TENURE_TEST_ON";

/// A range of server versions that support the same commands for locks. Most tests run on every
/// kind of Redis and Valkey.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ServerVersion {
    /// Redis 7.0: scripts only, no compare commands.
    Redis70,
    /// Redis from 8.4, below 9: `SET .. IFEQ` and `DELEX`.
    Redis86,
    /// Valkey 8.1: `SET .. IFEQ`, no conditional delete.
    Valkey81,
    /// Valkey from 9.0: `SET .. IFEQ` and `DELIFEQ`.
    Valkey91,
    /// MariaDB 10.11, for the tests of `tenure-mysql`.
    MariaDb,
    /// MySQL from 8.0, for the tests of `tenure-mysql`.
    MySql,
}

impl ServerVersion {
    /// The kinds of Redis and Valkey, on which most tests run.
    pub const ALL: [Self; 4] = [Self::Redis70, Self::Redis86, Self::Valkey81, Self::Valkey91];

    /// The databases. They are large, so they are only fetched by `cargo xtask servers sql`.
    pub const SQL: [Self; 2] = [Self::MariaDb, Self::MySql];

    /// Returns the id that is used in test names, on the command line and in the manifest.
    #[must_use]
    pub const fn id(self) -> &'static str {
        match self {
            Self::Redis70 => "redis-7.0",
            Self::Redis86 => "redis-8.6",
            Self::Valkey81 => "valkey-8.1",
            Self::Valkey91 => "valkey-9.1",
            Self::MariaDb => "mariadb",
            Self::MySql => "mysql",
        }
    }

    /// Returns the kind of Redis or Valkey with this id.
    #[must_use]
    pub fn from_id(id: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.id() == id)
    }

    /// Returns the name of the server program.
    #[must_use]
    pub const fn program(self) -> &'static str {
        match self {
            Self::Redis70 | Self::Redis86 => "redis-server",
            Self::Valkey81 | Self::Valkey91 => "valkey-server",
            Self::MariaDb => "mariadbd",
            Self::MySql => "mysqld",
        }
    }

    /// Describes the versions that belong to this kind.
    #[must_use]
    pub const fn wanted(self) -> &'static str {
        match self {
            Self::Redis70 => "Redis 7.0",
            Self::Redis86 => "Redis from 8.4, below 9",
            Self::Valkey81 => "Valkey 8.1",
            Self::Valkey91 => "Valkey from 9.0",
            Self::MariaDb => "MariaDB 10.11",
            Self::MySql => "MySQL from 8.0",
        }
    }

    /// Returns whether a version of the server program, such as `8.6.3`, belongs to this kind.
    #[must_use]
    pub fn accepts(self, version: &str) -> bool {
        let mut parts = version.split('.').map(|part| part.parse::<u32>().ok());
        let (Some(Some(major)), Some(Some(minor))) = (parts.next(), parts.next()) else {
            return false;
        };
        match self {
            Self::Redis70 => (major, minor) == (7, 0),
            Self::Redis86 => major == 8 && minor >= 4,
            Self::Valkey81 => (major, minor) == (8, 1),
            Self::Valkey91 => major >= 9,
            Self::MariaDb => (major, minor) == (10, 11),
            Self::MySql => (8..10).contains(&major),
        }
    }

    /// Returns the kinds on which tests run: those in `TENURE_TEST_ON`, by default all.
    ///
    /// # Panics
    /// If the variable names a kind that does not exist. A typing error must not skip tests.
    #[must_use]
    pub fn selected() -> Vec<Self> {
        match env::var(KINDS_VARIABLE) {
            Ok(ids) if !ids.is_empty() => {
                Self::parse(&ids).unwrap_or_else(|why| panic!("{KINDS_VARIABLE}: {why}"))
            }
            _ => Self::ALL.to_vec(),
        }
    }

    /// Parses ids that are separated by commas.
    ///
    /// # Errors
    /// If one is not the id of a kind.
    pub fn parse(ids: &str) -> Result<Vec<Self>, String> {
        let kind = |id| {
            Self::from_id(id).ok_or_else(|| {
                let known = Self::ALL.map(Self::id).join(", ");
                format!("there is no server `{id}`; choose from {known}")
            })
        };
        ids.split(',').map(kind).collect()
    }
}

impl fmt::Display for ServerVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.id())
    }
}

/// The list of servers that were found, with the commands that start them. The file can also be
/// written by hand.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// One entry per kind.
    #[serde(default, rename = "server")]
    pub servers: Vec<InstalledServer>,
}

/// A server that was found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstalledServer {
    /// The id of its [`ServerVersion`].
    pub kind: String,
    /// The version that the program reports.
    pub version: String,
    /// The command that starts the server, without the server's own arguments.
    pub argv: Vec<String>,
}

impl Manifest {
    /// Reads the manifest in [`folder`].
    ///
    /// # Errors
    /// If the manifest does not exist or cannot be read.
    pub fn load_default() -> io::Result<Self> {
        Self::load(&folder()?)
    }

    /// Reads the manifest in the given folder.
    ///
    /// # Errors
    /// If the manifest does not exist or cannot be read.
    pub fn load(folder: &Path) -> io::Result<Self> {
        let path = Self::path(folder);
        let text = fs::read_to_string(&path)?;
        toml::from_str(&text)
            .map_err(|error| io::Error::other(format!("{}: {error}", path.display())))
    }

    /// Replaces the manifest in the given folder atomically.
    ///
    /// # Errors
    /// If the manifest cannot be written.
    pub fn store(&self, folder: &Path) -> io::Result<()> {
        let mut text = String::from(
            "# Written by `cargo xtask servers`. Entries whose program still answers are kept,\n\
             # so a server from elsewhere may be added by hand.\n",
        );
        for entry in &self.servers {
            let argv: Vec<String> = entry.argv.iter().map(|word| quote(word)).collect();
            text.push_str(&format!(
                "\n[[server]]\nkind = {}\nversion = {}\nargv = [{}]\n",
                quote(&entry.kind),
                quote(&entry.version),
                argv.join(", ")
            ));
        }
        let temporary = folder.join(format!("manifest.{}", std::process::id()));
        fs::write(&temporary, text)?;
        fs::rename(&temporary, Self::path(folder))
    }

    /// Returns the entry for a kind.
    #[must_use]
    pub fn find(&self, kind: ServerVersion) -> Option<&InstalledServer> {
        self.servers.iter().find(|entry| entry.kind == kind.id())
    }

    /// Returns the path of the manifest in a folder.
    #[must_use]
    pub fn path(folder: &Path) -> PathBuf {
        folder.join("manifest")
    }
}

impl InstalledServer {
    /// Runs a program with `--version`, and returns an entry for it if its version belongs to this
    /// kind.
    #[must_use]
    pub fn probe(kind: ServerVersion, argv: &[String]) -> Option<Self> {
        let (program, arguments) = argv.split_first()?;
        let output = Command::new(program)
            .args(arguments)
            .arg("--version")
            .stdin(Stdio::null())
            .output()
            .ok()?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let version = parse_version(kind, &text)?;
        kind.accepts(&version).then(|| Self {
            kind: kind.id().to_owned(),
            version,
            argv: argv.to_vec(),
        })
    }
}

/// Returns the folder of the servers: `TENURE_SERVERS`, or `tenure-servers` in the user's cache
/// folder.
///
/// # Errors
/// If the environment has neither `TENURE_SERVERS` nor a home or cache folder.
pub fn folder() -> io::Result<PathBuf> {
    let set = |name: &str| env::var_os(name).filter(|value| !value.is_empty());
    if let Some(folder) = set(FOLDER_VARIABLE) {
        return std::path::absolute(PathBuf::from(folder));
    }
    set("XDG_CACHE_HOME")
        .map(PathBuf::from)
        .or_else(|| set("HOME").map(|home| PathBuf::from(home).join(".cache")))
        .map(|cache| cache.join("tenure-servers"))
        .ok_or_else(|| io::Error::other(format!("neither {FOLDER_VARIABLE} nor HOME is set")))
}

/// Returns the programs with this name on the PATH, and in `/usr/sbin`, where distributions put
/// servers.
pub fn programs(name: &str) -> impl Iterator<Item = PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let folders: Vec<PathBuf> = env::split_paths(&path).collect();
    let folders = folders.into_iter().chain(["/usr/sbin".into()]);
    let programs = folders.map(move |folder| folder.join(name));
    programs.filter(|program| program.is_file())
}

/// Returns the folder with the programs of PostgreSQL: that of `initdb` on the PATH, or that of the
/// newest Debian package.
#[must_use]
pub fn postgres_folder() -> Option<PathBuf> {
    let packaged = || {
        let versions = fs::read_dir("/usr/lib/postgresql").ok()?.flatten();
        let programs = versions.map(|version| version.path().join("bin/initdb"));
        programs.filter(|program| program.is_file()).max()
    };
    let initdb = programs("initdb").next().or_else(packaged)?;
    Some(fs::canonicalize(initdb).ok()?.parent()?.to_owned())
}

/// Returns the program `etcd` or `etcdctl`: the one on the PATH, or the one that
/// `cargo xtask servers sql` has unpacked.
#[must_use]
pub fn etcd_program(name: &str) -> Option<PathBuf> {
    let unpacked = || Some(folder().ok()?.join("etcd").join(name)).filter(|path| path.is_file());
    programs(name).next().or_else(unpacked)
}

/// Returns the server of etcd 3.5: `etcd-3.5` on the PATH, or the one that
/// `cargo xtask servers sql` has unpacked.
#[must_use]
pub fn etcd_3_5() -> Option<PathBuf> {
    let unpacked = || Some(folder().ok()?.join("etcd-3.5/etcd")).filter(|path| path.is_file());
    programs("etcd-3.5").next().or_else(unpacked)
}

/// The version of the crate `ruvio` that the tests use.
pub const RUVIO_VERSION: &str = "0.2.10";

/// Returns the folder into which `cargo xtask servers ruvio` installs that server.
///
/// # Errors
/// If the user has no cache folder.
pub fn ruvio_folder() -> io::Result<PathBuf> {
    Ok(folder()?.join(format!("ruvio-{RUVIO_VERSION}")))
}

/// Returns the library of Galera: the one that `cargo xtask servers sql` has fetched, or the
/// installed one.
#[must_use]
pub fn galera_library() -> Option<PathBuf> {
    let fetched = folder().ok().map(|it| it.join("galera"));
    let installed = ["/usr/lib/galera", "/usr/lib64/galera"].map(PathBuf::from);
    let folders = fetched.into_iter().chain(installed);
    folders
        .map(|it| it.join("libgalera_smm.so"))
        .find(|path| path.is_file())
}

/// Returns `kube-apiserver`, `kube-scheduler` or `kubectl`: the one that `cargo xtask servers sql`
/// has fetched, or the one on the PATH.
#[must_use]
pub fn kubernetes_program(name: &str) -> Option<PathBuf> {
    let fetched = folder().ok().map(|it| it.join("kubernetes").join(name));
    (fetched.filter(|path| path.is_file())).or_else(|| programs(name).next())
}

/// Parses the output of `--version`, such as `Redis server v=7.0.15 sha=..` or
/// `mysqld  Ver 9.7.4 for Linux ..`.
///
/// Returns `None` if it is from another product. For example, a program with the name `mysqld` can
/// be a link to MariaDB.
fn parse_version(kind: ServerVersion, text: &str) -> Option<String> {
    if ServerVersion::SQL.contains(&kind) {
        let (_, version) = text.split_once("Ver ")?;
        let version = version.split([' ', '-']).next()?;
        let is_mariadb = text.contains("MariaDB");
        return (is_mariadb == (kind == ServerVersion::MariaDb)).then(|| version.to_owned());
    }
    let mut words = text.split_whitespace();
    let product = words.next()?.to_ascii_lowercase();
    let version = words.find_map(|word| word.strip_prefix("v="))?;
    kind.program()
        .starts_with(&product)
        .then(|| version.to_owned())
}

/// Formats a text as a TOML basic string.
fn quote(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_version_matches_at_most_one_kind() {
        for (version, redis, valkey) in [
            ("7.0.15", Some(ServerVersion::Redis70), None),
            ("7.2.4", None, None),
            ("8.0.6", None, None),
            ("8.1.1", None, Some(ServerVersion::Valkey81)),
            ("8.6.3", Some(ServerVersion::Redis86), None),
            ("9.1.2", None, Some(ServerVersion::Valkey91)),
            ("10.0.0", None, Some(ServerVersion::Valkey91)),
            ("nonsense", None, None),
        ] {
            let find = |program: &str| {
                ServerVersion::ALL
                    .into_iter()
                    .filter(|kind| kind.program() == program)
                    .find(|kind| kind.accepts(version))
            };
            assert_eq!(find("redis-server"), redis, "redis {version}");
            assert_eq!(find("valkey-server"), valkey, "valkey {version}");
        }
    }

    #[test]
    fn version_output_must_match_the_server_kind() {
        let valkey = "Valkey server v=8.1.1 sha=00000000:0 malloc=jemalloc-5.3.0 bits=64";
        assert_eq!(parse_version(ServerVersion::Redis86, valkey), None);
        assert_eq!(
            parse_version(ServerVersion::Valkey81, valkey).as_deref(),
            Some("8.1.1")
        );
        assert_eq!(parse_version(ServerVersion::Redis70, ""), None);
        let mariadb = "mysqld  Ver 10.11.14-MariaDB-0+deb12u2 for debian-linux-gnu on x86_64";
        assert_eq!(parse_version(ServerVersion::MySql, mariadb), None);
        assert_eq!(
            parse_version(ServerVersion::MariaDb, mariadb).as_deref(),
            Some("10.11.14")
        );
    }

    #[test]
    fn saved_manifest_can_be_loaded_again() {
        let folder = env::temp_dir().join(format!("xtask-manifest-{}", std::process::id()));
        fs::create_dir_all(&folder).unwrap();
        let manifest = Manifest {
            servers: vec![InstalledServer {
                kind: "redis-7.0".into(),
                version: "7.0.15".into(),
                argv: vec!["/a \"b\"/ld".into(), "--argv0".into()],
            }],
        };
        manifest.store(&folder).unwrap();
        assert_eq!(Manifest::load(&folder).unwrap(), manifest);
        fs::remove_dir_all(&folder).unwrap();
    }
}
