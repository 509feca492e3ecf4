//! Tests that a future can be dropped at any time. One round trip later its key is deleted, and it
//! is never renewed.
//!
//! The drop times are spread over the whole request, and half of them are near the arrival of the
//! reply. A proxy delays commands and replies to widen these windows.
//!
//! A future is polled either once or continuously. In the second case, a lock that was granted is
//! dropped with it.

use std::future::{Future, poll_fn};
use std::hint::spin_loop;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};
use std::thread::sleep;
use std::time::{Duration, Instant};

use tenure_client::{Held, LockOptions};
use tenure_support::assert_in_time;
use tenure_support::servers::redis::tenure::LONG;
use tenure_support::{
    Client, CommandLog, Cut, ExecutedCommand, Failure, Observed, Proxy, Server, ServerVersion,
    Side, TestClient, eventually, key_of,
};

type Outcome = Result<(), Failure>;

/// Long enough that no key expires within `SOON`.
const LEASE: Duration = Duration::from_mins(5);
/// Short enough that a leaked lock is renewed before the test ends.
const RENEW_EVERY: Duration = Duration::from_secs(2);
/// The delay that the proxy adds to a round trip.
const TRIP: Duration = Duration::from_millis(8);
/// Much longer than a clean-up, and shorter than the lease.
const SOON: Duration = Duration::from_secs(20);
/// The connect timeout and reply timeout of the client.
const TIMEOUT: Duration = Duration::from_secs(1);

struct TestContext {
    client: Client,
    command_log: CommandLog,
    proxy: Proxy,
    tenure: TestClient,
    server: Server,
    names: usize,
    /// The time from the first poll to the arrival of the reply.
    trip: Duration,
}

impl TestContext {
    fn start(kind: ServerVersion) -> Result<Self, Failure> {
        let server = Server::start(kind, &[])?;
        let proxy = Proxy::start(server.addr())?;
        let tenure = TestClient::start(&proxy.url(), |config| {
            config
                .label("me")
                .defaults_for_locks(LockOptions::new().renew_every(RENEW_EVERY))
                .max_reconnect_delay(TRIP * 2)
                .connect_timeout(TIMEOUT)
                .reply_timeout(TIMEOUT)
        })?;
        tenure.wait(tenure.locks().ready())??;
        let mut test = Self {
            client: server.client()?,
            command_log: CommandLog::start(&server)?,
            proxy,
            tenure,
            server,
            names: 0,
            trip: TRIP,
        };
        test.delay(TRIP / 2, TRIP / 2);
        let mut trips = Vec::new();
        for _ in 0..9 {
            let name = test.next_name();
            let began = Instant::now();
            let lock = test.tenure.hold(&name, LEASE)?;
            trips.push(began.elapsed());
            test.tenure.release(lock)?;
        }
        trips.sort();
        test.trip = trips[trips.len() / 2];
        test.command_log.clear()?;
        Ok(test)
    }

    fn delay(&self, requests: Duration, replies: Duration) {
        self.proxy.delay(Side::ToServer, requests);
        self.proxy.delay(Side::ToClient, replies);
    }

    /// Depending on the round, delays both directions, only commands, or only replies.
    fn delay_for_round(&self, round: usize) {
        match round % 3 {
            0 => self.delay(TRIP / 2, TRIP / 2),
            1 => self.delay(TRIP, Duration::ZERO),
            _ => self.delay(Duration::ZERO, TRIP),
        }
    }

    /// Returns a name that was not used before.
    fn next_name(&mut self) -> String {
        self.names += 1;
        format!("n{}", self.names)
    }

    /// Checks that the key is deleted soon after the server has executed all commands sent so far.
    fn assert_deleted(&mut self, name: &str, when: &str) -> Outcome {
        // Replies arrive in order, so this request completes after all earlier commands.
        let barrier = self.next_name();
        let request = self.tenure.locks().lock(&barrier).lease(LEASE);
        drop(self.tenure.wait(request.acquire())??);
        let key = key_of(name);
        if eventually(SOON, || !self.client.exists(&key).unwrap_or(true)) {
            return Ok(());
        }
        let sent = command_lines(&self.command_log.commands_with_key(&key)?);
        Err(format!("{name} still exists, {when}; commands: {sent:?}").into())
    }

    /// Checks that no key is left, and that no lock was or is being renewed.
    fn assert_nothing_left(&mut self) -> Outcome {
        let client = &mut self.client;
        let empty = || client.keys().is_ok_and(|keys| keys.is_empty());
        assert_in_time!(eventually(SOON, empty), "{:?}", self.client.keys());
        let seen = self.command_log.all()?;
        let renewals: Vec<_> = seen.iter().filter(|seen| is_renewal(seen)).collect();
        assert!(renewals.is_empty(), "{:?}", command_lines(renewals));
        // Wait until a renewal of the last lock would be due.
        self.command_log.clear()?;
        sleep(RENEW_EVERY * 5 / 4);
        let seen = self.command_log.all()?;
        assert!(seen.is_empty(), "{:?}", command_lines(&seen));
        assert_eq!(self.client.keys()?, [""; 0]);
        Ok(())
    }

    fn count(&self, condition: impl Fn(&Observed) -> bool) -> usize {
        self.tenure.events().count(condition)
    }
}

/// Returns the drop time for round `number` of `count`.
///
/// Even rounds are spread over `whole`. Odd rounds are within half a round trip of the arrival of
/// the reply.
fn drop_time(number: usize, count: usize, trip: Duration, whole: Duration) -> Duration {
    let at = |span: Duration| span.mul_f64(number as f64 / count as f64);
    match number.is_multiple_of(2) {
        true => at(whole),
        false => trip / 2 + at(trip),
    }
}

/// Drops a future and its output when `span` has passed after the first poll.
fn drop_after<F: Future>(future: F, span: Duration, keep_polling: bool) {
    let mut context = Context::from_waker(Waker::noop());
    let began = Instant::now();
    let mut future = Box::pin(future);
    let mut output = future.as_mut().poll(&mut context);
    while let Some(left) = span.checked_sub(began.elapsed()) {
        if keep_polling && output.is_pending() {
            output = future.as_mut().poll(&mut context);
        }
        match left.checked_sub(Duration::from_micros(500)) {
            Some(enough) => sleep(enough.min(Duration::from_micros(100))),
            None => spin_loop(),
        }
    }
    drop(future);
    drop(output);
}

/// Drops a request for a free lock.
fn acquire(kind: ServerVersion, instants: usize) -> Outcome {
    let mut test = TestContext::start(kind)?;
    let whole = test.trip * 3 / 2;
    for number in 0..instants {
        test.delay_for_round(number / 2);
        let keep_polling = number / 2 % 2 == 0;
        let span = drop_time(number, instants, test.trip, whole);
        let name = test.next_name();
        let request = test.tenure.locks().lock(&name).lease(LEASE);
        match number % 7 {
            3 => drop_after(request.try_acquire(), span, keep_polling),
            _ => drop_after(request.acquire(), span, keep_polling),
        }
        test.assert_deleted(&name, &format!("dropped after {span:?}"))?;
    }
    test.assert_nothing_left()?;
    // Some drops must have happened before the reply, and some after it.
    let (before, after) = (
        test.count(|event| matches!(event, Observed::Cancelled(_))),
        test.count(|event| matches!(event, Observed::Dropped(_))) - instants,
    );
    assert_in_time!(
        before > instants / 20 && after > instants / 20,
        "{before} {after}"
    );
    Ok(())
}

/// Drops a request that waits while a holder in the same process releases the lock.
fn behind_local_holder(kind: ServerVersion, instants: usize) -> Outcome {
    let mut test = TestContext::start(kind)?;
    // The release takes one round trip, and the waiter's attempt takes another.
    let whole = test.trip * 5 / 2;
    for number in 0..instants {
        test.delay_for_round(number / 2);
        let keep_polling = number / 2 % 2 == 0;
        let span = drop_time(number, instants, test.trip * 2, whole);
        let name = test.next_name();
        let lock = test.tenure.hold(&name, LEASE)?;
        let request = || test.tenure.locks().lock(&name).lease(LEASE).acquire();
        let behind = request();
        let releasing = async {
            let mut behind = pin!(behind);
            let mut release = pin!(lock.release());
            let mut released = false;
            poll_fn(|cx| {
                // The request must be in the queue before the lock is released.
                let behind = behind.as_mut().poll(cx);
                if !released {
                    released = release.as_mut().poll(cx).is_ready();
                }
                behind
            })
            .await
        };
        drop_after(releasing, span, keep_polling);
        test.assert_deleted(&name, &format!("dropped after {span:?}"))?;
    }
    test.assert_nothing_left()
}

/// Drops a request that waits while another client releases the lock.
fn behind_remote_holder(kind: ServerVersion, instants: usize) -> Outcome {
    let mut test = TestContext::start(kind)?;
    for number in 0..instants {
        test.delay_for_round(number / 2);
        let keep_polling = number / 2 % 2 == 0;
        // The first attempt is refused after one round trip. The next one follows after up to 20
        // ms.
        let span = drop_time(number, instants, test.trip * 2, test.trip * 6);
        let name = test.next_name();
        let key = key_of(&name);
        test.client.set(&key, "somebody else", Some(LEASE * 10))?;
        let acquiring = test.tenure.locks().lock(&name).lease(LEASE).acquire();
        let (mut client, freed) = (test.server.client()?, Instant::now() + test.trip);
        let (mut free, held) = (false, key.clone());
        let mut acquiring = Box::pin(acquiring);
        let acquiring = poll_fn(move |cx| {
            if !free && Instant::now() >= freed {
                free = client.del(&held).unwrap_or(false);
            }
            acquiring.as_mut().poll(cx)
        });
        drop_after(acquiring, span, keep_polling);
        if test.client.get(&key)?.as_deref() == Some(b"somebody else") {
            test.client.del(&key)?;
        }
        test.assert_deleted(&name, &format!("dropped after {span:?}"))?;
    }
    test.assert_nothing_left()
}

/// Drops `run` while it acquires, works or releases. The work must end before the release is sent.
fn run(kind: ServerVersion, instants: usize) -> Outcome {
    struct Working(Held, Arc<Mutex<Vec<bool>>>);

    impl Drop for Working {
        fn drop(&mut self) {
            let Self(held, ended) = self;
            let mut ended = ended.lock().unwrap_or_else(PoisonError::into_inner);
            ended.push(held.is_held());
        }
    }

    let mut test = TestContext::start(kind)?;
    let ended = Arc::new(Mutex::new(Vec::new()));
    let whole = test.trip * 4;
    for number in 0..instants {
        test.delay_for_round(number);
        let span = drop_time(number, instants, test.trip, whole);
        let name = test.next_name();
        let request = test.tenure.locks().lock(&name).lease(LEASE);
        let work = test.trip;
        let running = request.run(|held| {
            let working = Working(held, Arc::clone(&ended));
            let until = Instant::now() + work;
            async move {
                poll_fn(|_| match Instant::now() >= until {
                    true => Poll::Ready(()),
                    false => Poll::Pending,
                })
                .await;
                drop(working);
            }
        });
        drop_after(running, span, true);
        test.assert_deleted(&name, &format!("dropped after {span:?}"))?;
    }
    test.assert_nothing_left()?;
    let ended = ended.lock().unwrap_or_else(PoisonError::into_inner);
    assert!(
        ended.iter().all(|held| *held),
        "released while the work was running"
    );
    assert_in_time!(ended.len() > instants / 10, "worked {} times", ended.len());
    Ok(())
}

/// Resets the connection while an attempt is in flight, and drops the future before or after that.
fn cut(kind: ServerVersion, instants: usize) -> Outcome {
    let mut test = TestContext::start(kind)?;
    let whole = test.trip * 3 / 2;
    let mut executed = 0;
    for number in 0..instants {
        test.delay_for_round(number / 3);
        let span = drop_time(number, instants, test.trip, whole);
        let name = test.next_name();
        let acquiring = test.tenure.locks().lock(&name).lease(LEASE).acquire();
        let connections = test.count(|event| *event == Observed::Connected);
        match number % 3 {
            // Drop before the reset: the clean-up is lost with the connection.
            0 => {
                drop_after(acquiring, span, true);
                test.proxy.cut(Cut::Reset);
            }
            // Drop after the reset: the client knows of the unanswered attempt, and may have made
            // another one.
            1 => {
                let proxy = &test.proxy;
                let mut acquiring = Box::pin(acquiring);
                let began = Instant::now();
                let mut whole = true;
                let acquiring = poll_fn(move |cx| {
                    if whole && began.elapsed() >= span {
                        whole = false;
                        proxy.cut(Cut::Reset);
                    }
                    acquiring.as_mut().poll(cx)
                });
                drop_after(
                    acquiring,
                    span + Duration::from_millis(number as u64 % 5 * 8),
                    true,
                );
            }
            // Drop and reset after the server has executed the attempt. Its reply never arrives.
            _ => {
                test.proxy.hold(Side::ToClient);
                let proxy = &test.proxy;
                let mut acquiring = Box::pin(acquiring);
                let mut context = Context::from_waker(Waker::noop());
                assert!(acquiring.as_mut().poll(&mut context).is_pending());
                let (client, key) = (&mut test.client, key_of(&name));
                assert!(eventually(LONG, || client.exists(&key).unwrap_or(false)));
                executed += 1;
                if number % 2 == 0 {
                    proxy.cut(Cut::Reset);
                    drop(acquiring);
                } else {
                    drop(acquiring);
                    proxy.cut(Cut::Reset);
                }
                proxy.release(Side::ToClient);
            }
        }
        let events = test.tenure.events();
        if number % 3 != 1 {
            events.wait_for(connections + 1, LONG, |event| *event == Observed::Connected)?;
        }
        test.assert_deleted(&name, &format!("cut after {span:?}, {number}"))?;
        // A request that continued after the reset may have replaced the token of its unanswered
        // attempt, and then renewed it.
        let seen = test.command_log.commands_with_key(&key_of(&name))?;
        assert!(number % 3 != 0 || !seen.iter().any(is_renewal), "{seen:?}");
        test.command_log.clear()?;
    }
    assert!(executed >= instants / 3);
    test.assert_nothing_left()
}

/// Drops a request that was sent to a frozen server. The server resumes either before or after the
/// client gives up the connection.
fn frozen(kind: ServerVersion, instants: usize) -> Outcome {
    let mut test = TestContext::start(kind)?;
    for number in 0..instants {
        let span = drop_time(number, instants, test.trip, test.trip * 2);
        let name = test.next_name();
        let acquiring = test.tenure.locks().lock(&name).lease(LEASE).acquire();
        let faults = || test.count(|event| matches!(event, Observed::Disconnected(_)));
        let known = faults();
        test.server.freeze(true);
        drop_after(acquiring, span, number % 4 < 2);
        let given_up = number % 2 == 0;
        if given_up {
            test.tenure.events().wait_for(known + 1, LONG, |event| {
                matches!(event, Observed::Disconnected(_))
            })?;
        }
        test.server.freeze(false);
        test.assert_deleted(&name, &format!("{span:?}, {given_up}"))?;
    }
    test.assert_nothing_left()
}

/// A renewal is a `SET` that replaces a token with itself, or a script with one token and a TTL.
fn is_renewal(seen: &ExecutedCommand) -> bool {
    match seen.name().as_str() {
        "SET" => seen.args.get(3).is_some_and(|arg| arg == b"IFEQ") && seen.args[2] == seen.args[4],
        "EVAL" | "EVALSHA" => seen.args.len() == 6,
        _ => false,
    }
}

fn command_lines<'a>(seen: impl IntoIterator<Item = &'a ExecutedCommand>) -> Vec<String> {
    let words = |seen: &ExecutedCommand| {
        (0..seen.args.len())
            .map(|at| seen.arg(at))
            .collect::<Vec<_>>()
    };
    seen.into_iter().map(|seen| words(seen).join(" ")).collect()
}

/// Defines tests from a function, and its numbers of drop times on new servers and on Redis 7.0.
macro_rules! tests {
    ($( $name:ident: $test:ident, $instants:expr, $on_oldest:expr; )*) => { $(
        #[test]
        fn $name() -> Outcome {
            ServerVersion::selected().into_iter().try_for_each(|kind| match kind {
                ServerVersion::Redis70 => $test(kind, $on_oldest),
                _ => $test(kind, $instants),
            })
        }
    )* };
}

tests! {
    cancelled_acquire_leaves_no_key: acquire, 200, 60;
    cancelled_wait_for_local_holder_leaves_no_key: behind_local_holder, 60, 20;
    cancelled_wait_for_remote_holder_leaves_no_key: behind_remote_holder, 60, 20;
    cancelled_run_leaves_no_key: run, 60, 20;
    cancellation_with_broken_connection_leaves_no_key: cut, 60, 21;
    cancellation_with_frozen_server_leaves_no_key: frozen, 16, 8;
}
