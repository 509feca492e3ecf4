//! Every connection of a store passes this gate before it logs in, so all follow one policy.

use std::fs;
use std::future::poll_fn;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};

use futures_util::future::select;
use tenure_core::error::{ConnectionFault, StoreFault};
use tenure_core::time::Tick;

use super::denials::Denials;
use super::engine_trait::StoreError;
use crate::config::Config;
use crate::credentials::logins::{Logins, NoLogin};
use crate::credentials::value::Login;
use crate::debug::opaque_debug;
use crate::url::{DatabaseUrl, kinds};

/// After this time without an answer of the provider, a connection uses the last credentials.
const BRIEF_WAIT: Duration = Duration::from_millis(100);
/// The name under which the policy records failures of TLS. They lock no account, so they are
/// recorded apart, and delay no login.
const TLS: &str = "tls";

/// The logins of one client. Pass it to [`open_with_logins`](crate::internal::open_with_logins).
#[derive(Clone)]
pub struct LoginGate {
    pub(super) logins: Logins,
    has_provider: bool,
    url: Arc<DatabaseUrl>,
    created_at: Instant,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    unreported: Option<(ConnectionFault, Box<str>)>,
    denials: Denials,
}

/// The permission to log in once.
pub struct LoginAttempt {
    gate: LoginGate,
    login: Login,
    /// A hash of the files. The policy takes it for a server, so changed files are tried at once.
    files: String,
}

opaque_debug! { LoginGate }
opaque_debug! { LoginAttempt }

impl LoginGate {
    /// `url` is the database of `config`.
    pub fn new(config: &Config, url: &DatabaseUrl) -> LoginGate {
        LoginGate {
            logins: Logins::new(config.provider.clone()).inherit(config.succession.as_ref()),
            has_provider: config.provider.is_some(),
            url: Arc::new(url.clone()),
            created_at: Instant::now(),
            state: Arc::default(),
        }
    }

    /// Returns whether a provider replaces the login of the URL.
    pub fn has_provider(&self) -> bool {
        self.has_provider
    }

    /// Gets the credentials for a connection that must be open within `timeout`.
    ///
    /// # Errors
    /// Fails if there are none, or if it is too early to repeat refused ones.
    pub fn begin(&self, timeout: Duration) -> Result<LoginAttempt, StoreError> {
        self.begin_with(timeout, ())
    }

    /// Like [`begin`](Self::begin), for a store that has read `passwords` from a file of its own.
    ///
    /// # Errors
    /// Same as `begin`.
    pub fn begin_with(
        &self,
        timeout: Duration,
        passwords: impl Hash,
    ) -> Result<LoginAttempt, StoreError> {
        let (ticket, (sender, woken)) = (self.logins.ask(), mpsc::channel());
        let waker = Waker::from(Arc::new(Signal(sender)));
        let cx = &mut Context::from_waker(&waker);
        if self.logins.poll_answer(ticket, cx).is_pending() {
            let brief = self.logins.newest().map(|_| BRIEF_WAIT.min(timeout / 8));
            let _ = woken.recv_timeout(brief.unwrap_or(timeout));
        }
        self.choose(passwords)
    }

    /// Like [`begin`](Self::begin), but does not block.
    ///
    /// # Errors
    /// Same as `begin`.
    pub async fn begin_async<F: Future>(
        &self,
        sleep: impl FnOnce(Duration) -> F,
    ) -> Result<LoginAttempt, StoreError> {
        let ticket = self.logins.ask();
        let answer = poll_fn(|cx| self.logins.poll_answer(ticket, cx));
        if self.logins.newest().is_some() {
            select(answer, pin!(sleep(BRIEF_WAIT))).await;
        } else {
            answer.await;
        }
        self.choose(())
    }

    fn choose(&self, passwords: impl Hash) -> Result<LoginAttempt, StoreError> {
        let mut hasher = DefaultHasher::new();
        passwords.hash(&mut hasher);
        for file in self.certificate_files() {
            fs::read(file).ok().hash(&mut hasher);
        }
        let files = hasher.finish().to_string();
        let login = self
            .logins
            .choose(self.now(), &files)
            .map_err(|why| match why {
                NoLogin::Missing(text) => {
                    let text = format!("check the source of the credentials; {text}");
                    self.state().unreported =
                        Some((ConnectionFault::NoCredentials, (*text).into()));
                    StoreError::new(StoreFault::Io, text)
                }
                NoLogin::Refused { text, is_temporary } => {
                    StoreError::new(self.report(StoreFault::Denied, &text, is_temporary), text)
                }
            })?;
        let attempt = LoginAttempt {
            gate: self.clone(),
            login,
            files,
        };
        let user_selects_database = [kinds::POSTGRES, kinds::SQLSERVER].contains(&self.url.kind())
            && self.url.setting("database").is_none();
        if user_selects_database && attempt.user() != self.url.setting("user") {
            let text = "name the database in the URL; another user could get another one, with other locks";
            return Err(StoreError::new(StoreFault::WrongSettings, text));
        }
        Ok(attempt)
    }

    fn certificate_files(&self) -> impl Iterator<Item = PathBuf> {
        let path = |name| self.url.setting(name).map(Path::new);
        let wallet = path("wallet").map(|folder| folder.join("ewallet.pem"));
        let pair = [path("cert"), path("key")].into_iter().flatten();
        pair.map(PathBuf::from).chain(wallet)
    }

    /// Keeps a refusal for the observers. Returns the fault for the store's error.
    fn report(&self, fault: StoreFault, text: &str, is_temporary: bool) -> StoreFault {
        let (reported, fault) = match is_temporary {
            true => (ConnectionFault::LoginRefused, StoreFault::Io),
            false => (ConnectionFault::Store(fault), fault),
        };
        self.state().unreported = Some((reported, text.into()));
        fault
    }

    /// Returns why a login has failed since the last call, on whichever connection.
    pub(super) fn take_failure(&self) -> Option<(ConnectionFault, Box<str>)> {
        self.state().unreported.take()
    }

    /// Handles a denied command. Returns whether to repeat it after a new login.
    pub(super) fn handle_denial(&self) -> bool {
        // The driver for etcd connects again by itself, with the certificate that it has.
        let can_change = self.has_provider || self.certificate_files().next().is_some();
        can_change && self.state().denials.handle_denial(self.now())
    }

    fn now(&self) -> Tick {
        Tick::from_duration(self.created_at.elapsed())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LoginAttempt {
    /// Returns the user.
    pub fn user(&self) -> Option<&str> {
        let provided = self.login.0.as_ref().and_then(|it| it.user.as_deref());
        provided.or(self.gate.url.setting("user"))
    }

    /// Returns the user, for a store that has no default.
    ///
    /// # Errors
    /// Fails if there is none.
    pub fn required_user(&self) -> Result<&str, StoreError> {
        let text = "add a user to the URL or to the credentials";
        self.user()
            .ok_or_else(|| StoreError::new(StoreFault::WrongSettings, text))
    }

    /// Returns the password or the token.
    pub fn secret(&self) -> Option<&[u8]> {
        let provided = self.login.0.as_ref().map(|it| it.secret.as_bytes());
        provided.or(self.gate.url.password())
    }

    /// Returns whether the secret is a token.
    pub fn is_token(&self) -> bool {
        self.login.0.as_ref().is_some_and(|it| it.is_token)
    }

    /// Records that the server has let the client in.
    pub fn handle_success(&self) {
        let gate = &self.gate;
        gate.logins.handle_accepted(&self.files, &self.login);
        gate.logins.handle_accepted(TLS, &Login(None));
        gate.state().denials.handle_login(gate.now(), self.user());
    }

    /// Records why the client has not got in. Returns the fault for the store's error.
    #[must_use]
    pub fn handle_failure(&self, fault: StoreFault, text: &str) -> StoreFault {
        let gate = &self.gate;
        let (name, login) = match fault {
            StoreFault::Denied => (&*self.files, &self.login),
            // A certificate and its key are not replaced at the same instant.
            StoreFault::WrongSettings if gate.certificate_files().next().is_some() => {
                (TLS, &Login(None))
            }
            _ => return fault,
        };
        let is_temporary = gate.logins.handle_refused(gate.now(), name, login, text);
        gate.report(fault, text, is_temporary)
    }

    /// Records a success or a failure.
    ///
    /// # Errors
    /// Returns the error in `result`, which may have become temporary.
    pub fn finish<T>(&self, mut result: Result<T, StoreError>) -> Result<T, StoreError> {
        match &mut result {
            Ok(_) => self.handle_success(),
            Err(error) => error.fault = self.handle_failure(error.fault, &error.text),
        }
        result
    }
}

struct Signal(mpsc::Sender<()>);

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        let _ = self.0.send(());
    }
}
