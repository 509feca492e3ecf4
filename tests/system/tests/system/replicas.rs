//! Tests of rule S16 on real servers: a grant or a renewal counts only after replicas have
//! confirmed it.

use std::assert_matches;
use std::time::Duration;

use tenure_client::{
    Cause, Confirmed, Error, Failure as ClientFailure, Lock, LockOptions, Reason, ReplicasFault,
    Wait,
};
use tenure_core::commands::{CHANGE_RESULT, RELEASE_WITH_MIN_HOLD};
use tenure_support::{Attempted, Reply, assert_in_time};
use tenure_support::{
    Client, Cut, Failure, Observed, Proxy, Server, ServerVersion, Side, TestClient, eventually,
    key_of,
};

use crate::parallel::on_all_kinds;

type Outcome = Result<(), Failure>;

/// Longer than any test, so that a key is gone only if the client has deleted it.
const LEASE: Duration = Duration::from_hours(1);
/// A lease whose end a test waits for.
const SHORT_LEASE: Duration = Duration::from_secs(3);
const WITHIN: Duration = Duration::from_millis(200);
const SOON: Duration = Duration::from_secs(15);

/// Runs a test on each kind of server in parallel, with a primary, a replica, and a client of the
/// primary.
fn on_each_server(test: impl Fn(&Server, &Server, &TestClient) -> Outcome + Sync) -> Outcome {
    on_all_kinds(|kind| {
        let server = Server::start(kind, &[])?;
        let replica = server.start_replica()?;
        let tenure = TestClient::connect(&server.url(), "me")?;
        test(&server, &replica, &tenure)
    })
}

fn options() -> LockOptions {
    LockOptions::new()
        .lease(LEASE)
        .replicas(1, WITHIN)
        .wait(SOON)
}

fn try_once(tenure: &TestClient, options: LockOptions) -> Result<Result<Lock, Error>, Failure> {
    tenure.wait(tenure.locks().lock("a").options(options).try_acquire())
}

fn hold(tenure: &TestClient) -> Result<Lock, Failure> {
    hold_for(tenure, LEASE)
}

fn hold_for(tenure: &TestClient, lease: Duration) -> Result<Lock, Failure> {
    let request = tenure.locks().lock("a").options(options().lease(lease));
    Ok(tenure.wait(request.acquire())??)
}

fn failure_of(refused: Result<Lock, Error>) -> Result<ClientFailure, Failure> {
    match refused {
        Err(
            Error::Unavailable(Reason::Failure { failure, .. })
            | Error::Denied(Reason::Failure { failure, .. })
            | Error::Misconfigured(Reason::Failure { failure, .. }),
        ) => Ok(failure),
        other => Err(format!("{other:?}").into()),
    }
}

const NONE_OF_ONE: ClientFailure = ClientFailure::Unconfirmed(Confirmed::new(0, 1));

fn token(client: &mut Client) -> Result<Option<Vec<u8>>, Failure> {
    client.get(&key_of("a"))
}

#[test]
fn rule_s16_unconfirmed_lock_is_refused_and_its_key_is_deleted() -> Outcome {
    on_each_server(|server, replica, tenure| {
        let mut client = server.client()?;
        tenure.release(hold(tenure)?)?;
        replica.freeze(true);
        assert_eq!(failure_of(try_once(tenure, options())?)?, NONE_OF_ONE);
        assert_in_time!(eventually(SOON, || !client
            .exists(&key_of("a"))
            .unwrap_or(true)));
        // Requests that need no replicas are not affected.
        let plain = LockOptions::new().lease(LEASE);
        tenure.release(try_once(tenure, plain)??)?;
        replica.freeze(false);
        tenure.release(hold(tenure)?)?;
        Ok(())
    })
}

#[test]
fn rule_s16_waiter_gets_the_lock_when_the_frozen_replica_resumes() -> Outcome {
    on_each_server(|server, replica, tenure| {
        let mut client = server.client()?;
        replica.freeze(true);
        let waiting = tenure.spawn(tenure.locks().lock("a").options(options()).acquire());
        let mut first = None;
        // Wait until the first token was replaced by a second one.
        assert_in_time!(eventually(SOON, || {
            let now = token(&mut client).ok().flatten();
            first = first.take().or_else(|| now.clone());
            now.is_some() && now != first
        }));
        assert!(!waiting.is_finished());
        replica.freeze(false);
        let lock = tenure.wait(waiting)???;
        assert!(lock.is_held());
        tenure.release(lock)
    })
}

#[test]
fn rule_s16_lock_is_lost_when_no_replica_confirms_its_renewals() -> Outcome {
    on_each_server(|server, replica, tenure| {
        // The holder gives up long before its key expires.
        let options = options()
            .renew_every(SHORT_LEASE / 5)
            .give_up_after(SHORT_LEASE);
        let lock = tenure.wait(tenure.locks().lock("a").options(options).acquire())??;
        replica.freeze(true);
        let lost = tenure.lost(&lock.held(), SOON)?;
        assert_matches!(lost.cause, Cause::Expired { .. }, "{lost}");
        let unconfirmed = |event: &Observed| matches!(event, Observed::RenewalFailed(_, Error::Unavailable(Reason::Failure { failure, .. })) if *failure == NONE_OF_ONE);
        assert!(tenure.events().count(unconfirmed) > 0);
        // The primary has executed the renewals. The client does not delete the key while the guard
        // exists.
        let mut client = server.client()?;
        assert!(client.exists(&key_of("a"))?);
        drop(lock);
        assert_in_time!(eventually(SOON, || !client
            .exists(&key_of("a"))
            .unwrap_or(true)));
        replica.freeze(false);
        Ok(())
    })
}

#[test]
fn rule_s16_only_one_of_two_primaries_has_a_holder() -> Outcome {
    on_each_server(|server, replica, tenure| {
        let lock = hold_for(tenure, SHORT_LEASE)?;
        // The old primary keeps executing renewals, but its replica no longer receives them.
        replica.promote()?;
        let other = TestClient::connect(&replica.url(), "the other")?;
        let plain = LockOptions::new().lease(LEASE).wait(SOON);
        // The new primary has the confirmed lock.
        let attempt = try_once(&other, plain.clone())?;
        let holder = attempt.holder().ok_or("granted a second time")?;
        assert_eq!(holder.label.as_deref(), Some("me"));
        let request = other.locks().lock("a").options(plain).acquire();
        let next = other.wait(request)??;
        assert!(!lock.is_held());
        let lost = tenure.lost(&lock.held(), SOON)?;
        assert_matches!(lost.cause, Cause::Expired { .. }, "{lost}");
        // Without a replica, no lock is granted on the old primary, even if the key is free.
        server.client()?.del(&key_of("a"))?;
        assert_eq!(failure_of(try_once(tenure, options())?)?, NONE_OF_ONE);
        assert!(next.is_held());
        Ok(())
    })
}

#[test]
fn rule_s16_lagging_replica_lacks_only_locks_that_were_never_granted() -> Outcome {
    on_each_server(|server, replica, tenure| {
        replica.freeze(true);
        // The key can still reach the replica. The other client then waits until it expires.
        let options = options().lease(SHORT_LEASE);
        let waiting = tenure.spawn(tenure.locks().lock("a").options(options).acquire());
        let mut client = server.client()?;
        assert_in_time!(eventually(SOON, || client
            .exists(&key_of("a"))
            .unwrap_or(false)));
        // The replica is promoted before the client has a confirmation, and grants the lock to
        // another client.
        server.freeze(true);
        replica.freeze(false);
        replica.promote()?;
        let other = TestClient::connect(&replica.url(), "the other")?;
        let plain = LockOptions::new().lease(LEASE).wait(SOON);
        let next = other.wait(other.locks().lock("a").options(plain).acquire())??;
        server.freeze(false);
        let result = tenure.wait_at_most(2 * SOON, waiting)??;
        assert_matches!(result, Err(Error::Unavailable(_)));
        assert!(next.is_held());
        Ok(())
    })
}

#[test]
fn rule_s16_unanswered_attempt_is_confirmed_only_after_a_new_write() -> Outcome {
    on_each_server(|server, replica, _| {
        let proxy = Proxy::start(server.addr())?;
        let url = format!("redis://{}/", proxy.addr());
        let tenure = TestClient::connect(&url, "me")?;
        tenure.release(hold(&tenure)?)?;
        replica.freeze(true);
        let mut client = server.client()?;
        let waiting = tenure.spawn(tenure.locks().lock("a").options(options()).acquire());
        let mut seen = Vec::new();
        let mut changes = |count: usize| {
            eventually(SOON, || {
                if let Ok(Some(now)) = token(&mut client)
                    && seen.last() != Some(&now)
                {
                    seen.push(now);
                }
                seen.len() >= count
            })
        };
        assert!(changes(1));
        proxy.cut(Cut::Reset);
        // The client replaces its token on the new connection. It then writes again, because that
        // write is not confirmed either.
        assert!(changes(3));
        assert!(!waiting.is_finished());
        replica.freeze(false);
        let lock = tenure.wait(waiting)???;
        proxy.release(Side::ToClient);
        tenure.release(lock)
    })
}

/// After a broken connection, the client sends these again. `WAIT` covers only the writes of its
/// own connection, so it would succeed at once if the repeat wrote nothing.
#[test]
fn rule_s16_repeated_minimum_hold_or_removal_of_a_record_needs_its_replica() -> Outcome {
    on_each_server(|server, replica, _| {
        for key in ["lock", "record"] {
            server.client()?.set(key, "token", None)?;
        }
        replica.freeze(true);
        let removal = [CHANGE_RESULT.text, "2", "lock", "record", "token"];
        let script = RELEASE_WITH_MIN_HOLD.text;
        let hold = [script, "1", "lock", "placeholder", "3600000", "1", "token"];
        for arguments in [&removal[..], &removal, &hold, &hold] {
            let mut connection = server.client()?;
            let reply = connection.ok(&[&["EVAL"], arguments].concat())?;
            assert_eq!(reply, Reply::Int(1));
            let confirmed = connection.ok(&["WAIT", "1", "100"])?;
            assert_eq!(confirmed, Reply::Int(0), "{arguments:?}");
        }
        assert!(!server.client()?.exists("record")?);
        Ok(())
    })
}

#[test]
fn rule_s16_on_disk_requires_an_append_only_file() -> Outcome {
    for kind in ServerVersion::selected() {
        // A replica reports only once per second what it has written to disk.
        let options = || {
            options()
                .replicas(1, Duration::from_millis(2_500))
                .on_disk()
        };
        let server = Server::start(kind, &[])?;
        let _replica = server.start_replica()?;
        let tenure = TestClient::connect(&server.url(), "me")?;
        let fault = match kind {
            ServerVersion::Redis70 => ReplicasFault::UnknownCommand,
            _ => ReplicasFault::NoAppendOnlyFile,
        };
        let refused = failure_of(try_once(&tenure, options())?)?;
        assert_eq!(refused, ClientFailure::Replicas(fault), "{kind}");
        let mut client = server.client()?;
        assert_in_time!(eventually(SOON, || !client
            .exists(&key_of("a"))
            .unwrap_or(true)));
        if fault == ReplicasFault::UnknownCommand {
            continue;
        }
        let on_disk = ["--appendfsync", "always"];
        let server = Server::start_with_data(kind, &on_disk)?;
        let replica = server.start_replica()?;
        replica.client()?.config_set("appendfsync", "always")?;
        let tenure = TestClient::connect(&server.url(), "me")?;
        // This may take a while, because the replica first rewrites its append-only file.
        let request = tenure.locks().lock("a").options(options());
        let lock = tenure.wait(request.acquire())??;
        tenure.wait(lock.renew_now())??;
        tenure.release(lock)?;
        replica.freeze(true);
        let refused = failure_of(try_once(&tenure, options())?)?;
        assert_eq!(refused, NONE_OF_ONE, "{kind}");
        replica.freeze(false);
    }
    Ok(())
}

#[test]
fn rule_s16_request_that_needs_replicas_fails_on_a_server_without_them() -> Outcome {
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, &[])?;
        let tenure = TestClient::connect(&server.url(), "me")?;
        let refused = try_once(&tenure, options())?;
        assert!(
            refused
                .as_ref()
                .is_err_and(|why| why.is_retryable()
                    && why.to_string().contains("0 of 1 replicas confirmed")),
            "{refused:?}"
        );
        assert_in_time!(eventually(SOON, || server
            .client()
            .and_then(|mut client| client.exists(&key_of("a")))
            .is_ok_and(|exists| !exists)));
        let options = LockOptions::new().lease(LEASE).on_disk();
        let refused = try_once(&tenure, options.wait(Wait::Now))?;
        assert_matches!(refused, Err(Error::Misconfigured(Reason::Config(_))));
    }
    Ok(())
}

#[test]
fn rule_s16_only_requests_with_replicas_need_the_right_to_use_wait() -> Outcome {
    on_each_server(|server, _, _| {
        let user = [
            "ACL", "SETUSER", "app", "reset", "on", ">p", "~lock:*", "+@all",
        ];
        server.client()?.ok(&user)?;
        server.client()?.ok(&["ACL", "SETUSER", "app", "-wait"])?;
        let url = format!("redis://app:p@{}/", server.addr());
        let tenure = TestClient::connect(&url, "me")?;
        let plain = LockOptions::new().lease(LEASE);
        tenure.release(try_once(&tenure, plain)??)?;
        let refused = try_once(&tenure, options())?;
        assert_matches!(refused, Err(Error::Denied(_)));
        let denied = ClientFailure::Replicas(ReplicasFault::NotPermitted);
        assert_eq!(failure_of(refused)?, denied);
        let mut client = server.client()?;
        assert_in_time!(eventually(SOON, || !client
            .exists(&key_of("a"))
            .unwrap_or(true)));
        client.ok(&["ACL", "SETUSER", "app", "+wait"])?;
        tenure.release(hold(&tenure)?)
    })
}

#[test]
fn locks_that_wait_for_replicas_do_not_delay_other_locks() -> Outcome {
    on_each_server(|_, replica, tenure| {
        replica.freeze(true);
        let slow = LockOptions::new()
            .lease(LEASE)
            .replicas(1, Duration::from_mins(1));
        let waiting = tenure.spawn(tenure.locks().lock("a").options(slow).acquire());
        let plain = tenure.locks().lock("b").lease(LEASE);
        // If this request were queued behind the `WAIT`, the test would time out.
        let lock = tenure.wait(plain.acquire())??;
        tenure.wait(lock.renew_now())??;
        tenure.release(lock)?;
        assert!(!waiting.is_finished());
        waiting.abort();
        replica.freeze(false);
        Ok(())
    })
}

#[test]
fn a_client_with_replicas_closes_both_connections() -> Outcome {
    on_each_server(|server, _, tenure| {
        let lock = hold(tenure)?;
        tenure
            .wait(tenure.locks().lock("b").lease(LEASE).acquire())??
            .abandon();
        let closing = tenure.locks().close();
        let lost = tenure.lost(&lock.held(), SOON)?;
        assert_matches!(lost.cause, Cause::Closed);
        drop(lock);
        tenure.wait(closing)?;
        let mut client = server.client()?;
        assert!(!client.exists(&key_of("a"))?);
        assert_in_time!(eventually(SOON, || client
            .cmd(&["CLIENT", "LIST"])
            .is_ok_and(|list| !list.text().contains("name=tenure"))));
        Ok(())
    })
}

#[test]
fn rule_s16_replicated_lock_works_on_threads_and_on_smol() -> Outcome {
    on_each_server(|server, _, tenure| {
        let on_threads = tenure_blocking::connect(&server.url())?;
        let on_smol = smol::block_on(tenure_smol::connect(&server.url()))?;
        for locks in [
            on_threads,
            tenure_blocking::BlockingLocks::from_async(on_smol),
        ] {
            // Use another thread, so that the test fails if the request hangs.
            let request = locks
                .request("a")
                .options(options().renew_every(3 * WITHIN));
            let acquiring = std::thread::spawn(move || request.acquire());
            assert_in_time!(eventually(2 * SOON, || acquiring.is_finished()));
            let lock = acquiring.join().map_err(|_| "the request panicked")??;
            let mut previous = lock.remaining();
            let is_renewed = || std::mem::replace(&mut previous, lock.remaining()) < previous;
            assert_in_time!(eventually(SOON, is_renewed));
            assert!(try_once(tenure, options())?.holder().is_some());
            assert_in_time!(lock.release()?.confirmed);
            locks.close();
        }
        Ok(())
    })
}
