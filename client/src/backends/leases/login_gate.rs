//! Every connection of a store passes this gate before it logs in, so all follow one policy.

use std::future::poll_fn;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::mem::take;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};

use futures_util::future::select;
use tenure_core::error::{ConnectionFault, StoreFault};
use tenure_core::store::ErrorText;
use tenure_core::time::Tick;

use crate::config::Config;
use crate::credentials::logins::{Logins, NoLogin, user_is_fixed};
use crate::credentials::refusals::Schedule;
use crate::credentials::value::Login;
use crate::os::input::InputLimits;
use crate::types::debug::opaque_debug;
use crate::types::patience::GRACE;
use crate::types::store_error::StoreError;
use crate::url::{DatabaseUrl, kinds};

/// The time between two calls of the provider while no server answers.
const OUTAGE_PAUSE: Duration = Duration::from_secs(30);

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
    unreported: Option<(ConnectionFault, ErrorText)>,
    /// The timeout of the last attempt to open the store.
    timeout: Duration,
    /// The user of the last login.
    user: Option<String>,
    /// Until when that user may still lack its rights, because it replaces another one.
    is_new_until: Option<Tick>,
    /// Whether a denied command has asked for a new login.
    awaits_proof: bool,
    /// When that login has shown that the user still exists.
    proven_at: Option<Tick>,
    /// When the provider was asked, unless a server has judged a login since.
    asked_at: Option<Tick>,
}

/// The permission to log in once.
pub struct LoginAttempt {
    gate: LoginGate,
    login: Login,
    /// A hash of the host and the files, so changed files are tried at once.
    server: String,
    may_lock: AtomicBool,
}

opaque_debug! { LoginGate }
opaque_debug! { LoginAttempt }

impl LoginGate {
    /// `url` is the database of `config`.
    pub fn new(config: &Config, url: &DatabaseUrl) -> LoginGate {
        let mut logins = Logins::new(config.provider.clone(), config.login_retry);
        if [kinds::POSTGRES, kinds::SQLSERVER].contains(&url.kind())
            && url.setting("database").is_none()
        {
            logins.fixed_user = Some(url.setting("user").unwrap_or_default().into());
        }
        LoginGate {
            logins: logins.inherit(config.succession.as_ref()),
            has_provider: config.provider.is_some(),
            url: Arc::new(url.clone()),
            created_at: Instant::now(),
            state: Arc::new(Mutex::new(State {
                timeout: config.timeouts.connect,
                ..State::default()
            })),
        }
    }

    /// Returns whether a provider replaces the login of the URL.
    pub fn has_provider(&self) -> bool {
        self.has_provider
    }

    /// Returns whether a server has ever let this client in.
    pub fn has_logged_in(&self) -> bool {
        self.logins.has_logged_in()
    }

    /// Gets the credentials for a connection that must be open within `timeout`.
    ///
    /// # Errors
    /// Fails if there are none, or if it is too early to repeat refused ones.
    pub fn begin(&self, timeout: Duration) -> Result<LoginAttempt, StoreError> {
        self.wait_for_provider(timeout);
        self.choose((), timeout)
    }

    /// Like [`begin`](Self::begin), for a store that asks several hosts at once. A refusal delays
    /// only its own host. Each item names a host, and any password that the store has read for it.
    pub fn begin_on_each(
        &self,
        timeout: Duration,
        hosts: impl Iterator<Item = impl Hash>,
    ) -> Vec<Result<LoginAttempt, StoreError>> {
        self.wait_for_provider(timeout);
        hosts.map(|host| self.choose(host, timeout)).collect()
    }

    /// Sets the timeout for [`begin_async`](Self::begin_async).
    pub(super) fn set_timeout(&self, timeout: Duration) {
        self.state().timeout = timeout;
    }

    fn wait_for_provider(&self, timeout: Duration) {
        let ticket = self.ask();
        let (sender, woken) = mpsc::channel();
        let waker = Waker::from(Arc::new(Signal(sender)));
        let cx = &mut Context::from_waker(&waker);
        if self.logins.poll_answer(ticket, cx).is_pending() {
            let _ = woken.recv_timeout(self.logins.time_for_answer(timeout));
        }
    }

    /// Like [`begin`](Self::begin), but does not block.
    ///
    /// # Errors
    /// Same as `begin`.
    pub async fn begin_async<F: Future>(
        &self,
        sleep: impl FnOnce(Duration) -> F,
    ) -> Result<LoginAttempt, StoreError> {
        let timeout = self.state().timeout;
        let ticket = self.ask();
        let answer = poll_fn(|cx| self.logins.poll_answer(ticket, cx));
        if self.logins.newest().is_some() {
            select(answer, pin!(sleep(self.logins.time_for_answer(timeout)))).await;
        } else {
            answer.await;
        }
        self.choose((), timeout)
    }

    /// Requests a call to the provider, but rarely during an outage. Returns a ticket for its
    /// answer.
    fn ask(&self) -> u64 {
        // Kubernetes asks only if it needs a new token.
        let may_skip = self.url.kind() != kinds::KUBERNETES && self.logins.newest().is_some();
        let now = self.now();
        let asked_at = self.state().asked_at;
        if may_skip && asked_at.is_some_and(|at| now < at + OUTAGE_PAUSE) {
            // Any earlier answer will do.
            return 0;
        }
        self.state().asked_at = Some(now);
        self.logins.ask()
    }

    fn choose(&self, host: impl Hash, timeout: Duration) -> Result<LoginAttempt, StoreError> {
        let mut hasher = DefaultHasher::new();
        host.hash(&mut hasher);
        for file in self.certificate_files() {
            InputLimits {
                time: timeout,
                ..InputLimits::FILE
            }
            .read_file(&file)
            .ok()
            .hash(&mut hasher);
        }
        let server = hasher.finish().to_string();
        let login = self
            .logins
            .choose(self.now(), &server, timeout)
            .map_err(|why| match why {
                NoLogin::Missing(text) => {
                    let advice = "check the source of the credentials";
                    let error = StoreError::advised(StoreFault::Io, advice, text);
                    self.state().unreported =
                        Some((ConnectionFault::NoCredentials, error.whole_text()));
                    error
                }
                NoLogin::Refused {
                    refusal,
                    is_temporary,
                } => {
                    let fault = self.report(&refusal, is_temporary);
                    refusal.with_fault(fault).with_maybe_executed(false)
                }
            })?;
        let attempt = LoginAttempt {
            gate: self.clone(),
            login,
            server,
            may_lock: AtomicBool::new(false),
        };
        if self.logins.changes_fixed_user(attempt.user()) {
            return Err(user_is_fixed());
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
    fn report(&self, refusal: &StoreError, is_temporary: bool) -> StoreFault {
        let fault = refusal.fault;
        let reported = if is_temporary {
            ConnectionFault::LoginRefused
        } else {
            ConnectionFault::Store(fault)
        };
        let mut state = self.state();
        state.unreported = Some((reported, refusal.whole_text()));
        state.asked_at = None;
        if is_temporary { StoreFault::Io } else { fault }
    }

    /// Returns why a login has failed since the last call, on whichever connection.
    pub fn take_failure(&self) -> Option<(ConnectionFault, ErrorText)> {
        self.state().unreported.take()
    }

    /// Returns whether a later connection can have another login than this one.
    pub(super) fn can_change(&self) -> bool {
        self.has_provider || self.certificate_files().next().is_some()
    }

    /// Handles a command that was denied with `fault`. Returns the fault to act on.
    ///
    /// A user who is dropped keeps the open connections, but loses the rights. Only a new login
    /// shows whether the user is gone, or just lacks a right.
    pub(super) fn handle_denial(&self, fault: StoreFault) -> StoreFault {
        let now = self.now();
        let mut state = self.state();
        if state.proven_at.is_none_or(|at| now >= at + GRACE) {
            state.awaits_proof = true;
            return StoreFault::Io;
        }
        if fault == StoreFault::Denied && Some(now) < state.is_new_until {
            return StoreFault::Busy;
        }
        fault
    }

    /// For a store that logs in with each request: records that one was accepted.
    pub fn handle_accepted_request(&self) {
        self.logins.handle_connected();
    }

    /// For such a store: records that a request was refused, whatever it asked for. Returns whether
    /// that is temporary. Before the first success, only a server that `is_starting` gets time.
    pub fn handle_refused_request(&self, is_starting: bool) -> bool {
        self.logins.handle_refused_request(self.now())
            && (is_starting || self.logins.has_logged_in())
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
        self.login.user().or(self.gate.url.setting("user"))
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

    /// Returns whether the secret is the password of a URL.
    pub fn is_from_url(&self) -> bool {
        self.login.0.as_ref().is_none_or(|it| it.is_from_url)
    }

    /// Returns whether the secret is a token.
    pub fn is_token(&self) -> bool {
        self.login.0.as_ref().is_some_and(|it| it.is_token)
    }

    /// Records that the server has let the client in.
    pub fn handle_success(&self) {
        let gate = &self.gate;
        gate.logins.handle_accepted(&self.server, &self.login);
        gate.logins.handle_connected();
        self.handle_right_password();
    }

    /// Records that the password is right. Returns whether the user may still get more rights.
    pub fn handle_right_password(&self) -> bool {
        let now = self.gate.now();
        let mut state = self.gate.state();
        state.asked_at = None;
        let is_proof = take(&mut state.awaits_proof);
        if state.user.as_deref() != self.user() {
            state.is_new_until = state.user.is_some().then(|| now + GRACE);
            state.user = self.user().map(str::to_owned);
            state.proven_at = None;
        } else if is_proof {
            state.proven_at = Some(now);
        }
        Some(now) < state.is_new_until
    }

    /// Notes that the coming refusal is about the password, on a server that can lock the account.
    /// Also call this for a wrong setting whose retries can make the server block this host.
    pub fn note_risk_of_lockout(&self) {
        self.may_lock.store(true, Ordering::Relaxed);
    }

    /// Records that a host has let the client in, which the client may not use.
    pub fn handle_known_login(&self) {
        self.gate.logins.handle_known(&self.server, &self.login);
    }

    /// Records why the client has not got in. Returns the fault for the store's error.
    #[must_use]
    pub fn handle_failure(&self, error: &StoreError) -> StoreFault {
        let fault = error.fault;
        let gate = &self.gate;
        let may_lock = self.may_lock.load(Ordering::Relaxed);
        let is_refusal = match fault {
            StoreFault::Denied => true,
            // A proxy has its own errors for a server that is away.
            StoreFault::Unknown => gate.logins.has_logged_in(),
            // Settings that have worked can work again: a restore may be replacing the database.
            StoreFault::WrongSettings if gate.logins.has_logged_in() && !may_lock => true,
            // A certificate and its key are not replaced at the same instant.
            StoreFault::WrongSettings => gate.certificate_files().next().is_some(),
            _ => false,
        };
        if !is_refusal {
            return fault;
        }
        let schedule = if may_lock && fault != StoreFault::WrongSettings {
            Schedule::Slow
        } else {
            Schedule::Quick
        };
        let refusal = error.clone();
        let is_temporary =
            (gate.logins).handle_refused(gate.now(), &self.server, &self.login, refusal, schedule);
        gate.report(error, is_temporary)
    }

    /// Records a success or a failure.
    ///
    /// # Errors
    /// Returns the error in `result`, which may have become temporary.
    pub fn finish<T>(&self, mut result: Result<T, StoreError>) -> Result<T, StoreError> {
        match &mut result {
            Ok(_) => self.handle_success(),
            Err(error) => error.fault = self.handle_failure(error),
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
