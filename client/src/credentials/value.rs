//! [`Credentials`]: what a provider returns.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// A password or a token, and its user. See [`Config::credentials`](crate::Config::credentials).
///
/// ```
/// # use {std::time::Duration, tenure_client::Credentials};
/// let credentials = Credentials::token("s3cret").user("app").valid_for(Duration::from_secs(900));
/// assert!(!format!("{credentials:?}").contains("s3cret"));
/// ```
#[derive(Clone)]
#[must_use]
#[non_exhaustive]
pub struct Credentials {
    pub(crate) user: Option<Arc<str>>,
    pub(crate) secret: Arc<str>,
    pub(crate) is_token: bool,
    /// Whether the secret is the password of a URL that has been read again.
    pub(crate) is_from_url: bool,
    pub(crate) valid_for: Option<Duration>,
}

impl Credentials {
    /// Returns credentials with a password.
    pub fn password(password: impl Into<String>) -> Credentials {
        Credentials {
            user: None,
            secret: password.into().into(),
            is_token: false,
            is_from_url: false,
            valid_for: None,
        }
    }

    /// Returns credentials with an access token. If the store does not support tokens, the client
    /// sends it as the password.
    pub fn token(token: impl Into<String>) -> Credentials {
        Credentials {
            is_token: true,
            ..Credentials::password(token)
        }
    }

    /// Sets the user. Default: the user of the URL.
    pub fn user(mut self, user: impl Into<String>) -> Credentials {
        self.user = Some(user.into().into());
        self
    }

    /// Sets how much longer these credentials are valid. The client asks for new ones after half of
    /// this time. By default, it asks only when it connects.
    pub fn valid_for(mut self, time: Duration) -> Credentials {
        self.valid_for = Some(time);
        self
    }

    pub(crate) fn is_same_login(&self, other: &Credentials) -> bool {
        (&self.user, &self.secret, self.is_token) == (&other.user, &other.secret, other.is_token)
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_token { "token" } else { "password" };
        f.debug_struct("Credentials")
            .field("user", &self.user)
            .field(kind, &"<hidden>")
            .field("valid_for", &self.valid_for)
            .finish()
    }
}

/// What a connection logs in with. `None` stands for the login of the URL.
#[derive(Clone, Debug)]
pub(crate) struct Login(pub(crate) Option<Credentials>);

impl Login {
    /// Returns the user, or `None` if the URL's user applies.
    pub(crate) fn user(&self) -> Option<&str> {
        self.0.as_ref()?.user.as_deref()
    }
}

impl PartialEq for Login {
    fn eq(&self, other: &Login) -> bool {
        match (&self.0, &other.0) {
            (Some(own), Some(other)) => own.is_same_login(other),
            (own, other) => own.is_none() && other.is_none(),
        }
    }
}
