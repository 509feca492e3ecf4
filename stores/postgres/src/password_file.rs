//! The password file of libpq, with lines such as `host:port:database:user:password`.

use std::env;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tenure_client::StoreFault;
use tenure_client::internal::{InputLimits, decode_text, shown_path};

use crate::address::Host;
use crate::error::PostgresError;

/// The file is read for each connection, so its limit must end before the connect timeout does.
const LIMITS: InputLimits = InputLimits {
    time: Duration::from_secs(3),
    ..InputLimits::FILE
};

/// Returns the password for a host. `file` replaces `~/.pgpass`. Like libpq, skips a file that
/// cannot be used, unless it is past a limit.
pub(crate) fn password(file: Option<&str>, host: &Host) -> Result<Option<String>, PostgresError> {
    let Some(file) = file.map(PathBuf::from).or_else(default_file) else {
        return Ok(None);
    };
    read(&file, host).map(Some).or_else(|error| {
        let fault = match error.kind() {
            io::ErrorKind::FileTooLarge => StoreFault::WrongSettings,
            // A home folder on a network can be slow for a while.
            io::ErrorKind::TimedOut => StoreFault::Io,
            _ => return Ok(None),
        };
        let text = format!("{} cannot be read: {error}", shown_path(&file));
        Err(PostgresError::advised(
            fault,
            "check the password file",
            text,
        ))
    })
}

/// Says what the file has to do with a refused login. `None` if the user has no such file.
pub(crate) fn explain(file: Option<&str>, host: &Host) -> Option<String> {
    let file = file
        .map(PathBuf::from)
        .or_else(|| default_file().filter(|file| file.exists()))?;
    Some(match read(&file, host) {
        Ok(_) => format!("the password comes from {}", shown_path(&file)),
        Err(why) => format!("{} gives no password: {why}", shown_path(&file)),
    })
}

fn read(file: &Path, host: &Host) -> io::Result<String> {
    // As in libpq, a file that others can read is ignored.
    #[cfg(unix)]
    if std::os::unix::fs::MetadataExt::mode(&file.metadata()?) & 0o077 != 0 {
        return Err(io::Error::other("it needs mode 600"));
    }
    let own_name = env::var("USER").or_else(|_| env::var("LOGNAME")).ok();
    let user = host
        .config
        .get_user()
        .or(own_name.as_deref())
        .unwrap_or_default();
    let port = host.port.to_string();
    let database = host.config.get_dbname().unwrap_or(user);
    let text = decode_text(&LIMITS.read_file(file)?);
    let find_for = |name| find(&text, [name, &port, database, user]);
    let mut password = find_for(&host.name);
    if password.is_none() && host.is_socket() {
        password = find_for("localhost");
    }
    password.ok_or_else(|| io::Error::other("no line matches"))
}

fn default_file() -> Option<PathBuf> {
    if cfg!(windows) {
        return Some(Path::new(&env::var_os("APPDATA")?).join("postgresql/pgpass.conf"));
    }
    Some(env::home_dir()?.join(".pgpass"))
}

/// Returns the password of the first line that matches. `*` matches everything, and a backslash
/// escapes the next character.
fn find(text: &str, wanted: [&str; 4]) -> Option<String> {
    text.lines()
        .filter(|line| !line.starts_with('#'))
        .find_map(|line| {
            let mut fields = vec![String::new()];
            let mut chars = line.chars();
            while let Some(c) = chars.next() {
                match c {
                    ':' => fields.push(String::new()),
                    '\\' => fields.last_mut()?.extend(chars.next()),
                    c => fields.last_mut()?.push(c),
                }
            }
            let matches = fields
                .iter()
                .zip(wanted)
                .all(|(field, wanted)| field == "*" || field == wanted);
            if !matches {
                return None;
            }
            fields.into_iter().nth(4)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_matching_line_gives_the_password() {
        let text = "#db:5432:shop:app:comment\ndb:5432\ndb:5433:*:*:other\r\n\\:\\:1:*:shop:app:a\\:b\\\\\r\n*:*:*:app:last";
        let password = |host, user| find(text, [host, "5432", "shop", user]);
        assert_eq!(password("::1", "app").as_deref(), Some("a:b\\"));
        assert_eq!(password("db", "app").as_deref(), Some("last"));
        assert_eq!(password("db", "nobody"), None);
    }
}
