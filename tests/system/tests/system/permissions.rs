//! Tests the permission tables of `docs/permissions.md` on every server: the listed rights are
//! sufficient, and each one is necessary.

use std::path::Path;
use std::time::Duration;

use tenure_client::{Error, Wait};
use tenure_support::{Attempted, out_of_time};
use tenure_support::{
    Cut, Failure, Observed, Proxy, Server, ServerVersion, Side, TestClient, eventually, key_of,
};

use crate::parallel::on_all_kinds;

type Outcome = Result<(), Failure>;

const NAME: &str = "orders";
const KEYS: &str = "~lock:*";
const SOON: Duration = Duration::from_secs(20);
const MINUTE: Duration = Duration::from_mins(1);

/// Returns the title and the commands of the table row for a server.
const fn row(kind: ServerVersion) -> (&'static str, &'static [&'static str]) {
    match kind {
        ServerVersion::Redis86 => (
            "Redis 8.4 and newer",
            &["set", "delex", "eval", "evalsha", "get", "pexpire"],
        ),
        ServerVersion::Valkey91 => ("Valkey 9.0 and newer", &["set", "delifeq"]),
        ServerVersion::Valkey81 => ("Valkey 8.1", &["set", "eval", "evalsha", "get", "del"]),
        _ => (
            "older, from Redis 6.2 on",
            &["set", "eval", "evalsha", "get", "pexpire", "del"],
        ),
    }
}

/// Starts a server and a proxy, and creates a user with exactly these rights. Also returns the
/// user's URL.
fn with_user(kind: ServerVersion, rights: &[String]) -> Result<(Server, Proxy, String), Failure> {
    let server = Server::start(kind, &[])?;
    let proxy = Proxy::start(server.addr())?;
    let mut words = vec!["ACL", "SETUSER", "app", "reset", "on", ">p"];
    words.extend(rights.iter().map(String::as_str));
    server.client()?.ok(&words)?;
    let url = format!("redis://app:p@{}/", proxy.addr());
    Ok((server, proxy, url))
}

fn rights(commands: &[&str]) -> Vec<String> {
    let commands = commands.iter().map(|command| format!("+{command}"));
    [KEYS.to_owned()].into_iter().chain(commands).collect()
}

/// Acquires, renews and releases a lock, and recovers from a lost reply. Fails if the user lacks a
/// right.
fn use_all_lock_commands(
    server: &Server,
    proxy: &Proxy,
    url: &str,
    lease: Duration,
) -> Result<TestClient, Failure> {
    let mut client = server.client()?;
    let key = key_of(NAME);
    let tenure = TestClient::connect(url, "me")?;
    let other = TestClient::connect(url, "the other")?;
    let lock = tenure.hold(NAME, lease)?;
    let attempt = other.wait(other.locks().try_acquire(NAME))?;
    let holder = attempt.holder().ok_or("granted a second time")?;
    assert_eq!(holder.label.as_deref(), Some("me"));
    // The first call of a script uses `EVAL`, and the second one uses `EVALSHA`.
    tenure.wait(lock.renew_now())??;
    tenure.wait(lock.renew_now())??;
    let waiting = other.spawn(other.locks().lock(NAME).lease(lease).acquire());
    tenure.release(lock)?;
    let lock = other.wait(waiting)???;
    other.release(lock)?;
    let lock = other.hold(NAME, lease)?;
    other.release(lock)?;

    // Lose the reply to an attempt, so that the client has to replace its token.
    proxy.hold(Side::ToClient);
    let waiting = tenure.spawn(
        tenure
            .locks()
            .lock(NAME)
            .lease(MINUTE)
            .wait(Wait::For(SOON))
            .acquire(),
    );
    if !eventually(SOON, || client.exists(&key).unwrap_or(false)) {
        return Err(out_of_time("nothing was acquired"));
    }
    proxy.cut(Cut::Reset);
    proxy.release(Side::ToClient);
    let lock = tenure.wait(waiting)???;
    tenure.release(lock)?;
    assert_eq!(client.keys()?, [""; 0]);
    Ok(tenure)
}

#[test]
fn documented_rights_are_sufficient_and_each_is_necessary() -> Outcome {
    on_all_kinds(check_sufficient_and_necessary)
}

fn check_sufficient_and_necessary(kind: ServerVersion) -> Outcome {
    let (_, commands) = row(kind);
    let (server, proxy, url) = with_user(kind, &rights(commands))?;
    let tenure = use_all_lock_commands(&server, &proxy, &url, MINUTE)?;
    let is_failure =
        |event: &Observed| matches!(event, Observed::Failed(..) | Observed::RenewalFailed(..));
    assert_eq!(tenure.events().count(is_failure), 0);
    for left_out in commands {
        let reduced: Vec<&str> = commands
            .iter()
            .copied()
            .filter(|it| it != left_out)
            .collect();
        let (server, proxy, url) = with_user(kind, &rights(&reduced))?;
        if use_all_lock_commands(&server, &proxy, &url, Duration::from_millis(500)).is_ok() {
            return Err(format!("everything works without {left_out}").into());
        }
    }
    Ok(())
}

#[test]
fn additional_rights_enable_additional_features() -> Outcome {
    for kind in ServerVersion::selected() {
        let (_, commands) = row(kind);
        for (more, known) in [(&[][..], false), (&["pttl"], true)] {
            let commands = [commands, more].concat();
            let (_server, _proxy, url) = with_user(kind, &rights(&commands))?;
            let tenure = TestClient::connect(&url, "me")?;
            let other = TestClient::connect(&url, "the other")?;
            let _lock = tenure.hold(NAME, MINUTE)?;
            let attempt = other.wait(other.locks().try_acquire(NAME))?;
            let holder = attempt.holder().ok_or("granted a second time")?;
            assert_eq!(holder.remaining.is_some(), known, "{kind}");
        }
        for (more, waits) in [(&[][..], false), (&["type"], true)] {
            let commands = [commands, more].concat();
            let (server, _proxy, url) = with_user(kind, &rights(&commands))?;
            // A shared lock.
            let shared = key_of(NAME);
            server.client()?.cmd(&["ZADD", &shared, "1", "somebody"])?;
            let tenure = TestClient::connect(&url, "me")?;
            match tenure.wait(tenure.locks().try_acquire(NAME))? {
                Ok(_) => panic!("{kind}: granted beside a reader"),
                Err(Error::Taken { .. }) => assert!(waits, "{kind}"),
                Err(Error::Denied(_)) => assert!(!waits, "{kind}"),
                Err(error) => return Err(error.into()),
            }
        }
        for (more, works) in [
            (
                &[][..],
                matches!(kind, ServerVersion::Redis70 | ServerVersion::Redis86),
            ),
            (&["eval", "evalsha", "get", "pexpire"], true),
        ] {
            let commands = [commands, more].concat();
            let (server, _proxy, url) = with_user(kind, &rights(&commands))?;
            let tenure = TestClient::connect(&url, "me")?;
            let lock = tenure.hold(NAME, MINUTE)?;
            server.client()?.config_set("maxmemory", "1")?;
            let renewed = tenure.wait(lock.renew_now())?;
            assert_eq!(renewed.is_ok(), works, "{kind}: {renewed:?}");
        }
        for (more, works) in [(&[][..], false), (&["select"], true)] {
            let commands = [commands, more].concat();
            let (_server, _proxy, url) = with_user(kind, &rights(&commands))?;
            let connected = TestClient::connect(&format!("{url}3"), "me");
            assert_eq!(connected.is_ok(), works, "{kind}");
        }
    }
    Ok(())
}

#[test]
fn permissions_page_lists_the_tested_rights() -> Outcome {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/permissions.md");
    let page = std::fs::read_to_string(page)?;
    for kind in ServerVersion::ALL {
        let (server, commands) = row(kind);
        let commands: Vec<String> = commands.iter().map(|it| format!("+{it}")).collect();
        let line = format!("| {server} | `{KEYS}` | `{}` |", commands.join(" "));
        assert!(page.contains(&line), "no line {line}");
    }
    Ok(())
}

/// An optional feature, and the commands that it needs.
struct Feature {
    /// The name in the table.
    name: &'static str,
    commands: &'static [&'static str],
    /// Uses the feature as the user in the URL. Returns whether it worked.
    works: fn(&Server, &str) -> Result<bool, Failure>,
}

const FEATURES: [Feature; 9] = [
    Feature {
        name: "`inspect`",
        commands: &["getrange", "pttl"],
        works: |server, url| {
            server.client()?.set(&key_of(NAME), "x", None)?;
            let tenure = TestClient::connect(url, "me")?;
            let found = tenure.wait(tenure.locks().inspect(NAME))?;
            Ok(allowed(found)?.is_some_and(|found| found.is_some()))
        },
    },
    Feature {
        name: "fences",
        commands: &["eval", "evalsha", "get", "time", "set"],
        works: |server, url| {
            let tenure = TestClient::connect(url, "me")?;
            let mut client = server.client()?;
            // The first call of a script uses `EVAL`, and the second one uses `EVALSHA`.
            for _ in 0..2 {
                let request = tenure.locks().lock(NAME).lease(MINUTE).fenced();
                match tenure.wait(request.try_acquire())? {
                    Ok(attempt) => drop(attempt),
                    Err(Error::Denied(_)) => return Ok(false),
                    Err(error) => return Err(error.into()),
                }
                client.del(&key_of(NAME))?;
            }
            Ok(true)
        },
    },
    Feature {
        name: "`fair`",
        commands: &[
            "eval",
            "evalsha",
            "get",
            "set",
            "del",
            "time",
            "pttl",
            "zrange",
            "zrangebyscore",
            "zscore",
            "zadd",
            "zrem",
            "pexpireat",
        ],
        works: |server, url| {
            let (other, me) = (
                TestClient::connect(&server.url(), "other")?,
                client_with_short_timeout(url)?,
            );
            // The first call of a script uses `EVAL`, and the second one uses `EVALSHA`.
            for _ in 0..2 {
                let held =
                    other.wait(other.locks().lock(NAME).lease(MINUTE).fair().acquire())??;
                // A longer wait would outlast the denial.
                let request = me.locks().lock(NAME).wait(Duration::from_secs(2));
                let waiting = me.spawn(request.lease(MINUTE).fair().acquire());
                let mut client = server.client()?;
                // Wait until the request is in the queue, or was refused.
                let queue = format!("lock:{{{}}}:queue", key_of(NAME));
                eventually(SOON, || {
                    waiting.is_finished() || client.exists(&queue).is_ok_and(|waits| waits)
                });
                other.release(held)?;
                let lock = match me.wait(waiting)?? {
                    Ok(lock) => lock,
                    Err(Error::Denied(_)) => return Ok(false),
                    Err(error) => return Err(error.into()),
                };
                if !me
                    .wait(lock.release())?
                    .is_ok_and(|released| released.confirmed)
                {
                    return Ok(false);
                }
            }
            Ok(true)
        },
    },
    Feature {
        name: "minimum hold time, `min_hold`",
        commands: &["eval", "evalsha", "get", "set"],
        works: |server, url| {
            let tenure = client_with_short_timeout(url)?;
            let mut client = server.client()?;
            for _ in 0..2 {
                let request = tenure.locks().lock(NAME).lease(MINUTE).min_hold(MINUTE);
                let Some(lock) = allowed(tenure.wait(request.acquire())?)? else {
                    return Ok(false);
                };
                let released = tenure.wait(lock.release())?;
                if !released.is_ok_and(|released| released.confirmed) {
                    return Ok(false);
                }
                client.del(&key_of(NAME))?;
            }
            Ok(true)
        },
    },
    Feature {
        name: "`list`",
        commands: &["scan", "getrange", "pttl"],
        works: |server, url| {
            server.client()?.set(&key_of(NAME), "x", None)?;
            let tenure = TestClient::connect(url, "me")?;
            let listed = tenure.wait(tenure.locks().list(""))?;
            Ok(allowed(listed)?.is_some_and(|listed| listed.names.len() == 1))
        },
    },
    Feature {
        name: "`force_release`",
        commands: &["eval", "evalsha", "get", "pttl", "del", "set"],
        works: |server, url| {
            let holder = TestClient::connect(&server.url(), "holder")?;
            let tenure = TestClient::connect(url, "me")?;
            // The first call of a script uses `EVAL`, and the second one uses `EVALSHA`.
            for _ in 0..2 {
                // No renewal is due within `SOON`.
                let lock = holder.hold(NAME, MINUTE * 5)?;
                let removed = tenure.wait(tenure.locks().force_release(NAME))?;
                if allowed(removed)?.is_none() {
                    return Ok(false);
                }
                let lost = holder.lost(&lock, SOON)?;
                if lost.by.as_deref() != Some("me") {
                    return Ok(false);
                }
            }
            Ok(true)
        },
    },
    Feature {
        name: "`store_info`",
        commands: &["info", "time"],
        works: |_, url| {
            let tenure = TestClient::connect(url, "me")?;
            let store_info = tenure.wait(tenure.locks().store_info())??;
            let is_complete = !store_info.facts.is_empty() && store_info.clock.is_some();
            assert_eq!(is_complete, store_info.refused.is_empty());
            Ok(is_complete)
        },
    },
    Feature {
        name: "warnings about the server, and `strict_server`",
        commands: &["info"],
        works: |server, url| {
            server
                .client()?
                .config_set("maxmemory-policy", "noeviction")?;
            let tenure = TestClient::start(url, |config| config.strict_server())?;
            Ok(allowed(tenure.wait(tenure.locks().ready())?).is_ok_and(|ready| ready.is_some()))
        },
    },
    Feature {
        name: "notifications",
        commands: &["client|tracking", "client|caching", "get", "pttl"],
        works: |server, url| {
            let tenure = TestClient::start(url, |config| config.max_poll_interval(Duration::MAX))?;
            let other = TestClient::connect(&server.url(), "other")?;
            let lock = other.hold(NAME, MINUTE * 5)?;
            let is_no_notifications =
                |event: &Observed| matches!(event, Observed::NoNotifications(_));
            let waiting = tenure.spawn(tenure.locks().lock(NAME).lease(MINUTE * 5).acquire());
            let mut client = server.client()?;
            let has_attempted = || client.calls("set").is_ok_and(|calls| calls >= 2);
            if !eventually(SOON, has_attempted) {
                return Err(out_of_time("the waiter made no attempt"));
            }
            other.release(lock)?;
            let lock = tenure.wait(waiting)???;
            // Long before a renewal is due, the client either notices the deletion or reports that
            // it gets no notifications.
            client.del(&key_of(NAME))?;
            if !eventually(SOON, || {
                !lock.is_held() || tenure.events().count(is_no_notifications) > 0
            }) {
                return Err("the holder reported neither a loss nor missing notifications".into());
            }
            Ok(tenure.events().count(is_no_notifications) == 0)
        },
    },
];

/// Starts a client that does not wait long if its release is refused.
fn client_with_short_timeout(url: &str) -> Result<TestClient, Failure> {
    TestClient::start(url, |config| {
        config.label("me").reply_timeout(Duration::from_millis(500))
    })
}

/// Returns `None` if the operation was not permitted.
fn allowed<T>(answer: Result<T, Error>) -> Result<Option<T>, Failure> {
    match answer {
        Ok(answer) => Ok(Some(answer)),
        Err(Error::Denied(_) | Error::Misconfigured(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Returns the ACL rules that allow `commands`. The test of notifications also needs the basic lock
/// commands.
fn rights_for(kind: ServerVersion, feature: &Feature, commands: &[&'static str]) -> Vec<String> {
    let (_, locks) = row(kind);
    let locks = match feature.name {
        "notifications" => locks,
        _ => &[],
    };
    let without = |it: &&&str| !feature.commands.contains(*it);
    let locks: Vec<&str> = locks.iter().filter(without).copied().collect();
    rights(&[&locks, commands].concat())
}

#[test]
fn rights_for_each_extra_feature_are_sufficient_and_necessary() -> Outcome {
    for kind in ServerVersion::selected() {
        for feature in &FEATURES {
            let failed = |why| format!("{kind}, {}: {why}", feature.name);
            let (server, _proxy, url) =
                with_user(kind, &rights_for(kind, feature, feature.commands))?;
            if !(feature.works)(&server, &url).map_err(failed)? {
                return Err(
                    format!("{kind}, {}: the rights are not sufficient", feature.name).into(),
                );
            }
            for left_out in feature.commands {
                let reduced = feature.commands.iter().copied();
                let reduced: Vec<&str> = reduced.filter(|it| it != left_out).collect();
                let (server, _proxy, url) = with_user(kind, &rights_for(kind, feature, &reduced))?;
                if (feature.works)(&server, &url).map_err(failed)? {
                    let name = feature.name;
                    return Err(format!("{kind}, {name}: works without {left_out}").into());
                }
            }
        }
    }
    Ok(())
}

#[test]
fn permissions_page_lists_the_rights_for_each_extra_feature() -> Outcome {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/permissions.md");
    let page = std::fs::read_to_string(page)?;
    for Feature { name, commands, .. } in &FEATURES {
        let commands: Vec<String> = commands.iter().map(|it| format!("+{it}")).collect();
        let commands = commands.join(" ").replace('|', "\\|");
        let line = format!("| {name} | `{commands}` |");
        assert!(page.contains(&line), "no line {line}");
    }
    Ok(())
}

#[test]
fn documented_rights_are_sufficient_for_shared_locks() -> Outcome {
    let fair = FEATURES.iter().find(|feature| feature.name == "`fair`");
    let more = ["type", "zcard", "zremrangebyscore", "zrank"];
    let commands = [fair.ok_or("no such feature")?.commands, &more].concat();
    for kind in ServerVersion::selected() {
        let (server, _proxy, url) = with_user(kind, &rights(&commands))?;
        let tenure = TestClient::connect(&url, "me")?;
        let acquire = || tenure.wait(tenure.locks().lock(NAME).limit(2).acquire());
        let (first, second) = (acquire()??, acquire()??);
        tenure.wait(first.renew_now())??;
        tenure.release(first)?;
        let token = second.token().ok_or("no token")?;
        tenure.wait(tenure.locks().release_by_token(NAME, &token))??;
        assert!(!server.client()?.exists(&key_of(NAME))?, "{kind}");
    }
    Ok(())
}
