//! Refuses names that look like those of other locks, and more names than a job can be told.

use std::os::unix::ffi::OsStrExt as _;

use super::args::RunArgs;
use crate::exit::ExitError;
use crate::inherited_locks::max_new_locks;
use crate::text::escape_unprintable;

/// Trimming would be worse: this client would then hold another lock than older ones.
pub(super) fn check(args: &RunArgs) -> Result<(), ExitError> {
    let names = args.sorted_names();
    if let Some(name) = names
        .iter()
        .find(|it| has_invisible_part(&it.to_string_lossy()))
    {
        return Err(ExitError::usage(format!(
            "the name \"{}\" has an invisible character, as from a script that was saved on Windows; \
             remove it on all hosts at once. That moves the lock, so a job that has finished can \
             run again",
            escape_unprintable(name.as_bytes())
        )));
    }

    let (count, most) = (names.len(), max_new_locks(args.holder_limit()));
    if count > most {
        return Err(ExitError::usage(format!(
            "this job can have at most {most} locks, not {count}; give --also fewer names"
        )));
    }
    Ok(())
}

/// Joiners pass, because Persian words and emoji have them.
fn has_invisible_part(name: &str) -> bool {
    let is_space = |c: char| c.is_whitespace() || c == '\u{200b}';
    name.trim_matches(is_space) != name
        || name.contains(|c: char| c.is_control() || c == '\u{feff}')
}
