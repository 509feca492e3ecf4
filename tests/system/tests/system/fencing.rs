//! Tests that fences increase on real servers, even after a restart or a loss of data.

use std::assert_matches;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tenure_client::fence::{FencedWrite, WriteResult};
use tenure_client::{Error, Failure as ClientFailure, FenceFault, Lock, Reason, Wait};
use tenure_core::internal::EXTEND_FENCE_COUNTER;
use tenure_support::{Attempted, out_of_time};
use tenure_support::{
    Client, Cut, Failure, Proxy, Reply, Server, ServerVersion, Side, TestClient, eventually, key_of,
};

type Outcome = Result<(), Failure>;

const MINUTE: Duration = Duration::from_mins(1);
const SOON: Duration = Duration::from_secs(20);
const DAY_US: u64 = 86_400_000_000;
const COUNTER: &str = "lock:{lock:a}:fence";

fn on_each_server(test: impl Fn(&mut Server, &TestClient, &mut Client) -> Outcome) -> Outcome {
    for kind in ServerVersion::selected() {
        let mut server = Server::start(kind, &[])?;
        let tenure = TestClient::connect(&server.url(), "me")?;
        let mut client = server.client()?;
        test(&mut server, &tenure, &mut client).inspect_err(|_| println!("on {kind}"))?;
    }
    Ok(())
}

fn try_above(tenure: &TestClient, floor: u64) -> Result<Result<Lock, Error>, Failure> {
    let request = tenure.locks().lock("a").lease(MINUTE).wait(SOON);
    tenure.wait(request.fence_above(floor).acquire())
}

fn hold(tenure: &TestClient) -> Result<(Lock, u64), Failure> {
    let lock = try_above(tenure, 0)??;
    let fence = lock.fence().ok_or("no fence")?;
    Ok((lock, fence))
}

/// Takes the lock with a fence, and releases it.
fn fence(tenure: &TestClient) -> Result<u64, Failure> {
    let (lock, fence) = hold(tenure)?;
    tenure.release(lock)?;
    Ok(fence)
}

/// The server's time in microseconds.
fn server_time(client: &mut Client) -> Result<u64, Failure> {
    let Reply::Array(parts) = client.ok(&["TIME"])? else {
        return Err("no time".into());
    };
    let [secs, micros] = &parts[..] else {
        return Err("no time".into());
    };
    Ok(secs.text().parse::<u64>()? * 1_000_000 + micros.text().parse::<u64>()?)
}

fn failure_of(refused: Result<Lock, Error>) -> Result<ClientFailure, Failure> {
    match refused {
        Err(Error::Misconfigured(Reason::Failure { failure, .. })) => Ok(failure),
        other => Err(format!("{other:?}").into()),
    }
}

#[test]
fn rule_s14_each_holder_has_a_higher_fence_than_the_one_before() -> Outcome {
    on_each_server(|server, tenure, client| {
        let (before, mut last) = (server_time(client)?, 0);
        for round in 0..20 {
            // The rounds alternate between a release, an expiry, a deletion and another client.
            let next = match round % 4 {
                0 => fence(tenure)?,
                1 => {
                    let lock = tenure.locks().lock("a").lease(Duration::from_millis(50));
                    let lock = tenure.wait(lock.fenced().acquire())??;
                    let fence = lock.fence().ok_or("no fence")?;
                    lock.abandon();
                    fence
                }
                2 => {
                    let (_lock, fence) = hold(tenure)?;
                    client.del(&key_of("a"))?;
                    fence
                }
                _ => fence(&TestClient::connect(&server.url(), "other")?)?,
            };
            assert!(next > last, "round {round}: {next} after {last}");
            last = next;
        }
        // The fence is the server's time, unless the counter is higher.
        assert!(last >= before && last <= server_time(client)? + 1);
        let left = client.pttl(COUNTER)?.ok_or("the counter does not expire")?;
        assert!(
            left > Duration::from_micros(DAY_US) - MINUTE
                && left <= Duration::from_micros(DAY_US) + MINUTE
        );
        Ok(())
    })
}

#[test]
fn rule_s14_fences_never_decrease_after_the_server_loses_data() -> Outcome {
    on_each_server(|server, tenure, client| {
        let first = fence(tenure)?;
        // The counter expires or is deleted.
        client.del(COUNTER)?;
        let second = fence(tenure)?;
        assert!(second > first);
        // The server loses all data.
        server.restart_empty()?;
        let third = fence(tenure)?;
        assert!(third > second);
        // The clock is set back. This has the same effect as a counter that is ahead.
        let ahead = server_time(&mut server.client()?)? + 3_600_000_000;
        let mut client = server.client()?;
        client.set(COUNTER, &ahead.to_string(), None)?;
        assert_eq!(fence(tenure)?, ahead + 1);
        assert_eq!(fence(tenure)?, ahead + 2);
        // The counter expires one day after the time that it contains.
        let left = client.pttl(COUNTER)?.ok_or("the counter does not expire")?;
        assert!(left > Duration::from_micros(DAY_US + 3_600_000_000) - MINUTE);
        Ok(())
    })
}

#[test]
fn rule_s14_fence_above_is_respected_and_refused_if_far_in_the_future() -> Outcome {
    on_each_server(|_, tenure, client| {
        let floor = server_time(client)? + DAY_US - 60_000_000;
        let lock = try_above(tenure, floor)??;
        assert_eq!(lock.fence(), Some(floor + 1));
        tenure.release(lock)?;
        client.del(COUNTER)?;
        let far = server_time(client)? + DAY_US + 60_000_000;
        let refused = try_above(tenure, far)?;
        assert_eq!(
            failure_of(refused)?,
            ClientFailure::Fence(FenceFault::FenceAboveTooHigh)
        );
        assert_eq!(client.keys()?, [""; 0]);
        let counters = [
            (far.to_string(), FenceFault::CounterTooHigh),
            ("9007199254740993".to_owned(), FenceFault::CounterTooHigh),
            ("9".repeat(400), FenceFault::CounterTooHigh),
            (String::new(), FenceFault::InvalidCounter),
            ("12x".to_owned(), FenceFault::InvalidCounter),
            ("-5".to_owned(), FenceFault::InvalidCounter),
            ("0x10".to_owned(), FenceFault::InvalidCounter),
            ("1e15".to_owned(), FenceFault::InvalidCounter),
            (" 1".to_owned(), FenceFault::InvalidCounter),
        ];
        for (counter, fault) in counters {
            client.set(COUNTER, &counter, None)?;
            let refused = try_above(tenure, 0)?;
            assert_eq!(
                failure_of(refused)?,
                ClientFailure::Fence(fault),
                "{counter}"
            );
            assert_eq!(client.keys()?, [COUNTER]);
            assert_eq!(client.get(COUNTER)?, Some(counter.into_bytes()));
        }
        client.del(COUNTER)?;
        client.ok(&["RPUSH", COUNTER, "x"])?;
        assert_eq!(
            failure_of(try_above(tenure, 0)?)?,
            ClientFailure::Fence(FenceFault::InvalidCounter)
        );
        // A lock without a fence does not read the counter.
        let lock = tenure.hold("a", MINUTE)?;
        assert_eq!(lock.fence(), None);
        tenure.release(lock)
    })
}

#[test]
fn rule_s14_fenced_and_unfenced_holders_exclude_each_other() -> Outcome {
    on_each_server(|server, tenure, client| {
        let other = TestClient::start(&server.url(), |config| {
            config.max_poll_interval(Duration::MAX)
        })?;
        for (first, second) in [(false, true), (true, false), (true, true)] {
            let request_on = |owner: &TestClient, fenced| {
                let request = owner.locks().lock("a").lease(MINUTE);
                if fenced { request.fenced() } else { request }
            };
            let lock = tenure.wait(request_on(tenure, first).acquire())??;
            let token = client.get(&key_of("a"))?.ok_or("no key")?;
            assert_eq!(token.starts_with(b"tn1:f:"), first);
            let attempt = other.wait(request_on(&other, second).try_acquire())?;
            let holder = attempt.holder().ok_or("granted twice")?;
            assert_eq!(holder.label.as_deref(), Some("me"));
            assert!(holder.remaining.is_some());
            // Only the release can wake the waiter, because it does not poll.
            let waiting = other.spawn(request_on(&other, second).wait(Wait::Forever).acquire());
            let inspection = other
                .wait(other.locks().inspect("a"))??
                .ok_or("no holder")?;
            assert_eq!(inspection.fence, lock.fence());
            tenure.release(lock)?;
            let lock = other.wait(waiting)???;
            assert_eq!(lock.fence().is_some(), second);
            other.release(lock)?;
        }
        // If the current holder has no fence, `inspect` does not show the fence of an earlier
        // holder.
        let _lock = tenure.hold("a", MINUTE)?;
        let inspection = other
            .wait(other.locks().inspect("a"))??
            .ok_or("no holder")?;
        assert!(client.exists(COUNTER)? && inspection.fence.is_none());
        Ok(())
    })
}

#[test]
fn rule_s14_unanswered_attempt_gets_a_new_fence_that_renewals_keep() -> Outcome {
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, &[])?;
        let proxy = Proxy::start(server.addr())?;
        let tenure = TestClient::connect(&proxy.url(), "me")?;
        let mut client = server.client()?;
        fence(&tenure)?;
        proxy.hold(Side::ToClient);
        let request = tenure.locks().lock("a").lease(MINUTE).fenced();
        let waiting = tenure.spawn(request.wait(SOON).acquire());
        if !eventually(SOON, || client.exists(&key_of("a")).unwrap_or(false)) {
            return Err(out_of_time("nothing was acquired"));
        }
        let left: u64 = String::from_utf8(client.get(COUNTER)?.ok_or("none")?)?.parse()?;
        proxy.cut(Cut::Reset);
        proxy.release(Side::ToClient);
        let lock = tenure.wait(waiting)???;
        let token = String::from_utf8(client.get(&key_of("a"))?.ok_or("no key")?)?;
        assert!(
            token.ends_with(".3"),
            "{kind}: the old token was not replaced"
        );
        let fence = lock.fence().ok_or("no fence")?;
        assert!(fence > left, "{kind}: {fence} after {left}");
        tenure.wait(lock.renew_now())??;
        assert_eq!(client.get(COUNTER)?, Some(fence.to_string().into_bytes()));
        assert_eq!(lock.fence(), Some(fence));
        tenure.release(lock)?;
    }
    Ok(())
}

#[test]
fn rule_s14_server_out_of_memory_grants_no_fenced_lock_and_keeps_no_key() -> Outcome {
    on_each_server(|_, tenure, client| {
        let before = fence(tenure)?;
        client.config_set("maxmemory", "1")?;
        let request = tenure.locks().lock("a").lease(MINUTE).fenced();
        let refused = tenure.wait(request.try_acquire())?;
        assert_matches!(refused, Err(Error::Unavailable(_)));
        client.config_set("maxmemory", "0")?;
        assert!(!client.exists(&key_of("a"))?);
        assert!(fence(tenure)? > before);
        Ok(())
    })
}

#[test]
fn fenced_write_succeeds_only_for_the_newest_holder() -> Outcome {
    on_each_server(|_, tenure, client| {
        let mut write = |fence: u64, value: &str| -> Result<Option<WriteResult>, Failure> {
            let data = b"{lock:a}:data";
            let write = FencedWrite::new("lock:", b"a", fence, data, value.as_bytes())?;
            let mut words: Vec<&[u8]> = vec![b"EVAL", write.text.as_bytes(), b"3"];
            words.extend(write.keys.iter().map(Vec::as_slice));
            words.extend(write.arguments.iter().map(Vec::as_slice));
            match client.ok(&words)? {
                Reply::Int(answer) => Ok(WriteResult::of(answer)),
                other => Err(format!("{other:?}").into()),
            }
        };
        let (first, old) = hold(tenure)?;
        assert_eq!(write(old, "of the first")?, Some(WriteResult::Done));
        tenure.release(first)?;
        // The old fence is refused if the lock is free, held without a fence, or held with a newer
        // fence.
        assert_eq!(write(old, "too late")?, Some(WriteResult::NotHeld));
        let plain = tenure.hold("a", MINUTE)?;
        assert_eq!(write(old, "too late")?, Some(WriteResult::NotHeld));
        tenure.release(plain)?;
        let (second, new) = hold(tenure)?;
        assert_eq!(write(old, "too late")?, Some(WriteResult::NotHeld));
        assert_eq!(write(new, "of the second")?, Some(WriteResult::Done));
        assert_eq!(write(new, "of the second again")?, Some(WriteResult::Done));
        tenure.release(second)
    })?;
    // The write is also refused if the data has a higher fence, for example because somebody has
    // lowered the counter.
    on_each_server(|_, tenure, client| {
        let (lock, fence) = hold(tenure)?;
        let data = "data";
        client.ok(&[
            "HSET",
            data,
            "fence",
            &(fence + 1).to_string(),
            "value",
            "x",
        ])?;
        let write = FencedWrite::new("lock:", b"a", fence, data.as_bytes(), b"y")?;
        let mut words: Vec<&[u8]> = vec![b"EVAL", write.text.as_bytes(), b"3"];
        words.extend(write.keys.iter().map(Vec::as_slice));
        words.extend(write.arguments.iter().map(Vec::as_slice));
        assert_matches!(client.ok(&words)?, Reply::Int(-1));
        tenure.release(lock)
    })
}

#[test]
fn fences_are_based_on_the_server_clock() -> Outcome {
    on_each_server(|_, tenure, _| {
        let fence = fence(tenure)?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
        let difference = Duration::from_micros(fence).abs_diff(now);
        assert!(difference < MINUTE, "{difference:?}");
        Ok(())
    })
}

#[test]
fn extension_keeps_the_counter_for_a_day_and_needs_only_the_rights_of_fences() -> Outcome {
    on_each_server(|_, _, client| {
        let now = server_time(client)?;
        let extend = ["EVAL", EXTEND_FENCE_COUNTER, "1", COUNTER];
        assert_matches!(client.ok(&extend)?, Reply::Int(0));
        let rights = "ACL SETUSER default -@all +eval +get +time +set +pttl";
        client.ok(&Vec::from_iter(rights.split(' ')))?;
        // A fence that is ahead of the clock keeps its later end.
        for (fence, hours) in [(now - DAY_US * 3, 24), (now + DAY_US / 2, 36)] {
            let fence = fence.to_string();
            client.ok(&["SET", COUNTER, &fence, "PX", "60000"])?;
            assert_matches!(client.ok(&extend)?, Reply::Int(1));
            assert_eq!(client.ok(&["GET", COUNTER])?.text(), fence);
            let Reply::Int(left_ms) = client.ok(&["PTTL", COUNTER])? else {
                return Err("no TTL".into());
            };
            assert_eq!((left_ms + 1_800_000) / 3_600_000, hours);
        }
        Ok(())
    })
}

#[test]
fn held_lock_writes_until_it_ends_and_says_why_not() -> Outcome {
    on_each_server(|server, _, client| {
        let locks = tenure_blocking::connect(&server.url())?;
        let lock = locks.request("a").fenced().lease(MINUTE).acquire()?;
        let key = lock.data_key("total")?;
        assert_eq!(lock.fenced_read(&key)?, None);
        lock.fenced_write(&key, "42")?;
        assert_eq!(lock.fenced_read(&key)?.as_deref(), Some(&b"42"[..]));
        assert_eq!(locks.list("")?.names.len(), 1);

        let later = locks
            .request("b")
            .fence_above(lock.fence().ok_or("no fence")?)
            .acquire()?;
        later.fenced_write("shared", "")?;
        assert_matches!(
            lock.fenced_write("shared", ""),
            Err(Error::Misconfigured(_))
        );
        assert_matches!(
            locks.acquire("c")?.fenced_write("c", ""),
            Err(Error::Misconfigured(_))
        );
        let released = later.held();
        later.release()?;
        assert_eq!(released.fenced_write("shared", ""), Err(Error::NotHeld));
        client.del("lock:a")?;
        assert_matches!(lock.fenced_write(&key, "43"), Err(Error::Lost(_)));

        let in_memory = tenure_blocking::memory().request("a").fenced().acquire()?;
        assert_matches!(
            in_memory.fenced_write("a", ""),
            Err(Error::Misconfigured(_))
        );
        Ok(())
    })
}
