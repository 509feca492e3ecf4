//! Keeps passwords on the command line out of `ps` and out of messages.

use std::env;
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::OnceLock;

use tenure::Config;
use tenure_client::internal::login_of_url;

use crate::text::escape_unprintable;

/// Has the value of `--store` after [`hide_store`]. The job does not get it.
pub(crate) const VARIABLE: &str = "TENURE_PRIVATE_STORE";
/// What stands in the place of a secret.
const HIDDEN: &str = "***";
/// The ends of the names of parameters with a secret.
const SECRET_KEYS: [&str; 6] = ["password", "pwd", "psw", "auth", "token", "secret"];

/// The names of locks on the command line.
static NAMES: OnceLock<Vec<String>> = OnceLock::new();

pub(crate) fn set_names(names: Vec<String>) {
    let _ = NAMES.set(names);
}

/// If the value of `--store` has a password, starts this program again with the value in a
/// variable. Returns if there is none, or if the system refuses that.
pub(crate) fn hide_store(arguments: &[OsString], url: &str) {
    let has_login = || Config::from_url(url).is_ok_and(|it| login_of_url(&it).is_some());
    if !(has_password(url) || url.contains('@') && has_login()) {
        return;
    }

    // Later words can be the same, but belong to the job.
    let mut arguments = arguments.to_vec();
    let joined = format!("--store={url}");
    for at in 1..arguments.len() {
        if arguments[at] == *joined {
            arguments[at] = format!("--store={HIDDEN}").into();
        } else if arguments[at - 1] == "--store" && arguments[at] == url {
            arguments[at] = HIDDEN.into();
        } else {
            continue;
        }
        // With `/proc/self/exe` as its path, the process would be named `exe`.
        if let Ok(program) = env::current_exe() {
            let mut command = Command::new(program);
            command.arg0(&arguments[0]).args(&arguments[1..]);
            let _ = command.env(VARIABLE, url).exec();
        }
        return;
    }
}

/// Returns the value that `--store` had before [`hide_store`].
pub(crate) fn revealed(value: &str) -> String {
    let hidden = env::var(VARIABLE).ok().filter(|_| value == HIDDEN);
    hidden.unwrap_or_else(|| value.to_owned())
}

/// Replaces each argument with a password that a message quotes, such as a URL in the wrong place.
pub(crate) fn hide_passwords(message: &str) -> String {
    let mut message = message.to_owned();
    for argument in env::args_os() {
        let word = argument.to_string_lossy();
        let option = word.split_once('=').filter(|_| word.starts_with("--"));
        let value = option.map_or(&*word, |(_, value)| value);
        let is_name = NAMES
            .get()
            .is_some_and(|all| all.iter().any(|it| it == value));
        if has_password(value) && (!is_name || is_secret_name(value)) {
            let escaped = escape_unprintable(argument.as_encoded_bytes());
            message = message.replace(value, HIDDEN).replace(&escaped, HIDDEN);
        }
    }
    message
}

/// Replaces a URL with a password that stands in the place of a name, also in JSON.
pub(crate) fn hide_secret_names(output: &str) -> String {
    let mut output = output.to_owned();
    for name in NAMES
        .get()
        .into_iter()
        .flatten()
        .filter(|it| is_secret_name(it))
    {
        let quoted = serde_json::Value::from(&**name).to_string();
        output = output.replace(&quoted[1..quoted.len() - 1], HIDDEN);
        output = output.replace(&escape_unprintable(name.as_bytes()), HIDDEN);
    }
    output
}

/// A name needs more evidence than other words, because `ssh://git@host` and `refresh-token=web1`
/// are good names.
fn is_secret_name(name: &str) -> bool {
    let login = name.rsplit_once('@').and_then(|it| it.0.split_once("://"));
    // In `docker://host:5000/app@sha256:ab`, the colon leads a port. A password can have a slash too.
    let has_secret = |login: &str| match login.split_once('/') {
        Some((host, _)) => (host.rsplit_once(':')).is_some_and(|it| it.1.parse::<u16>().is_err()),
        None => login.contains(':'),
    };
    let has_key = ["password=", "pwd="]
        .iter()
        .any(|it| name.to_ascii_lowercase().contains(it));
    has_password(name)
        && (has_key || login.is_some_and(|it| has_secret(it.1)) || Config::from_url(name).is_ok())
}

/// Judges by the looks, because a URL with a mistake has a password too.
fn has_password(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    let mut keys = text.rsplit('=').skip(1).map(str::trim_end);
    let has_key = keys.any(|key| SECRET_KEYS.iter().any(|it| key.ends_with(it)));
    let has_login =
        text.rsplit_once('@')
            .is_some_and(|(before, _)| match before.split_once("://") {
                Some((_, login)) => login.contains(':') || !login.contains('/'),
                None => before.starts_with("jdbc:"),
            });
    has_key || has_login
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_told_from_names_and_paths() {
        for text in [
            "redis://:a/b@db1",
            "redis://secret@db1",
            "redis+sentinel://a/m?sentinel_password=a",
            "Server=db1; PWD = a",
            "host=db1 password=a",
            "jdbc:oracle:thin:app/a@db1",
        ] {
            assert!(has_password(text), "{text}");
        }
        for text in [
            "redis://db1:6379/",
            "mail:ann@example.com",
            "https://example.com/@ann",
            "reset-password",
            "job=password",
        ] {
            assert!(!has_password(text), "{text}");
        }
    }

    #[test]
    fn port_in_a_name_is_no_password() {
        assert!(is_secret_name("amqp://app:a/b@host"));
        assert!(!is_secret_name("docker://host:5000/app@sha256:ab"));
        assert!(!is_secret_name("docker://host/app:1.2@sha256:ab"));
        assert!(!is_secret_name("ssh://git@host:22/repo@v1"));
    }
}
