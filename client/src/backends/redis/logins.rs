//! Gives each connection its login, and sends new credentials to those that are open.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tenure_core::error::{ConnectionFault, ServerError, StoreFault};
use tenure_core::internal::{NodeLogin, node_login, report_no_credentials};
use tenure_core::redis::{NodeId, RedisClient};
use tenure_core::time::Tick;

use crate::config::Config;
use crate::credentials::logins::{Logins, NoLogin};
use crate::credentials::refusals::Schedule;
use crate::credentials::value::Login;
use crate::os::runtime::{Endpoint, Runtime, Timer};
use crate::types::store_error::StoreError;

/// A caller can read the reply to `AUTH` without waking the driver.
const ANSWER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct ConnectionLogins {
    of_servers: Logins,
    of_sentinels: Logins,
    user_of_url: Option<Box<str>>,
    has_provider: bool,
    /// `None` stands for the only server.
    links: BTreeMap<Option<NodeId>, Link>,
    /// Without a provider, this is `true` only during a handshake.
    pub(super) needs_poll: bool,
    /// Whether a link waits for the provider or for its server.
    pub(super) is_busy: bool,
    ticket: u64,
    /// The waker with which the driver last waited for an answer.
    waker: Waker,
    due_at: Tick,
    timer: Option<Pin<Box<dyn Timer>>>,
}

struct Link {
    server: String,
    logins: Logins,
    phase: Phase,
}

enum Phase {
    /// The transport is connected, and the handshake waits for credentials.
    Asking {
        ticket: u64,
        since: Tick,
        until: Tick,
    },
    Sent(Login),
    /// Contains the last login, if the server has accepted it.
    Answered(Option<Login>),
}

enum Progress {
    /// The state machine has got an input.
    Acted,
    WaitsUntil(Tick),
    Ended,
}

impl ConnectionLogins {
    pub(super) fn new(config: &Config, of_servers: Logins, of_sentinels: Logins) -> Self {
        ConnectionLogins {
            of_servers,
            of_sentinels,
            user_of_url: config.redis.connection.user.clone(),
            has_provider: config.provider.is_some(),
            links: BTreeMap::new(),
            needs_poll: false,
            is_busy: false,
            ticket: 0,
            waker: Waker::noop().clone(),
            due_at: Tick::MAX,
            timer: None,
        }
    }

    /// Handles a transport that has connected. So a server that is down causes no calls of the
    /// provider.
    #[cold]
    pub(super) fn handle_connected(
        &mut self,
        now: Tick,
        redis: &mut RedisClient,
        id: Option<NodeId>,
        endpoint: &Endpoint,
    ) {
        let Some(mut node) = node_login(redis, id) else {
            return;
        };
        let Some(until) = node.opening_until() else {
            return;
        };
        if let Some(mut previous) = self.links.remove(&id) {
            previous.take_answer(now, &mut node);
        }

        // Sentinels keep the login of the URL.
        let is_sentinel = node.is_sentinel();
        let logins = if is_sentinel {
            self.of_sentinels.clone()
        } else {
            self.of_servers.clone()
        };
        let has_provider = self.has_provider && !is_sentinel;
        if !has_provider && !node.has_password() {
            return node.start_handshake(false);
        }

        // The handshake waits until `poll` has chosen a login.
        let server = endpoint.to_string();
        let phase = Phase::Asking {
            ticket: logins.ask(),
            since: now,
            until,
        };
        let link = Link {
            server,
            logins,
            phase,
        };
        self.links.insert(id, link);
        self.needs_poll = true;
        self.is_busy = true;
    }

    /// Returns whether the driver has to run another round.
    #[cold]
    #[inline(never)]
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        redis: &mut RedisClient,
        runtime: &impl Runtime,
    ) -> bool {
        // The driver can move to another task, and the provider may never answer again.
        if !self.waker.will_wake(cx.waker()) {
            self.of_servers.forget_waker(&self.waker);
            self.waker = cx.waker().clone();
        }

        let now = runtime.now();
        let mut runs_again = false;
        if let Poll::Ready(ticket) = self.of_servers.poll_answer(self.ticket, cx) {
            // The next round registers the waker for the next answer.
            runs_again = std::mem::replace(&mut self.ticket, ticket) != ticket;
        }
        if runs_again && redis.is_up() && redis.is_any_server_up() {
            // Nothing has failed yet, but something will when the credentials end.
            if let Some(error) = self.of_servers.last_error() {
                report_no_credentials(redis, &error);
            }
        }

        // There can be many links, so visit them only if one may have something to do.
        if runs_again || self.is_busy || self.due_at <= now {
            self.is_busy = false;
            self.due_at = Tick::MAX;
            self.links.retain(|id, link| {
                let user = self.user_of_url.as_deref();
                match node_login(redis, *id).map(|node| link.advance(now, cx, node, user)) {
                    Some(Progress::Acted) => {
                        runs_again = true;
                        self.is_busy = true;
                    }
                    Some(Progress::WaitsUntil(at)) => self.due_at = self.due_at.min(at),
                    Some(Progress::Ended) | None => return false,
                }
                self.is_busy |= !matches!(link.phase, Phase::Answered(_));
                true
            });
            self.needs_poll = self.has_provider || self.is_busy;
        }

        // The state machine does not know when a link is due, so this timer wakes the driver.
        if self.due_at == Tick::MAX {
            self.timer = None;
            return runs_again;
        }
        let timer = self.timer.get_or_insert_with(|| Box::pin(runtime.timer()));
        timer.as_mut().set(self.due_at);
        runs_again || timer.as_mut().poll(cx).is_ready()
    }

    pub(super) fn shut_down(&mut self) {
        self.timer = None;
    }
}

impl Link {
    /// Sends a login if one is due: the first one of a handshake, or a newer one later.
    fn advance(
        &mut self,
        now: Tick,
        cx: &mut Context<'_>,
        mut node: NodeLogin<'_>,
        user_of_url: Option<&str>,
    ) -> Progress {
        self.take_answer(now, &mut node);

        // A login that the server has refused may be repeated only after a pause.
        let newest = self.logins.newest();
        let timeout = match self.phase {
            Phase::Asking { since, until, .. } => until.saturating_since(since),
            _ => Duration::MAX,
        };
        let allowed_at = |login| self.logins.allowed_at(&self.server, login, timeout);
        let allowed_at = newest.as_ref().map_or(Tick::MAX, allowed_at);

        let login = match self.phase {
            Phase::Asking {
                ticket,
                since,
                until,
            } if node.opening_until() == Some(until) => {
                let has_answer = self.logins.poll_answer(ticket, cx).is_ready();
                // Stop before the attempt times out, so that the error names the right cause.
                let latest = until - timeout / 10;
                // A final refusal ends all requests, so it must not come from outdated
                // credentials.
                let earliest = if self.logins.is_refusal_temporary(now, &self.server) {
                    latest.min(since + self.logins.time_for_answer(timeout))
                } else {
                    latest
                };
                if !has_answer && now < earliest {
                    return Progress::WaitsUntil(earliest);
                }

                // If no login may be sent yet, the provider can still bring one.
                match self.logins.choose(now, &self.server, timeout) {
                    Ok(login) => login,
                    Err(_) if !has_answer && now < latest => {
                        return Progress::WaitsUntil(latest.min(allowed_at));
                    }
                    Err(why) => {
                        fail(now, node, why);
                        self.phase = Phase::Answered(None);
                        return Progress::Acted;
                    }
                }
            }
            // The attempt to connect that this link belongs to is over.
            Phase::Asking { .. } => return Progress::Ended,
            _ if !node.is_open() => return Progress::Ended,
            // An open connection gets the newest login, once the last one is answered.
            Phase::Sent(_) => return Progress::WaitsUntil(now + ANSWER_CHECK_INTERVAL),
            Phase::Answered(ref last) if *last == newest => return Progress::WaitsUntil(Tick::MAX),
            Phase::Answered(_) if now < allowed_at => return Progress::WaitsUntil(allowed_at),
            Phase::Answered(_) => match self.logins.choose(now, &self.server, timeout) {
                Ok(login) => login,
                Err(_) => return Progress::WaitsUntil(now),
            },
        };

        // Without credentials of its own, the login is that of the URL.
        if let Some(credentials) = &login.0 {
            let user = credentials.user.as_deref().or(user_of_url);
            node.set_credentials(user, &credentials.secret);
        }
        if !node.is_open() {
            node.start_handshake(self.logins.is_refusal_temporary(now, &self.server));
        }
        self.phase = Phase::Sent(login);
        Progress::Acted
    }

    fn take_answer(&mut self, now: Tick, node: &mut NodeLogin<'_>) {
        let Phase::Sent(login) = &self.phase else {
            return;
        };
        self.phase = Phase::Answered(match node.take_answer() {
            None => return,
            Some(Ok(())) => {
                self.logins.handle_accepted(&self.server, login);
                Some(login.clone())
            }
            Some(Err(text)) => {
                let refusal = StoreError::new(StoreFault::Denied, &*text);
                (self.logins).handle_refused(now, &self.server, login, refusal, Schedule::Quick);
                None
            }
        });
    }
}

fn fail(now: Tick, node: NodeLogin<'_>, why: NoLogin) {
    let (fault, text) = match why {
        NoLogin::Missing(text) => (ConnectionFault::NoCredentials, text),
        NoLogin::Refused {
            refusal,
            is_temporary,
        } => {
            let fault = if is_temporary {
                ConnectionFault::LoginRefused
            } else {
                ConnectionFault::Handshake(ServerError::WrongPass)
            };
            (fault, refusal.text)
        }
    };
    node.fail(now, fault, &text);
}
