//! Tells files apart, whatever their paths are.

use std::path::Path;

/// Identifies a file, even if its path now leads to another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Identity(u64, u64);

impl Identity {
    /// Returns the identity of the file at this path. `None` if there is none.
    pub(crate) fn at(path: &Path) -> Option<Identity> {
        cfg_select! {
            unix => {
                use std::os::unix::fs::MetadataExt;
                let file = std::fs::metadata(path).ok()?;
                Some(Identity(file.dev(), file.ino()))
            }
            // On other systems, an open file cannot be replaced.
            _ => path.exists().then_some(Identity(0, 0)),
        }
    }
}
