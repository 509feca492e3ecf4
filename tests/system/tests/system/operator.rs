//! Tests of `inspect`, `list`, `force_release` and the server checks, on real servers.

use std::assert_matches;
use std::env;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use tenure_client::telemetry::Tracing;
use tenure_client::{
    Cause, Config, ConnectionFault, Error, Event, Failure as ClientFailure, LockOptions, Observer,
    Reason, UnsuitableServer, Warning,
};
use tenure_support::out_of_time;
use tenure_support::{
    Client, Cut, Failure, Observed, Proxy, Server, ServerVersion, Side, TestClient, eventually,
    key_of,
};

type Outcome = Result<(), Failure>;

const MINUTE: Duration = Duration::from_mins(1);
/// A lock with this lease is not renewed within [`SOON`], so only a notification reports its loss.
const HOUR: Duration = Duration::from_hours(1);
/// More than the rounding of any time that a server reports.
const SECOND: Duration = Duration::from_secs(1);
const SOON: Duration = Duration::from_secs(20);

fn on_each_server(test: impl Fn(&Server, &mut Client) -> Outcome) -> Outcome {
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, &[])?;
        let mut client = server.client()?;
        test(&server, &mut client).inspect_err(|_| println!("on {kind}"))?;
    }
    Ok(())
}

#[test]
fn inspect_describes_locks_and_foreign_keys() -> Outcome {
    on_each_server(|server, client| {
        let (holder, other) = (
            TestClient::connect(&server.url(), "the holder 1")?,
            TestClient::connect(&server.url(), "other")?,
        );
        let inspect = |name: &str| other.wait(other.locks().inspect(name));
        assert_eq!(inspect("a")??, None);
        let began = Instant::now();
        let lock = holder.hold("a", MINUTE)?;
        let found = inspect("a")??.ok_or("no holder")?;
        assert_eq!(found.label.as_deref(), Some("the%20holder%201"));
        let ago = found.since.ok_or("no time")?.elapsed()?;
        let passed = began.elapsed() + SECOND;
        assert!(ago < passed, "{ago:?}");
        let left = found.remaining.ok_or("no expiry")?;
        assert!(left + passed > MINUTE && left <= MINUTE, "{left:?}");
        assert_eq!(found.warnings, []);
        // A foreign key can have any size and any type.
        for (value, ttl) in [("", Some(MINUTE)), (&*"secret ".repeat(300_000), None)] {
            client.set(&key_of("b"), value, ttl)?;
            let found = inspect("b")??.ok_or("no holder")?;
            assert_eq!((&found.label, found.since), (&None, None));
            assert_eq!(found.remaining.is_some(), ttl.is_some());
            assert!(found.warnings.starts_with(&[Warning::ForeignValue]));
            assert_eq!(
                found.warnings.contains(&Warning::NeverExpires),
                ttl.is_none()
            );
            assert!(!found.to_string().contains("secret"));
        }
        client.ok(&["RPUSH", &key_of("c"), "secret"])?;
        let found = inspect("c")??.ok_or("no holder")?;
        assert_eq!(found.warnings, [Warning::NotAString, Warning::NeverExpires]);
        assert_eq!(
            other
                .events()
                .count(|event| matches!(event, Observed::Disconnected(_))),
            0
        );
        holder.release(lock)
    })
}

#[test]
fn list_finds_all_locks_among_thousands_of_keys() -> Outcome {
    on_each_server(|server, client| {
        let tenure = TestClient::connect(&server.url(), "me")?;
        let mut expected: Vec<String> = (0..700).map(|at| format!("order:{at}")).collect();
        // The longest name, and one with glob characters.
        expected.push(format!("order:{}", "{".repeat(1_018)));
        expected.push("order:[a]*?\\^-".to_owned());
        let locks: Result<Vec<_>, _> = expected
            .iter()
            .map(|name| tenure.hold(name, MINUTE))
            .collect();
        for at in 0..5_000 {
            client.set(&format!("cache:{at}"), "x", None)?;
        }
        client.set("lock:order:foreign", &"x".repeat(1_000_000), None)?;
        client.set("lock:{lock:order:1}:forced", "x", None)?;
        client.set("lock:order:%zz", "no name has this key", None)?;
        client.set("lock:other", "x", None)?;
        expected.push("order:foreign".to_owned());
        expected.sort();
        let listed = tenure.wait(tenure.locks().list("order:"))??;
        let names = listed.names.iter();
        let names: Vec<_> = names
            .map(|(name, _)| String::from_utf8_lossy(name))
            .collect();
        assert_eq!(names, expected);
        assert!(!listed.more);
        let by_me = |label: Option<&str>| label == Some("me");
        let mine = listed
            .names
            .iter()
            .filter(|(_, found)| by_me(found.label.as_deref()));
        assert_eq!(mine.count(), 702);
        let listed = tenure.wait(tenure.locks().list("order:[a]*"))??;
        assert_eq!(listed.names.len(), 1);
        let listed = tenure.wait(tenure.locks().list("").limit(10))??;
        assert_eq!((listed.names.len(), listed.more), (10, true));
        assert_eq!(tenure.wait(tenure.locks().list("nobody's"))??.names, []);
        assert_eq!(
            tenure
                .events()
                .count(|event| matches!(event, Observed::Disconnected(_))),
            0
        );
        drop(locks?);
        Ok(())
    })
}

#[test]
fn rule_s8_force_release_wakes_a_waiter_and_notifies_the_holder() -> Outcome {
    on_each_server(|server, client| {
        let a = TestClient::connect(&server.url(), "a")?;
        let b = TestClient::start(&server.url(), |config| {
            config.max_poll_interval(Duration::MAX)
        })?;
        let operator = TestClient::connect(&server.url(), "the operator")?;
        let lock = a.hold("n", MINUTE * 5)?;
        let waiting = b.spawn(b.locks().lock("n").lease(MINUTE * 5).acquire());
        if !eventually(SOON, || client.calls("set").is_ok_and(|calls| calls >= 2)) {
            return Err(out_of_time("the waiter made no attempt"));
        }
        let force = || operator.wait(operator.locks().force_release("n"));
        let removed = force()??.ok_or("nothing was removed")?;
        assert_eq!(removed.label.as_deref(), Some("a"));
        assert_eq!(removed.warning, None);
        // No renewal and no attempt is due for a minute.
        let lost = a.lost(&lock, SOON)?;
        assert_eq!(lost.cause, Cause::Forced);
        assert_eq!(lost.by.as_deref(), Some("the%20operator"));
        let next = b.wait_at_most(SOON, waiting)???;
        let forced_key = format!("lock:{{{}}}:forced", key_of("n"));
        let left = client
            .pttl(&forced_key)?
            .ok_or("the forced release left no record")?;
        assert!(left > MINUTE * 4 && left <= MINUTE * 5, "{left:?}");
        // The operator frees its own lock. This second call of the script uses `EVALSHA`.
        let mine = operator.hold("m", HOUR)?;
        let removed = operator.wait(operator.locks().force_release("m"))??;
        assert_eq!(
            removed.ok_or("nothing was removed")?.label.as_deref(),
            Some("the%20operator")
        );
        assert_eq!(operator.lost(&mine, SOON)?.cause, Cause::Forced);
        assert_eq!(client.calls("evalsha")?, 1);
        client.ok(&["SCRIPT", "FLUSH"])?;
        b.release(next)?;
        assert_eq!(force()??, None);
        // A foreign key is also deleted, but no record of the forced release is written.
        client.ok(&["DEL", &forced_key])?;
        client.set(&key_of("n"), &"x".repeat(2_000_000), None)?;
        let removed = force()??.ok_or("nothing was removed")?;
        assert_eq!(
            (removed.label, removed.warning),
            (None, Some(Warning::ForeignValue))
        );
        client.ok(&["RPUSH", &key_of("n"), "x"])?;
        let removed = force()??.ok_or("nothing was removed")?;
        assert_eq!(removed.warning, Some(Warning::NotAString));
        assert!(!client.exists(&key_of("n"))? && !client.exists(&forced_key)?);
        Ok(())
    })
}

#[test]
fn rule_s8_holder_learns_of_a_force_release_by_its_next_renewal() -> Outcome {
    on_each_server(|server, _| {
        let a = TestClient::start(&server.url(), |config| config.label("a").polling_only())?;
        let options = LockOptions::new().lease(HOUR).renew_every(SECOND / 5);
        let lock = a.wait(a.locks().lock("n").options(options).acquire())??;
        let operator = TestClient::connect(&server.url(), "b")?;
        let removed = operator.wait(operator.locks().force_release("n"))??;
        assert!(removed.is_some());
        let lost = a.lost(&lock, SOON)?;
        assert_eq!((lost.cause, lost.by.as_deref()), (Cause::Forced, Some("b")));
        Ok(())
    })
}

#[test]
fn force_release_works_while_the_server_is_out_of_memory() -> Outcome {
    on_each_server(|server, client| {
        let tenure = TestClient::connect(&server.url(), "me")?;
        let lock = tenure.hold("n", HOUR)?;
        client.config_set("maxmemory", "1")?;
        assert!(tenure.wait(tenure.locks().force_release("n"))??.is_some());
        assert_eq!(tenure.lost(&lock, SOON)?.cause, Cause::Forced);
        Ok(())
    })
}

#[test]
fn rule_s5_unanswered_force_release_reports_an_unknown_outcome() -> Outcome {
    on_each_server(|server, client| {
        let proxy = Proxy::start(server.addr())?;
        let holder = TestClient::connect(&server.url(), "holder")?;
        let tenure = TestClient::connect(&proxy.url(), "me")?;
        let lock = holder.hold("n", HOUR)?;
        proxy.hold(Side::ToClient);
        let forcing = tenure.spawn(tenure.locks().force_release("n"));
        if !eventually(SOON, || !client.exists(&key_of("n")).unwrap_or(true)) {
            return Err(out_of_time("nothing was forced"));
        }
        proxy.cut(Cut::Reset);
        proxy.release(Side::ToClient);
        match tenure.wait(forcing)?? {
            Err(error @ Error::OutcomeUnknown(_)) => assert!(!error.is_retryable(), "{error}"),
            other => return Err(format!("{other:?}").into()),
        }
        assert_eq!(holder.lost(&lock, SOON)?.cause, Cause::Forced);
        // The forced release is not sent again.
        let scripts = client.calls("eval")? + client.calls("evalsha")?;
        let again = holder.hold("n", MINUTE)?;
        tenure.wait(tenure.locks().ready())??;
        assert!(tenure.wait(tenure.locks().inspect("n"))??.is_some());
        assert_eq!(client.calls("eval")? + client.calls("evalsha")?, scripts);
        holder.release(again)
    })
}

#[test]
fn server_settings_that_endanger_locks_are_reported() -> Outcome {
    on_each_server(|server, client| {
        client.config_set("maxmemory", "1gb")?;
        client.config_set("maxmemory-policy", "allkeys-lru")?;
        let risk = |part: &'static str| move |event: &Observed| matches!(event, Observed::Risk(text) if text.contains(part));
        let tenure = TestClient::connect(&server.url(), "me")?;
        tenure.events().wait_for(1, SOON, risk("allkeys-lru"))?;
        tenure.events().wait_for(1, SOON, risk("#persistence"))?;
        // A server with a memory limit is safe if it does not evict and has persistence.
        client.config_set("maxmemory-policy", "noeviction")?;
        client.config_set("appendonly", "yes")?;
        let fine = TestClient::connect(&server.url(), "me")?;
        let lock = fine.hold("n", MINUTE)?;
        fine.wait(fine.locks().inspect("n"))??;
        fine.release(lock)?;
        assert_eq!(
            fine.events()
                .count(|event| matches!(event, Observed::Risk(_))),
            0
        );
        Ok(())
    })
}

#[test]
fn operator_commands_work_over_resp2() -> Outcome {
    for kind in ServerVersion::selected() {
        let evicts = ["--maxmemory", "1gb", "--maxmemory-policy", "volatile-ttl"];
        let no_hello = ["--rename-command", "HELLO", ""];
        let server = Server::start(kind, &[&no_hello[..], &evicts].concat())?;
        let tenure = TestClient::connect(&server.url(), "me")?;
        let evicts = |event: &Observed| matches!(event, Observed::Risk(text) if text.contains("volatile-ttl"));
        tenure.events().wait_for(1, SOON, evicts)?;
        let lock = tenure.hold("n", HOUR)?;
        let found = tenure
            .wait(tenure.locks().inspect("n"))??
            .ok_or("no holder")?;
        assert_eq!(found.label.as_deref(), Some("me"));
        assert_eq!(tenure.wait(tenure.locks().inspect("free"))??, None);
        assert_eq!(tenure.wait(tenure.locks().list(""))??.names.len(), 1);
        let force = || tenure.wait(tenure.locks().force_release("n"));
        assert_eq!(force()??.ok_or("no holder")?.label.as_deref(), Some("me"));
        assert_eq!(force()??, None);
        assert_eq!(tenure.lost(&lock, SOON)?.cause, Cause::Forced);
        let strict = TestClient::start(&server.url(), |config| config.strict_server())?;
        let refused = strict.wait(strict.locks().acquire("n"))?.map(drop);
        assert_matches!(refused, Err(Error::Misconfigured(_)));
    }
    Ok(())
}

#[test]
fn risk_of_eviction_reaches_standard_error_unless_an_observer_logs() -> Outcome {
    const STORE: &str = "TENURE_TEST_STORE";
    const TRACES: &str = "TENURE_TEST_TRACES";
    struct Silent;
    impl Observer for Silent {
        fn event(&self, _: &Event<'_>) {}
    }
    if let Ok(url) = env::var(STORE) {
        let mut config = Config::from_url(&url)?.observe(Silent);
        if env::var(TRACES)? == "true" {
            config = config.observe(Tracing);
        }
        let locks = tenure_blocking::connect_config(&config)?;
        let request = locks.request("job").at_most_once();
        request.once(HOUR, |_| Ok::<_, Error>(()))?;
        return Ok(());
    }

    let cache = ["--maxmemory", "1gb", "--maxmemory-policy", "allkeys-lfu"];
    for traces in [false, true] {
        let server = Server::start(ServerVersion::selected()[0], &cache)?;
        let output = Command::new(env::current_exe()?)
            .arg("risk_of_eviction_reaches_standard_error")
            .envs([(STORE, server.url()), (TRACES, traces.to_string())])
            .output()?;
        assert!(output.status.success(), "{output:?}");
        let printed = String::from_utf8(output.stderr)?;
        assert_eq!(printed.contains("evicts keys"), !traces, "{printed}");
    }
    Ok(())
}

#[test]
fn strict_client_refuses_a_server_that_may_evict_locks() -> Outcome {
    on_each_server(|server, client| {
        let strict = |url: &str| TestClient::start(url, |config| config.strict_server());
        client.config_set("maxmemory", "1gb")?;
        client.config_set("maxmemory-policy", "allkeys-lfu")?;
        let tenure = strict(&server.url())?;
        let waiting = tenure.wait_at_most(SOON, tenure.locks().acquire("n"))?;
        match waiting.map(drop) {
            Err(error @ Error::Misconfigured(_)) => {
                let text = error.to_string();
                assert!(
                    text.contains("noeviction") && text.contains("allkeys-lfu"),
                    "{text}"
                );
            }
            other => return Err(format!("{other:?}").into()),
        }
        assert!(tenure.wait(tenure.locks().inspect("n"))?.is_err());
        client.ok(&[
            "ACL", "SETUSER", "blind", "on", ">p", "~*", "&*", "+@all", "-info",
        ])?;
        client.config_set("maxmemory-policy", "noeviction")?;
        let blind = strict(&server.url().replace("redis://", "redis://blind:p@"))?;
        match blind
            .wait_at_most(SOON, blind.locks().acquire("n"))?
            .map(drop)
        {
            Err(Error::Misconfigured(Reason::Failure { failure, .. })) => {
                assert_eq!(
                    failure,
                    ClientFailure::Connection(ConnectionFault::UnsuitableServer(
                        UnsuitableServer::EvictionUnknown
                    ))
                );
            }
            other => return Err(format!("{other:?}").into()),
        }
        assert_eq!(client.calls("set")?, 0);
        // Each new connection checks the server again.
        let lock = tenure.wait(tenure.locks().lock("n").lease(MINUTE).acquire())?;
        tenure.release(lock?)?;
        let lock = strict(&server.url())?;
        let held = lock.hold("n", MINUTE)?;
        lock.release(held)
    })
}

#[test]
fn store_info_describes_the_server() -> Outcome {
    on_each_server(|server, client| {
        let replica = Server::start(
            server.kind(),
            &["--replicaof", "127.0.0.1", &server.port().to_string()],
        )?;
        let (tenure, of_replica) = (
            TestClient::connect(&server.url(), "me")?,
            TestClient::start(&replica.url(), |config| config)?,
        );
        let store_info = || tenure.wait(tenure.locks().store_info());
        let before = SystemTime::now();
        let info = store_info()??;
        assert_eq!(
            (&*info.refused, info.fact("role")),
            (&[][..], Some("master"))
        );
        let clock = info.clock.ok_or("no clock")?;
        assert!(
            before - SECOND < clock && clock < SystemTime::now() + SECOND,
            "{clock:?}"
        );
        for name in [
            "redis_version",
            "uptime_in_seconds",
            "maxmemory_policy",
            "aof_enabled",
            "connected_slaves",
        ] {
            assert!(info.fact(name).is_some(), "{name}: {info:?}");
        }
        assert_eq!(info.fact("no such fact"), None);
        client.config_set("maxmemory-policy", "allkeys-lru")?;
        assert_eq!(store_info()??.fact("maxmemory_policy"), Some("allkeys-lru"));
        let info = of_replica.wait(of_replica.locks().store_info())??;
        assert_eq!(info.fact("role"), Some("slave"));
        Ok(())
    })
}

#[test]
fn large_foreign_values_and_pages_fail_no_request() -> Outcome {
    on_each_server(|server, client| {
        let other = TestClient::connect(&format!("{}?prefix=", server.url()), "other")?;
        client.set("big", &"a".repeat(40 << 20), None)?;
        for request in [
            other.locks().lock("big").fair(),
            other.locks().lock("big").shared(),
        ] {
            let refused = other.wait(request.try_acquire())?;
            assert_matches!(refused, Err(Error::Taken { .. }));
        }

        client.del("big")?;
        for number in 0..200 {
            client.set(&format!("{number}{}", "a".repeat(5_000)), "a", None)?;
        }
        let _held = other.wait(other.locks().acquire("job"))??;
        assert_eq!(other.wait(other.locks().list(""))??.names.len(), 1);
        Ok(())
    })
}
