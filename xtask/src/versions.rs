//! The oldest and the newest databases, on which `cargo xtask verify versions` runs.
//!
//! Each has a directory among the servers, with a manifest in which it replaces the usual version.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use tenure_support::Folder;
use tenure_support::installed::{self, InstalledServer, Manifest, ServerVersion};

use crate::apt::{self, Apt};

#[derive(Clone, Copy)]
pub(crate) enum Database {
    /// PostgreSQL from conda-forge.
    Postgres,
    /// MySQL from conda-forge.
    MySql,
    /// MariaDB from this suite of Debian.
    MariaDb(&'static str),
}

pub(crate) struct Version {
    pub(crate) database: Database,
    pub(crate) number: &'static str,
}

/// The usual tests have the newest MySQL.
pub(crate) const ALL: [Version; 6] = [
    Version::new(Database::Postgres, "12"),
    Version::new(Database::Postgres, "18"),
    Version::new(Database::MySql, "8.0.19"),
    Version::new(Database::MySql, "8.4"),
    Version::new(Database::MariaDb("bullseye"), "10.5"),
    Version::new(Database::MariaDb("trixie"), "11.8"),
];

/// Fetches the versions that are missing.
pub(crate) fn fetch() -> Result<(), String> {
    ALL.iter().try_for_each(|version| {
        let fetched = version.fetch();
        fetched.map_err(|error| format!("{} {}: {error}", version.store(), version.number))
    })
}

impl Version {
    const fn new(database: Database, number: &'static str) -> Version {
        Version { database, number }
    }

    /// Returns the name of the store in the scenarios.
    pub(crate) fn store(&self) -> &'static str {
        match self.database {
            Database::Postgres => "PostgreSQL",
            Database::MySql => "MySQL",
            Database::MariaDb(_) => "MariaDB",
        }
    }

    /// Returns the directory that has the manifest.
    pub(crate) fn directory(&self) -> io::Result<PathBuf> {
        let name = format!("{}-{}", self.store().to_lowercase(), self.number);
        Ok(installed::folder()?.join(name))
    }

    /// Installs PostgreSQL where every user can read it, because it refuses to run as root. A copy
    /// would not work: its programs contain their path.
    pub(crate) fn install_for_everybody(&self) -> io::Result<Folder> {
        let folder = Folder::new()?;
        fs::set_permissions(folder.path(), Permissions::from_mode(0o755))?;
        run(self
            .micromamba(&folder.path().join("files"))?
            .arg("--offline"))?;
        Ok(folder)
    }

    fn fetch(&self) -> io::Result<()> {
        let directory = self.directory()?;
        let _lock = crate::fetch::lock(&directory)?;
        let files = directory.join("files");
        // The manifest is written last, so a download without it was interrupted.
        if !Manifest::path(&directory).exists() {
            let _ = fs::remove_dir_all(&files);
            self.download(&files)?;
        }

        let mut manifest = Manifest::load_default()?;
        if let Some(server) = self.entry(&files)? {
            manifest.servers.retain(|usual| usual.kind != server.kind);
            manifest.servers.push(server);
        }
        manifest.store(&directory)
    }

    fn download(&self, files: &Path) -> io::Result<()> {
        let number = self.number;
        println!("  fetching {} {number}", self.store());
        match self.database {
            Database::Postgres => run(self.micromamba(files)?.arg("--download-only")),
            Database::MySql => run(&mut self.micromamba(files)?),
            Database::MariaDb(suite) => {
                let temporary = Folder::new()?;
                let apt = Apt::new(temporary.path())?;
                apt.update(&BTreeSet::from([suite]))?;
                apt.unpack_package(&format!("mariadb-server=1:{number}.*"), suite, files)
            }
        }
    }

    /// Returns a command that installs the server, and keeps its packages beside the servers.
    fn micromamba(&self, files: &Path) -> io::Result<Command> {
        let packages = match self.database {
            // The package of PostgreSQL 12 needs the time zones, but does not say so.
            Database::Postgres => "tzdata postgresql",
            _ => "mysql-server",
        };
        let line = format!("create -qy -c conda-forge {packages}={}", self.number);
        let mut command = Command::new("micromamba");
        command.args(line.split(' ')).arg("--prefix").arg(files);
        command.env("CONDA_PKGS_DIRS", installed::folder()?.join("packages"));
        Ok(command)
    }

    /// Returns the entry for the manifest. The tests search the `PATH` for PostgreSQL instead.
    fn entry(&self, files: &Path) -> io::Result<Option<InstalledServer>> {
        let (kind, argv) = match self.database {
            Database::Postgres => return Ok(None),
            Database::MySql => {
                let program = files.join("bin/mysqld").display().to_string();
                (ServerVersion::MySql, vec![program])
            }
            Database::MariaDb(_) => {
                let mut argv = apt::argv(ServerVersion::MariaDb, files)?;
                // The loader of bullseye has no `--argv0`, and MariaDB does not need it.
                argv.drain(1..3);
                (ServerVersion::MariaDb, argv)
            }
        };
        Ok(Some(InstalledServer {
            kind: kind.id().to_owned(),
            version: self.number.to_owned(),
            argv,
        }))
    }
}

fn run(command: &mut Command) -> io::Result<()> {
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(io::Error::other(format!("{command:?}: {status}"))),
        Err(error) => Err(io::Error::other(format!("{command:?}: {error}"))),
    }
}
