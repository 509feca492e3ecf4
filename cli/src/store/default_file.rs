//! The default store: a file in the home directory of the user.

use std::env;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use nix::unistd::{User, geteuid};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

use crate::exit::{CANNOT_CREATE_STORE, ExitError};
use crate::text::shown_path;

const STORE_OPTION_HINT: &str = "or use --store URL, for example sqlite:PATH or redis://localhost/";

/// Returns the URL of the file. With `creates`, also creates the file and its folders if they do
/// not exist.
pub(super) fn url(creates: bool) -> Result<String, ExitError> {
    let failure = |text| ExitError::new(CANNOT_CREATE_STORE, "no-file", text);
    let path = path().ok_or_else(|| {
        failure(format!(
            "there is no home directory for the default store; set XDG_STATE_HOME, \
             {STORE_OPTION_HINT}"
        ))
    })?;
    let usable = if creates {
        create(&path)
    } else {
        path.try_exists().map(drop)
    };
    usable.map_err(|error| {
        let path = shown_path(&path);
        failure(format!(
            "cannot create the default store {path}: {error}; set XDG_STATE_HOME, \
             {STORE_OPTION_HINT}"
        ))
    })?;
    Ok(format!("sqlite://{}", escape(&path)))
}

/// Returns a path as a URL contains it.
pub(super) fn escape(path: &Path) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'/')
        .remove(b'-')
        .remove(b'.')
        .remove(b'_');
    percent_encode(path.as_os_str().as_encoded_bytes(), ESCAPED).to_string()
}

/// Returns the path of the file. Does not create the file.
pub(super) fn path() -> Option<PathBuf> {
    let variable = |name| env::var_os(name).map(PathBuf::from);
    let home_of_user = || User::from_uid(geteuid()).ok()?.map(|user| user.dir);
    let state_folder = |home: PathBuf| home.join(".local/state");
    let folders = [
        variable("XDG_STATE_HOME"),
        variable("HOME").map(state_folder),
        home_of_user().map(state_folder),
    ];
    let mut folders = folders.into_iter().flatten();
    // Skip relative paths, as the XDG Base Directory Specification requires.
    let folder = folders
        .find(|folder| folder.is_absolute() && !runs_as_root_in_folder_of_another_user(folder))?;
    Some(folder.join("tenure/locks.db"))
}

/// Returns whether this process runs as root and the folder belongs to another user.
///
/// Under `sudo`, `HOME` can still point to the original user's home directory. If root were to
/// create the store there, that user would be unable to open it.
fn runs_as_root_in_folder_of_another_user(folder: &Path) -> bool {
    let mut existing_folders = folder
        .ancestors()
        .filter_map(|path| fs::metadata(path).ok());
    let owner = existing_folders.next().map(|folder| folder.uid());
    geteuid().is_root() && owner.is_some_and(|owner| owner != 0)
}

/// Creates the file and its folders. Only the owner can access them.
fn create(path: &Path) -> io::Result<()> {
    if path.exists() {
        return Ok(());
    }
    if let Some(folder) = path.parent() {
        let mut builder = fs::DirBuilder::new();
        builder.recursive(true).mode(0o700).create(folder)?;
    }
    let mut options = fs::OpenOptions::new();
    match options.write(true).create_new(true).mode(0o600).open(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}
