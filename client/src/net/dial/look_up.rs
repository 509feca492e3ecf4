//! Looks up the name of a host on a thread. The look-up outlives the attempt to connect that began
//! it.
//!
//! If the first name server is silent, an answer takes as long as the connect timeout. So it serves
//! the next attempt. All clients of the process share the look-ups, so silent name servers cause
//! one thread for each name.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{fmt, io, thread};

use futures_channel::oneshot;
use tenure_core::error::StoreFault;

use crate::os::process::OwnerProcess;
use crate::types::store_error::StoreError;

/// An answer lasts four times as long as it has taken, up to this time. So a quick one is not
/// reused.
const MAX_LIFETIME: Duration = Duration::from_secs(10);
/// A look-up that has taken less is not the cause of a timeout.
const SLOW_AFTER: Duration = Duration::from_millis(100);

const ADVICE: &str = "check the name servers and the name of the host";

static LOOK_UPS: Mutex<Vec<LookUp>> = Mutex::new(Vec::new());

type Answer = Result<Vec<SocketAddr>, Failed>;

struct LookUp {
    host: String,
    /// A forked process does not have the thread.
    process: OwnerProcess,
    state: State,
}

enum State {
    Running {
        since: Instant,
        callers: Vec<oneshot::Sender<Answer>>,
    },
    Answered {
        until: Instant,
        addresses: Vec<SocketAddr>,
    },
}

#[derive(Clone, Debug)]
enum Failed {
    /// The text of the resolver.
    Resolver(String),
    /// The text of the system.
    NoThread(String),
}

/// Returns the addresses of a host. Dropping the future does not end the look-up.
///
/// # Errors
/// An error that [`explain_error`] recognizes.
pub async fn look_up(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    let answer = ask(host, resolve)
        .await
        .map_err(|_| io::Error::other("the look-up has ended without an answer"))?;
    let mut addresses = answer.map_err(io::Error::other)?;
    addresses.iter_mut().for_each(|it| it.set_port(port));
    Ok(addresses)
}

/// Returns the error of a store if `error` is that of a look-up.
pub fn explain_error(error: &io::Error) -> Option<StoreError> {
    Some(match error.get_ref()?.downcast_ref()? {
        Failed::Resolver(text) => StoreError::advised(StoreFault::Io, ADVICE, text),
        Failed::NoThread(text) => StoreError::no_thread(text),
    })
}

/// Returns whether `error` is that of a look-up for which the system has refused a thread.
pub(crate) fn lacks_thread(error: &io::Error) -> bool {
    explain_error(error).is_some_and(|error| error.fault == StoreFault::NoThread)
}

/// Returns the error of a store whose attempt to connect has timed out, if that is due to the
/// look-up.
pub fn explain_timeout(host: &str) -> Option<StoreError> {
    explain_error(&overdue_look_up(host)?)
}

/// Returns an error if the name servers have not answered for a while.
pub(crate) fn overdue_look_up(host: &str) -> Option<io::Error> {
    let is_slow = |it: &LookUp| matches!(it.state, State::Running { since, .. } if since.elapsed() >= SLOW_AFTER);
    look_ups()
        .iter()
        .find(|it| it.host == host && is_slow(it))?;
    let text = format!(
        "the look-up of {host} got no reply within the connect timeout (if the first name server \
         is dead, connect_timeout=8s helps)"
    );
    Some(io::Error::other(Failed::Resolver(text)))
}

fn resolve(host: &str) -> io::Result<Vec<SocketAddr>> {
    (host, 0).to_socket_addrs().map(Vec::from_iter)
}

/// Returns the look-ups that run, and the answers that still count.
fn look_ups() -> MutexGuard<'static, Vec<LookUp>> {
    let mut all = LOOK_UPS.lock().unwrap_or_else(PoisonError::into_inner);
    if all.first().is_some_and(|it| !it.process.is_current()) {
        // To drop a caller of the parent process would wake it.
        std::mem::forget(std::mem::take(&mut *all));
    }
    all.retain(|it| !matches!(it.state, State::Answered { until, .. } if until <= Instant::now()));
    all
}

fn ask(host: &str, resolve: fn(&str) -> io::Result<Vec<SocketAddr>>) -> oneshot::Receiver<Answer> {
    let (caller, answer) = oneshot::channel();
    let mut all = look_ups();
    match all
        .iter_mut()
        .find(|it| it.host == host)
        .map(|it| &mut it.state)
    {
        Some(State::Running { callers, .. }) => {
            callers.retain(|it| !it.is_canceled());
            callers.push(caller);
        }
        Some(State::Answered { addresses, .. }) => drop(caller.send(Ok(addresses.clone()))),
        None => {
            let name = host.to_owned();
            let thread = thread::Builder::new().name("tenure-resolve".to_owned());
            match thread.spawn(move || finish(&name, resolve(&name))) {
                Ok(_) => all.push(LookUp {
                    host: host.to_owned(),
                    process: OwnerProcess::current(),
                    state: State::Running {
                        since: Instant::now(),
                        callers: vec![caller],
                    },
                }),
                Err(error) => drop(caller.send(Err(Failed::NoThread(error.to_string())))),
            }
        }
    }
    answer
}

fn finish(host: &str, answer: io::Result<Vec<SocketAddr>>) {
    let answer = answer.map_err(|error| Failed::Resolver(format!("{host}: {error}")));
    let mut all = look_ups();
    let at = all.iter().position(|it| it.host == host);
    let mut look_up = all.swap_remove(at.expect("only its thread ends a look-up"));
    let State::Running { since, callers } = look_up.state else {
        unreachable!("a look-up has one answer");
    };
    if let Ok(addresses) = answer.clone() {
        let until = Instant::now() + MAX_LIFETIME.min(4 * since.elapsed());
        look_up.state = State::Answered { until, addresses };
        all.push(look_up);
    }
    // A waker may lock a client that is about to look up a name.
    drop(all);
    for caller in callers {
        drop(caller.send(answer.clone()));
    }
}

impl fmt::Display for Failed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failed::Resolver(text) => write!(f, "{text}; {ADVICE}"),
            Failed::NoThread(text) => f.write_str(text),
        }
    }
}

impl std::error::Error for Failed {}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn slow_look_up_is_named_and_serves_the_next_attempts() {
        static CALLS: AtomicUsize = AtomicUsize::new(0);
        static WAS_ASKED_AGAIN: AtomicBool = AtomicBool::new(false);
        const HOST: &str = "slow.invalid";
        let answer_once_it_is_overdue = |host: &str| {
            CALLS.fetch_add(1, Ordering::Relaxed);
            while explain_timeout(host).is_none() || !WAS_ASKED_AGAIN.load(Ordering::Relaxed) {
                thread::yield_now();
            }
            Ok(vec![SocketAddr::from(([10, 0, 0, 1], 0))])
        };
        drop(ask(HOST, answer_once_it_is_overdue));
        let answer = ask(HOST, answer_once_it_is_overdue);
        WAS_ASKED_AGAIN.store(true, Ordering::Relaxed);
        assert!(answer.await.unwrap().is_ok());
        assert_eq!(CALLS.load(Ordering::Relaxed), 1);
        assert!(explain_timeout(HOST).is_none());
    }

    #[tokio::test]
    async fn failure_is_not_kept() {
        const HOST: &str = "new.invalid";
        let unknown = ask(HOST, |_| Err(io::Error::other("unknown")))
            .await
            .unwrap();
        let error = explain_error(&io::Error::other(unknown.unwrap_err())).unwrap();
        assert_eq!(error.to_string(), format!("{ADVICE}; {HOST}: unknown"));
        assert!(ask(HOST, |_| Ok(Vec::new())).await.unwrap().is_ok());
    }
}
