//! What the connections of one client know about their logins.
//!
//! Before it logs in, a connection [asks](Logins::ask) the provider, and [chooses](Logins::choose)
//! a login. Then it reports whether the server has accepted it. Only [one task](Logins::task) calls
//! the provider, so no connection depends on how long that takes.

use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::mem::take;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use tenure_core::error::StoreFault;
use tenure_core::time::Tick;

use super::provider::Provider;
use super::refusals::{Refusals, Schedule};
use super::succession::Succession;
use super::value::{Credentials, Login};
use crate::os::runtime::{Runtime, Timer};
use crate::types::patience;
use crate::types::store_error::StoreError;

/// The bounds of the pause between two calls. It doubles until a login succeeds.
const PAUSE: [Duration; 2] = [Duration::from_millis(10), Duration::from_secs(1)];
/// How long a connection waits for the provider if it expects no new credentials. This is long
/// enough to read a file.
const BRIEF_WAIT: Duration = Duration::from_millis(20);
/// The minimum delay before a background refresh, which no connection asked for.
const MIN_REFRESH: Duration = Duration::from_millis(100);
/// The time between calls while the provider has nothing better than expired credentials.
const EXPIRED_REFRESH: Duration = Duration::from_secs(5);
/// The time limit of a call doubles after each timeout, up to this or the connect timeout.
const MAX_CALL_TIME: Duration = Duration::from_mins(1);
/// Limits the remembered servers, because a cluster's nodes can keep getting new addresses.
const MAX_SERVERS: usize = 8_192;

/// The error for a login whose user differs from `fixed_user`.
pub(crate) fn user_is_fixed() -> StoreError {
    let text = "another user could get another one, with other locks";
    StoreError::advised(
        StoreFault::WrongSettings,
        "name the database in the URL",
        text,
    )
}

/// Why a connection must not log in now.
#[derive(Clone, Debug)]
pub(crate) enum NoLogin {
    /// The provider has not returned any credentials yet.
    Missing(String),
    /// The server has refused the newest login, and it is too early to repeat it.
    Refused {
        refusal: StoreError,
        is_temporary: bool,
    },
}

/// The task that calls the provider.
pub(crate) struct ProviderTask {
    pub(crate) future: BoxFuture<'static, ()>,
    /// Whether the provider runs on the thread that polls the future.
    pub(crate) runs_user_code: bool,
}

#[derive(Clone)]
pub(crate) struct Logins {
    provider: Option<Provider>,
    /// The URL's user, if the user determines which locks the client sees. Empty if the URL has no
    /// user.
    pub(crate) fixed_user: Option<Arc<str>>,
    /// The retry schedule for all `Denied` refusals, if the URL sets one.
    schedule: Option<Schedule>,
    /// How much later this client's clock started than the first client's in its succession.
    offset: Duration,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    newest: Option<Login>,
    /// Why the last call has failed.
    error: Option<String>,
    unreported_error: Option<String>,
    /// The number of calls that have ended.
    answers: u64,
    is_asked: bool,
    /// Whether the last answer was still recent when a connection requested the next call.
    is_fresh: bool,
    pause: Duration,
    has_logged_in: bool,
    /// Each server has its own accounts, and gets a new password at its own time.
    servers: BTreeMap<String, Refusals>,
    task: Option<Waker>,
    waiting: Vec<Waker>,
}

impl State {
    fn server(&mut self, name: &str) -> &mut Refusals {
        if self.servers.len() >= MAX_SERVERS && !self.servers.contains_key(name) {
            self.servers.pop_first();
        }
        self.servers.entry(name.to_owned()).or_default()
    }
}

impl Logins {
    pub(crate) fn new(provider: Option<Provider>, schedule: Option<Schedule>) -> Logins {
        let state = Arc::new(Mutex::new(State {
            newest: provider.is_none().then_some(Login(None)),
            ..State::default()
        }));
        Logins {
            provider,
            fixed_user: None,
            schedule,
            offset: Duration::ZERO,
            state,
        }
    }

    /// Copies the login state from the last client in `succession`, and registers this client as
    /// the last one.
    pub(crate) fn inherit(mut self, succession: Option<&Succession>) -> Logins {
        let Some(slot) = succession.map(Succession::get::<Mutex<Option<(Instant, Logins)>>>) else {
            return self;
        };
        let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((created_at, last)) = slot.take() {
            self.follow(&last, created_at.elapsed());
        }
        *slot = Some((Instant::now(), self.clone()));
        self
    }

    fn follow(&mut self, last: &Logins, age_of_last: Duration) {
        self.offset = last.offset + age_of_last;
        let last = last.lock();
        let mut state = self.lock();
        state.newest = last.newest.clone();
        state.has_logged_in = last.has_logged_in;
        state.servers = last.servers.clone();
        state.servers.values_mut().for_each(Refusals::reset_grace);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the last login from the provider. `None` before the first one.
    pub(crate) fn newest(&self) -> Option<Login> {
        self.lock().newest.clone()
    }

    /// Returns why the last call of the provider has failed, if it has.
    pub(crate) fn last_error(&self) -> Option<String> {
        self.lock().error.clone()
    }

    /// Like `last_error`, but returns each error only once.
    pub(crate) fn take_error(&self) -> Option<String> {
        self.provider.as_ref()?;
        self.lock().unreported_error.take()
    }

    pub(crate) fn changes_fixed_user(&self, user: Option<&str>) -> bool {
        user.zip(self.fixed_user.as_deref())
            .is_some_and(|(user, fixed)| user != fixed)
    }

    /// Asks the task to call the provider, unless a call is already running. Returns a ticket for
    /// `poll_answer`.
    pub(crate) fn ask(&self) -> u64 {
        let mut state = self.lock();
        state.is_asked = true;
        let ticket = state.answers;
        let task = state.task.take();
        drop(state);
        task.into_iter().for_each(Waker::wake);
        ticket
    }

    /// Waits until a call has ended since `ticket` was issued. Returns a ticket for the next call.
    pub(crate) fn poll_answer(&self, ticket: u64, cx: &mut Context<'_>) -> Poll<u64> {
        let mut state = self.lock();
        if self.provider.is_none() || state.answers > ticket {
            return Poll::Ready(state.answers);
        }
        if !state.waiting.iter().any(|it| it.will_wake(cx.waker())) {
            state.waiting.push(cx.waker().clone());
        }
        Poll::Pending
    }

    /// Removes a waker of [`poll_answer`](Self::poll_answer) whose task has ended.
    pub(crate) fn forget_waker(&self, waker: &Waker) {
        self.lock().waiting.retain(|it| !it.will_wake(waker));
    }

    /// Returns how long a connection that has this `timeout` waits for the answer of the provider.
    ///
    /// The wait is normally long, because an outdated password can lock the account. It is brief
    /// after an error, so that a provider that is down does not delay every connection. It is also
    /// brief after a recent answer, because the credentials are probably still the same.
    pub(crate) fn time_for_answer(&self, timeout: Duration) -> Duration {
        let state = self.lock();
        match state.newest {
            None => timeout,
            Some(_) if state.error.is_some() || state.is_fresh => BRIEF_WAIT.min(timeout / 8),
            Some(_) => timeout / 2,
        }
    }

    /// Returns the earliest time at which `login` may be sent to `server`.
    pub(crate) fn allowed_at(&self, server: &str, login: &Login, timeout: Duration) -> Tick {
        let at = self.lock().server(server).allowed_at(login, timeout);
        Tick::ZERO + at.saturating_since(Tick::ZERO + self.offset)
    }

    /// Returns the login to send to `server` now, on a connection that has this `timeout`.
    pub(crate) fn choose(
        &self,
        now: Tick,
        server: &str,
        timeout: Duration,
    ) -> Result<Login, NoLogin> {
        let now = now + self.offset;
        let mut state = self.lock();
        let error = state.error.clone();
        let has_logged_in = state.has_logged_in;
        let Some(newest) = state.newest.clone() else {
            let text = error.unwrap_or_else(|| "the provider has not answered yet".to_owned());
            return Err(NoLogin::Missing(text));
        };
        let server = state.server(server);
        server.choose(now, &newest, timeout).map_err(|mut refusal| {
            if let Some(error) = error {
                refusal.text += &format!("; no new credentials: {error}");
            }
            NoLogin::Refused {
                refusal,
                is_temporary: has_logged_in && server.is_recent(now),
            }
        })
    }

    pub(crate) fn has_logged_in(&self) -> bool {
        self.lock().has_logged_in
    }

    /// Returns whether a refusal by `server` would be temporary.
    pub(crate) fn is_refusal_temporary(&self, now: Tick, server: &str) -> bool {
        let now = now + self.offset;
        let mut state = self.lock();
        state.has_logged_in && state.server(server).is_recent(now)
    }

    pub(crate) fn handle_accepted(&self, server: &str, login: &Login) {
        self.handle_known(server, login);
        let mut state = self.lock();
        state.has_logged_in = true;
        state.pause = Duration::ZERO;
    }

    /// Makes the next refusal of each server count as its first since a success.
    pub(crate) fn handle_connected(&self) {
        let mut state = self.lock();
        state.has_logged_in = true;
        state.servers.values_mut().for_each(Refusals::reset_grace);
    }

    /// Records a refused request, without delaying any login. Returns whether the first refusal
    /// since the last success was recent.
    pub(crate) fn handle_refused_request(&self, now: Tick) -> bool {
        let mut state = self.lock();
        let server = state.server("");
        server.start_grace(now + self.offset);
        server.is_recent(now + self.offset)
    }

    /// Records that `server` knows `login`, even if the client has no use for that server now.
    pub(crate) fn handle_known(&self, server: &str, login: &Login) {
        let mut state = self.lock();
        let is_newest = state.newest.as_ref() == Some(login);
        state.server(server).handle_accepted(login, is_newest);
    }

    /// Records that `server` refused `login`, and returns whether the refusal is temporary. For a
    /// `Denied` refusal, the URL can override `schedule`.
    pub(crate) fn handle_refused(
        &self,
        now: Tick,
        server: &str,
        login: &Login,
        refusal: StoreError,
        schedule: Schedule,
    ) -> bool {
        let schedule = if refusal.fault == StoreFault::Denied {
            self.schedule.unwrap_or(schedule)
        } else {
            schedule
        };
        (self.lock().server(server)).handle_refused(now + self.offset, login, refusal, schedule);
        self.is_refusal_temporary(now, server)
    }

    /// Records the provider's answer, and wakes the connections that wait for it.
    pub(crate) fn handle_answer(&self, answer: Result<Credentials, String>) {
        let mut state = self.lock();
        let answer = match answer {
            Ok(new) if state.has_logged_in && self.changes_fixed_user(new.user.as_deref()) => {
                Err(user_is_fixed().to_string())
            }
            answer => answer,
        };
        state.error = answer.as_ref().err().cloned();
        state.unreported_error = answer.as_ref().err().cloned();
        if let Ok(credentials) = answer {
            state.newest = Some(Login(Some(credentials)));
        }
        state.answers += 1;
        state.is_asked = false;
        state.is_fresh = true;
        state.pause = (2 * state.pause).clamp(PAUSE[0], PAUSE[1]);
        let waiting = take(&mut state.waiting);
        drop(state);
        waiting.into_iter().for_each(Waker::wake);
    }

    /// Returns the task that calls the provider, if there is one. It never ends. Poll it outside
    /// the client's mutex.
    pub(crate) fn task<R: Runtime>(
        &self,
        runtime: Arc<R>,
        connect_timeout: Duration,
    ) -> Option<ProviderTask> {
        let provider = self.provider.clone()?;
        let logins = self.clone();
        let runs_user_code = !provider.has_own_threads;
        let future = Box::pin(async move {
            let runtime = &*runtime;
            let mut limit = connect_timeout;
            if provider.has_own_threads {
                // A timeout does not stop this call, so a retry would only run in parallel.
                limit = limit.max(MAX_CALL_TIME);
            }

            let mut ends_at = None;
            let mut fresh_until = Tick::ZERO;
            loop {
                // Wait until somebody asks, or until the credentials need a refresh. The last
                // answer may stop being fresh during that wait.
                let asked = || poll_fn(|cx| logins.poll_asked(cx));
                let refresh_at = refresh_at(runtime.now(), ends_at);
                if until(runtime, fresh_until.min(refresh_at), asked())
                    .await
                    .is_none()
                {
                    logins.lock().is_fresh = false;
                    until(runtime, refresh_at, asked()).await;
                }

                // A provider that is slower than the limit gets more time for its next call.
                let answer = until(runtime, runtime.now() + limit, provider.call()).await;
                let answer = answer.unwrap_or_else(|| {
                    let text = format!("the provider has not answered within {limit:?}");
                    limit = (2 * limit).min(MAX_CALL_TIME).max(connect_timeout);
                    Err(text)
                });
                if let Ok(credentials) = &answer {
                    ends_at = credentials.valid_for.map(|time| runtime.now() + time);
                }
                fresh_until = runtime.now() + patience::PAUSE;
                logins.handle_answer(answer);

                // Repeated refusals must not flood the provider with calls.
                let pause = logins.lock().pause;
                until(runtime, runtime.now() + pause, std::future::pending::<()>()).await;
            }
        });
        Some(ProviderTask {
            future,
            runs_user_code,
        })
    }

    fn poll_asked(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.lock();
        state.task = Some(cx.waker().clone());
        if state.is_asked {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}

/// Returns when to replace credentials that end at `ends_at`.
fn refresh_at(now: Tick, ends_at: Option<Tick>) -> Tick {
    match ends_at {
        None | Some(Tick::MAX) => Tick::MAX,
        Some(end) if end <= now => now + EXPIRED_REFRESH,
        Some(end) => now + (end.saturating_since(now) / 2).max(MIN_REFRESH),
    }
}

/// Runs `work`, at most until `deadline`.
async fn until<R: Runtime, T>(
    runtime: &R,
    deadline: Tick,
    work: impl Future<Output = T>,
) -> Option<T> {
    let mut work = pin!(work);
    let mut timer = pin!(runtime.timer());
    if deadline == Tick::MAX {
        return Some(work.await);
    }
    timer.as_mut().set(deadline);
    poll_fn(|cx| match work.as_mut().poll(cx) {
        Poll::Ready(result) => Poll::Ready(Some(result)),
        Poll::Pending if runtime.now() >= deadline => Poll::Ready(None),
        Poll::Pending => {
            // A timer may fire too early, so only the clock decides.
            if timer.as_mut().poll(cx).is_ready() {
                timer.as_mut().set(deadline);
                cx.waker().wake_by_ref();
            }
            Poll::Pending
        }
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_that_live_shorter_than_a_pause_still_repeat_a_password() {
        let (mut last, mut sent) = (Logins::new(None, None), Vec::new());
        for minute in 0..70 {
            let mut logins = Logins::new(None, None);
            logins.follow(&last, Duration::from_mins(1));
            if let Ok(login) = logins.choose(Tick::ZERO, "", Duration::MAX) {
                logins.handle_refused(
                    Tick::ZERO,
                    "",
                    &login,
                    StoreError::new(StoreFault::Denied, ""),
                    Schedule::Slow,
                );
                sent.push(minute);
            }
            last = logins;
        }
        assert_eq!(sent, [0, 1, 5, 66]);
    }
}
