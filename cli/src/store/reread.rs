//! Reads the store file again, to follow its login.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use tenure::{Config, Credentials};
use tenure_client::internal::{describe_servers, login_of_url, password_from_url};

use super::password::FILE_VALIDITY;
use super::setting::{StoreSource, read_url};

/// Makes the clients of `config` take their login from the URL in `file`, and nothing else.
/// `newest_url` gets each URL that still selects the same locks.
pub(super) fn follow_login(
    config: Config,
    file: PathBuf,
    newest_url: Arc<Mutex<String>>,
) -> Config {
    let first = config.clone();
    let source = StoreSource::File(file.clone());
    // The first call cannot fail, even if the file is being replaced.
    let already_read = Mutex::new(login(&first, &first));
    config.blocking_credentials(move || {
        if let Some(login) = already_read.lock().ok().and_then(|mut it| it.take()) {
            return Ok(login);
        }
        let url = read_url(&file).map_err(|error| error.text)?;
        let now = Config::from_url(&url).map_err(|error| format!("{source}: {error}"))?;
        if server(&now) != server(&first) {
            return Err(format!(
                "{source} names another server; before you restart, see docs/stores.md#moving-locks"
            )
            .into());
        }
        let login = login(&now, &first)
            .ok_or_else(|| format!("{source} has no password for this store"))?;
        if now.describe() == first.describe() {
            *newest_url.lock().unwrap_or_else(PoisonError::into_inner) = url;
        }
        Ok(login)
    })
}

/// Describes where a password for `config` is meant to go.
fn server(config: &Config) -> (Option<String>, Option<&str>) {
    match config.database() {
        Some(url) => (Some(url.to_string()), url.setting("hostaddr")),
        None => (describe_servers(config), None),
    }
}

/// Returns the login of `now`, for a client that has started with `first`.
fn login(now: &Config, first: &Config) -> Option<Credentials> {
    if now.store_kind() != first.store_kind() {
        return None;
    }
    let (user, password) = login_of_url(now)?;
    let credentials = password_from_url(password).valid_for(FILE_VALIDITY);
    Some(match (user, login_of_url(first)) {
        (Some(user), _) => credentials.user(user),
        (None, Some((Some(_), _))) if now.endpoint().is_some() => credentials.user("default"),
        (None, _) => credentials,
    })
}
