//! Takes the login from a password file or a password command.

use std::ffi::OsString;
use std::path::{self, PathBuf};
use std::time::Duration;
use std::{env, fmt};

use serde_json::Value;
use tenure::{Config, Credentials};
use tenure_client::internal::{self, InputLimits, decode_text};

use super::password_command;
use super::setting::StoreArgs;
use crate::exit::ExitError;
use crate::text::shown_path;

const FILE_VARIABLE: &str = "TENURE_PASSWORD_FILE";
pub(super) const VARIABLES: [&str; 2] = [FILE_VARIABLE, password_command::VARIABLE];

/// The client reads a file again after half of this time.
pub(super) const FILE_VALIDITY: Duration = Duration::from_secs(10);
/// The same for a command. The tokens of AWS last 15 minutes.
const COMMAND_VALIDITY: Duration = Duration::from_mins(10);
/// The time that a command gets, unless the connect timeout is longer.
const COMMAND_TIME: Duration = Duration::from_secs(30);
const MAX_KIB: u64 = 64;

/// Where the password comes from. A command can contain a secret, so it is never printed.
#[derive(Clone)]
pub(super) enum PasswordSource {
    File(PathBuf),
    Command(OsString),
}

impl PasswordSource {
    /// Returns the source that the options name, or else the variables.
    pub(super) fn find(args: &StoreArgs, config: &Config) -> Result<Option<Self>, ExitError> {
        let has_login = !matches!(config.store_kind(), "sqlite" | "kubernetes");
        // The variables are meant for another store than one that comes with its own password.
        let has_own = args.store.is_some()
            && internal::login_of_url(config).is_some_and(|(_, password)| !password.is_empty());
        let values = match [args.password_file.clone(), args.password_command.clone()] {
            [None, None] if has_login && !has_own => VARIABLES.map(env::var_os),
            options => options,
        };
        Err(ExitError::usage(match values {
            [None, None] => return Ok(None),
            _ if !has_login => "this store takes no password; check which store is selected",
            [Some(_), Some(_)] => "both a password file and a password command are set; keep one",
            [Some(value), _] | [_, Some(value)] if value.is_empty() => {
                "the password file or password command is set to an empty text; correct or unset it"
            }
            [Some(file), None] => {
                let file = path::absolute(&file).unwrap_or_else(|_| file.into());
                return Ok(Some(Self::File(file)));
            }
            [None, Some(command)] => return Ok(Some(Self::Command(command))),
        }))
    }

    /// Makes the clients of `config` take their login from here. A wrong file fails at once.
    pub(super) fn apply(self, config: Config) -> Result<Config, ExitError> {
        let timeout = internal::connect_timeout(&config);
        if let Self::File(path) = &self {
            let first = self.read(timeout).map_err(ExitError::usage)?;
            // A pipe can be read only once.
            if !path.is_file() {
                return Ok(config.blocking_credentials(move || Ok(first.clone())));
            }
        }
        Ok(config.blocking_credentials(move || Ok(self.read(timeout)?)))
    }

    /// Returns the variable that gives this source to another `tenure`.
    pub(super) fn variable(&self) -> (&'static str, OsString) {
        match self {
            Self::File(path) => (FILE_VARIABLE, path.into()),
            Self::Command(command) => (password_command::VARIABLE, command.clone()),
        }
    }

    fn read(&self, timeout: Duration) -> Result<Credentials, String> {
        let limits = |time| InputLimits { kib: MAX_KIB, time };
        let (bytes, validity) = match self {
            Self::File(path) => (limits(timeout).read_file(path), FILE_VALIDITY),
            Self::Command(command) => {
                let output = password_command::run(command, limits(timeout.max(COMMAND_TIME)));
                (output, COMMAND_VALIDITY)
            }
        };
        let bytes = bytes.map_err(|error| format!("{self}: {error}"))?;
        parse(decode_text(&bytes).trim(), validity).map_err(|why| format!("{self}: {why}"))
    }
}

/// Parses a password on one line, or a JSON object.
fn parse(text: &str, validity: Duration) -> Result<Credentials, &'static str> {
    let after_brace = text.strip_prefix('{').map(str::trim_start);
    Err(match text {
        "" => "no password",
        _ if text.contains(['\0', char::REPLACEMENT_CHARACTER]) => "not valid text; use UTF-8",
        _ if after_brace.is_some_and(|rest| rest.starts_with('"')) => {
            return parse_json(text, validity).ok_or(
                "not valid JSON with a text in `password` or `token`, and optionally `username` \
                 and `expires_in`",
            );
        }
        _ if text.contains(['\n', '\r']) => "more than one line; keep only the password",
        _ => return Ok(Credentials::password(text).valid_for(validity)),
    })
}

fn parse_json(text: &str, validity: Duration) -> Option<Credentials> {
    let object: Value = serde_json::from_str(text).ok()?;
    let mut credentials = match (object["password"].as_str(), object["token"].as_str()) {
        (Some(password), None) => Credentials::password(password),
        (None, Some(token)) => Credentials::token(token),
        _ => return None,
    };
    if let Some(user) = object.get("username").or(object.get("user")) {
        credentials = credentials.user(user.as_str()?);
    }
    // Some services give the seconds as a text, and scripts often compute a fraction.
    let seconds: f64 = match &object["expires_in"] {
        Value::Null => f64::INFINITY,
        Value::String(text) => text.parse().ok()?,
        number => number.as_f64()?,
    };
    let lifetime = Duration::try_from_secs_f64(seconds.min(validity.as_secs_f64()));
    Some(credentials.valid_for(lifetime.ok()?))
}

impl fmt::Display for PasswordSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "the password file {}", shown_path(path)),
            Self::Command(_) => f.write_str("the password command"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lifetime_can_be_a_text_a_fraction_or_null() {
        let hour = Duration::from_hours(1);
        for (lifetime, ms) in [
            ("3599", Some(3_599_000)),
            (r#""3599""#, Some(3_599_000)),
            ("3599.5", Some(3_599_500)),
            ("null", Some(3_600_000)),
            ("18446744073709551615", Some(3_600_000)),
            ("-1", None),
            (r#""soon""#, None),
            ("true", None),
        ] {
            let text = format!(r#"{{"password": "a", "expires_in": {lifetime}}}"#);
            let login = |ms| Credentials::password("a").valid_for(Duration::from_millis(ms));
            let found = format!("{:?}", parse(&text, hour).ok());
            assert_eq!(found, format!("{:?}", ms.map(login)), "{lifetime}");
        }
    }
}
