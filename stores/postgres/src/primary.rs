//! Finds the primary among several hosts.
//!
//! After a failover, the old primary can start again and accept writes. Each promotion begins a new
//! timeline, so the client asks all hosts at once, and uses the writable one with the highest
//! timeline.

use std::cmp::Reverse;
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use tenure_client::StoreFault;
use tenure_client::engine::{Bytes, StoreError};
use tenure_client::internal::{LoginAttempt, dial};

use crate::address::Address;
use crate::error::{self, Cause, PostgresError};
use crate::login::{Listener, Login, value};
use crate::password_file;
use crate::runtime::{ConnectionRuntime, time_limited};

/// Selects nothing on a host that is read-only. The time of its start shows whether two hosts are
/// the same server.
const WRITABLE: &str = "select extract(epoch from pg_postmaster_start_time()) where current_setting('transaction_read_only') = 'off'";
const TIMELINE: &str = "select substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8)";

/// How long the client waits for the other hosts after a primary has answered. A silent host delays
/// each connection by this much.
const OTHER_HOSTS_TIMEOUT: Duration = Duration::from_secs(1);

/// A host that accepts writes.
struct Primary {
    login: Login,
    /// 0 if the server does not say.
    timeline: u32,
    started_at: String,
}

/// What each host has answered, as facts for `store_info`.
pub(crate) type Survey = Vec<(Bytes, Bytes)>;

/// Logs in to the primary within `timeout`.
pub(crate) fn connect(
    runtime: &ConnectionRuntime,
    address: &Address,
    listener: &Listener,
    timeout: Duration,
) -> Result<(Login, Survey), PostgresError> {
    let started_at = Instant::now();
    let file = address.url.setting("passfile");
    let uses_file = address.url.password().is_none();
    let hosts = address.hosts.iter();
    let passwords = hosts.map(|host| {
        uses_file
            .then(|| password_file::password(file, host))
            .transpose()
    });
    let passwords: Vec<_> = passwords.collect::<Result<_, _>>()?;
    let attempts = address
        .logins
        .begin_on_each(timeout, passwords.into_iter().enumerate());
    let timeout = timeout.saturating_sub(started_at.elapsed());
    let mut answers = ask_all_hosts(runtime, address, &attempts, listener, timeout);
    for (attempt, answer) in attempts.iter().zip(&mut answers) {
        match (attempt, answer) {
            (Ok(attempt), Err(error)) if error.cause != Cause::ReadOnly => {
                record_failure(attempt, error)
            }
            (Ok(attempt), _) => attempt.handle_known_login(),
            (Err(error), answer) => {
                let cause = Cause::NoLogin;
                *answer = Err(PostgresError {
                    cause,
                    ..error.clone().into()
                });
            }
        }
    }
    let (best, survey) = choose(address, &answers)?;
    attempts[best].iter().for_each(LoginAttempt::handle_success);
    let mut errors = answers.iter().filter_map(|answer| answer.as_ref().err());
    if errors.any(|it| it.cause == Cause::NoLogin || it.fault == StoreFault::Denied) {
        // The client is connected, so only the survey shows a refusal by another host.
        address.logins.take_failure();
    }
    Ok((answers.swap_remove(best)?.login, survey))
}

/// Tells the gate about `error`, which may become temporary.
fn record_failure(attempt: &LoginAttempt, error: &mut PostgresError) {
    if error.cause == Cause::RefusedByLdap {
        attempt.note_risk_of_lockout();
    }
    let fault = attempt.handle_failure(&error.clone().into());
    if fault != error.fault {
        error.fault = fault;
        error.cause = Cause::NoLogin;
    }
}

fn ask_all_hosts(
    runtime: &ConnectionRuntime,
    address: &Address,
    attempts: &[Result<LoginAttempt, StoreError>],
    listener: &Listener,
    timeout: Duration,
) -> Vec<Result<Primary, PostgresError>> {
    let started_at = Instant::now();
    let count = address.hosts.len();

    // Each host has its own task, so that a silent one does not hold up the logins to the others.
    let (sender, receiver) = mpsc::channel();
    for (index, mut host) in address.hosts.iter().cloned().enumerate() {
        let Ok(attempt) = &attempts[index] else {
            continue;
        };
        if let Some(user) = attempt.user() {
            host.config.user(user);
        }
        if let Some(password) = attempt.secret() {
            host.config.password(password);
        }
        let url = address.url.clone();
        let listener = listener.clone();
        let sender = sender.clone();
        runtime.spawn(time_limited(timeout, async move {
            // The final answer replaces this one.
            let if_no_reply = |error| drop(sender.send((index, Err(error))));
            let answer = match Login::open(&url, &host, &listener, if_no_reply).await {
                Ok(login) if count > 1 => examine(login).await,
                login => login.map(|login| Primary {
                    login,
                    timeline: 0,
                    started_at: String::new(),
                }),
            };
            let _ = sender.send((index, answer));
        }));
    }

    // Collect answers until all tasks have ended, or the time is over. The first primary may be an
    // old one, so the other hosts get a little more time.
    drop(sender);
    let mut answers = Vec::from_iter((0..count).map(|_| None));
    let mut limit = timeout;
    while let Ok((index, answer)) =
        receiver.recv_timeout(limit.saturating_sub(started_at.elapsed()))
    {
        if answer.is_ok() {
            // Half of the time is left for the statements that follow.
            limit = limit
                .min(timeout / 2)
                .min(started_at.elapsed() + OTHER_HOSTS_TIMEOUT);
        }
        answers[index] = Some(answer);
    }

    let silence =
        |name| dial::explain_timeout(name).map_or_else(error::connect_timed_out, Into::into);
    let answers = answers.into_iter().zip(&address.hosts);
    answers
        .map(|(answer, host)| answer.unwrap_or_else(|| Err(silence(&host.name))))
        .collect()
}

async fn examine(login: Login) -> Result<Primary, PostgresError> {
    let started_at = value(&login.client, WRITABLE)
        .await?
        .ok_or_else(error::read_only)?;
    let timeline = match value(&login.client, TIMELINE).await {
        Ok(digits) => digits.and_then(|digits| u32::from_str_radix(&digits, 16).ok()),
        // Servers with a storage of their own, such as Aurora, lack these functions.
        Err(error) if !error.fault.is_temporary() => None,
        Err(error) => return Err(error),
    };
    Ok(Primary {
        login,
        timeline: timeline.unwrap_or(0),
        started_at,
    })
}

/// Returns the index of the primary with the highest timeline. Fails if two servers have it.
fn choose(
    address: &Address,
    answers: &[Result<Primary, PostgresError>],
) -> Result<(usize, Survey), PostgresError> {
    // Without a primary, an error that no retry can mend says the most.
    let rank = |index: &usize| match &answers[*index] {
        Ok(primary) => (0, Reverse(primary.timeline)),
        Err(error) if !error.fault.is_temporary() => (1, Reverse(0)),
        Err(error) if !is_outage(error) => (2, Reverse(0)),
        Err(_) => (3, Reverse(0)),
    };
    let best = (0..answers.len()).min_by_key(rank).unwrap_or(0);

    // If even the best answer is an outage, the error describes every host.
    let chosen = match &answers[best] {
        Ok(chosen) => chosen,
        Err(error) if answers.len() == 1 || !is_outage(error) => return Err(error.clone()),
        Err(error) => {
            let errors = answers.iter().filter_map(|answer| answer.as_ref().err());
            let states = address.hosts.iter().zip(errors);
            let states = states.map(|(host, error)| {
                format!("{}:{} is {}", host.name, host.port, state_after(error))
            });
            let states = states.collect::<Vec<_>>().join(", ");
            // Another host may need no look-up, so one refused thread is only an outage.
            let fault = if error.fault.is_io() {
                StoreFault::Io
            } else {
                error.fault
            };
            let advice = "check that this client can reach the primary";
            return Err(PostgresError::advised(fault, advice, states));
        }
    };

    // A primary with an older timeline than one seen before has been replaced, and may lack locks.
    let newest = address.learnt.newest_timeline.load(Ordering::Relaxed);
    if chosen.timeline < newest {
        let advice = "start the new primary, or restart this client if the old one is meant";
        let text = format!(
            "the only writable host has timeline {}, but another had {}",
            chosen.timeline, newest
        );
        return Err(PostgresError::advised(StoreFault::Io, advice, text));
    }

    // Two servers with the same timeline could both grant a lock. Two names of one server are fine.
    let is_rival = |other: &Primary| {
        other.timeline == chosen.timeline && other.started_at != chosen.started_at
    };
    if answers.iter().flatten().any(is_rival) {
        let advice = "stop one of the servers, or remove it from the URL";
        let text = "two hosts accept writes, and neither has a newer timeline";
        return Err(PostgresError::advised(StoreFault::Io, advice, text));
    }

    address
        .learnt
        .newest_timeline
        .fetch_max(chosen.timeline, Ordering::Relaxed);
    Ok((best, survey(address, answers, chosen)))
}

/// Describes each host. Returns nothing if there is only one.
fn survey(
    address: &Address,
    answers: &[Result<Primary, PostgresError>],
    chosen: &Primary,
) -> Survey {
    if answers.len() <= 1 {
        return Survey::new();
    }
    let mut facts = Survey::new();
    for (host, answer) in address.hosts.iter().zip(answers) {
        let (role, state) = match answer {
            Ok(primary) if primary.started_at == chosen.started_at => {
                ("primary", format!("primary, timeline {}", primary.timeline))
            }
            Ok(primary) => (
                "second_primary",
                format!("second primary, timeline {}", primary.timeline),
            ),
            Err(error) if error.cause == Cause::ReadOnly => ("standby", state_after(error)),
            Err(error) => ("unreachable", state_after(error)),
        };
        // The state is for people. `tenure doctor` decides by the role.
        for (fact, value) in [("host", &*state), ("role", role)] {
            let name = format!("{fact} {}:{}", host.name, host.port);
            facts.push((name.into_bytes().into(), value.into()));
        }
    }
    facts
}

fn is_outage(error: &PostgresError) -> bool {
    error.fault.is_temporary() && error.cause != Cause::NoLogin
}

/// Describes a host that has not answered as a primary.
fn state_after(error: &PostgresError) -> String {
    if error.cause == Cause::ReadOnly {
        return "read-only".to_owned();
    }
    format!("unreachable: {}", error.text)
}
