//! The Python packages that speak the protocols of SQL Server and Oracle. Tests use them in place
//! of these servers.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::process::Command;

use crate::installed;

/// Python packages with fixed versions, which are installed together.
#[derive(Clone, Copy, Debug)]
pub struct Packages {
    /// The name of their folder.
    pub folder: &'static str,
    /// One line for each package. pip adds no dependencies.
    pub list: &'static str,
}

/// The packages that the stand-ins use.
pub const STAND_INS: Packages = Packages {
    folder: "stand-ins",
    list: include_str!("../../stand-ins/packages.txt"),
};

impl Packages {
    /// Installs the packages in the folder of the servers, unless they are there. Returns their
    /// folder.
    ///
    /// # Errors
    /// If pip fails.
    pub fn install(self) -> io::Result<PathBuf> {
        fs::create_dir_all(installed::folder()?)?;
        let lock = File::create(installed::folder()?.join("lock"))?;
        lock.lock()?;
        if let Some(folder) = self.installed()? {
            return Ok(folder);
        }
        let folder = installed::folder()?.join(self.folder);
        let _ = fs::remove_dir_all(&folder);
        let mut pip = Command::new("python3");
        pip.args("-m pip install --quiet --no-deps --target".split(' '));
        pip.arg(&folder);
        pip.args(self.list.lines().filter(|line| !line.starts_with('#')));
        if !pip.status().is_ok_and(|status| status.success()) {
            let text = "`python3 -m pip install` failed; the stand-ins need Python 3.11 or later, with pip";
            return Err(io::Error::other(text));
        }
        fs::write(folder.join("packages"), self.list)?;
        Ok(folder)
    }

    pub(crate) fn installed(self) -> io::Result<Option<PathBuf>> {
        let folder = installed::folder()?.join(self.folder);
        let list = fs::read_to_string(folder.join("packages"));
        Ok(list.is_ok_and(|list| list == self.list).then_some(folder))
    }
}
