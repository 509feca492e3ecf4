//! Checks that the file with the URL of the store keeps its password secret.

use std::env;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::Check;
use crate::store::SelectedStore;
use crate::text::escape_unprintable;

/// Returns a warning if the URL comes from a file that everybody can read, and contains a password.
pub(super) fn check(store: &SelectedStore) -> Option<Check> {
    let path = store.settings_file()?;
    (has_password(store) && can_everybody_read(path)).then(|| {
        let path = escape_unprintable(path.as_os_str().as_bytes());
        Check::warn(
            "store-file",
            format!("{path} contains a password, and every user of this machine can read it"),
            "run chmod o-r on the file, and give it a group of the users that run the jobs",
        )
    })
}

/// Returns whether the URL itself contains a password.
fn has_password(store: &SelectedStore) -> bool {
    let text: String = store.url().to_lowercase().split_whitespace().collect();
    let has_parameter = ["password=", "pwd=", "psw="].iter().any(|name| {
        let mut values = text.split(name).skip(1);
        values.any(|value| !value.is_empty() && !value.starts_with(['&', ';', ',']))
    });
    let has_login = match store.config().database() {
        Some(url) => url.password().is_some_and(|password| {
            let is_from_variable =
                env::var_os("PGPASSWORD").is_some_and(|value| value.as_bytes() == password);
            !password.is_empty()
                && (!is_from_variable || store.url().contains(&*String::from_utf8_lossy(password)))
        }),
        None => {
            let login = text
                .split_once("://")
                .and_then(|(_, rest)| rest.rsplit_once('@'));
            let login = login.and_then(|(login, _)| login.split_once(':'));
            login.is_some_and(|(_, password)| !password.is_empty())
        }
    };
    store.config().file().is_none() && (has_parameter || has_login)
}

/// Returns whether other users may read the file, and enter all folders that lead to it.
fn can_everybody_read(path: &Path) -> bool {
    let allows = |path: &Path, bit| fs::metadata(path).is_ok_and(|found| found.mode() & bit != 0);
    fs::canonicalize(path).is_ok_and(|path| {
        allows(&path, 0o004) && path.ancestors().skip(1).all(|folder| allows(folder, 0o001))
    })
}
