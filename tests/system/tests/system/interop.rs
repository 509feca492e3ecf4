//! Tests that Tenure and two older lock systems exclude each other on one server, and never change
//! each other's keys.
//!
//! The first system writes 32 hexadecimal digits to `lock:NAME` with `SET NX`, and compares tokens
//! in scripts. The second one writes a token to `PREFIX:NAME`, and uses `SET .. IFEQ` and `DELEX`
//! if the server has them.

use std::assert_matches;
use std::time::{Duration, Instant};

use tenure_client::{Error, ReleaseError, Wait};
use tenure_support::wait::GROWING_WAITS;
use tenure_support::{Attempted, Client, Failure, Reply, Server, ServerVersion, TestClient};

use crate::parallel::on_all_kinds;

type Outcome = Result<(), Failure>;

const MINUTE: Duration = Duration::from_mins(1);
/// The older systems use a UUID without hyphens as their token.
const TOKEN: &str = "9b2c4e71a0d84f3c8e5d6a7b1c2d3e4f";
const OTHER_TOKEN: &str = "00000000000040008000000000000000";
const NAME: &str = "invoices:2026:january";

const COMPARE_AND_EXPIRE: &str = "if redis.call('GET', KEYS[1]) == ARGV[1] then \
    return redis.call('PEXPIRE', KEYS[1], ARGV[2]) else return 0 end";
const COMPARE_AND_DELETE: &str = "if redis.call('GET', KEYS[1]) == ARGV[1] then \
    return redis.call('DEL', KEYS[1]) else return 0 end";

/// One of the older systems.
#[derive(Clone, Copy, Debug)]
enum OlderSystem {
    /// `SET key token EX s NX`, scripts.
    Seconds,
    /// `SET key token PX ms NX`, scripts.
    Millis,
    /// `SET key token NX PX ms`, `SET .. IFEQ`, `DELEX` or what the server has instead.
    Compare,
}

use OlderSystem::{Compare, Millis, Seconds};

/// An older system, and the settings that Tenure uses with it.
#[derive(Clone, Copy, Debug)]
struct Case {
    older: OlderSystem,
    prefix: &'static str,
    plain: bool,
}

const CASES: [Case; 6] = [
    case(Seconds, "lock:", true),
    case(Seconds, "lock:", false),
    case(Millis, "lock:", true),
    case(Millis, "lock:", false),
    case(Compare, "myapp:lock:", true),
    case(Compare, "myapp:lock:", false),
];

const fn case(older: OlderSystem, prefix: &'static str, plain: bool) -> Case {
    Case {
        older,
        prefix,
        plain,
    }
}

impl OlderSystem {
    fn acquire(
        self,
        client: &mut Client,
        key: &str,
        token: &str,
        ttl: Duration,
    ) -> Result<bool, Failure> {
        let (seconds, millis) = (ttl.as_secs().to_string(), ttl.as_millis().to_string());
        let reply = match self {
            Seconds => client.ok(&["SET", key, token, "EX", &seconds, "NX"])?,
            Millis => client.ok(&["SET", key, token, "PX", &millis, "NX"])?,
            Compare => client.ok(&["SET", key, token, "NX", "PX", &millis])?,
        };
        match reply {
            Reply::Nil => Ok(false),
            Reply::Simple(ok) if ok == "OK" => Ok(true),
            other => Err(format!("SET answered {other:?}").into()),
        }
    }

    fn renew(
        self,
        kind: ServerVersion,
        client: &mut Client,
        key: &str,
        token: &str,
    ) -> Result<bool, Failure> {
        let reply = match self {
            Compare if kind != ServerVersion::Redis70 => {
                client.ok(&["SET", key, token, "IFEQ", token, "PX", "60000"])?
            }
            _ => client.ok(&["EVAL", COMPARE_AND_EXPIRE, "1", key, token, "60000"])?,
        };
        Ok(matches!(reply, Reply::Simple(_) | Reply::Int(1)))
    }

    fn release(
        self,
        kind: ServerVersion,
        client: &mut Client,
        key: &str,
        token: &str,
    ) -> Result<bool, Failure> {
        let reply = match (self, kind) {
            (Compare, ServerVersion::Redis86) => client.ok(&["DELEX", key, "IFEQ", token])?,
            (Compare, ServerVersion::Valkey91) => client.ok(&["DELIFEQ", key, token])?,
            _ => client.ok(&["EVAL", COMPARE_AND_DELETE, "1", key, token])?,
        };
        Ok(reply == Reply::Int(1))
    }
}

impl Case {
    fn tenure(self, server: &Server) -> Result<TestClient, Failure> {
        let tenure = TestClient::start(&server.url(), |config| {
            let config = config.prefix(self.prefix).label("me");
            match self.plain {
                true => config.plain_keys(),
                false => config,
            }
        })?;
        tenure.wait(tenure.locks().ready())??;
        Ok(tenure)
    }
}

type Test = fn(Case, &Server, &TestClient, &mut Client, &str) -> Outcome;

/// Runs all cases on each kind of server. The servers run in parallel.
fn on_each_server(test: Test) -> Outcome {
    on_all_kinds(|kind| run_cases(test, kind))
}

fn run_cases(test: Test, kind: ServerVersion) -> Outcome {
    let server = Server::start(kind, &[])?;
    for case in CASES {
        let tenure = case.tenure(&server)?;
        let mut client = server.client()?;
        let key = format!("{}{NAME}", case.prefix);
        test(case, &server, &tenure, &mut client, &key)
            .inspect_err(|_| println!("on {kind} {case:?}"))?;
        assert_eq!(client.keys()?, [""; 0], "{kind} {case:?}");
    }
    Ok(())
}

/// Checks that the text contains no eight consecutive digits of the token.
fn assert_hides_token(shown: &str) {
    for part in TOKEN.as_bytes().windows(8) {
        let part = std::str::from_utf8(part).expect("hexadecimal digits");
        assert!(!shown.contains(part), "{part} in {shown}");
    }
}

#[test]
fn lock_of_an_older_system_excludes_tenure() -> Outcome {
    on_each_server(|Case { older, .. }, _, tenure, client, key| {
        let lease = Duration::from_mins(5);
        let began = Instant::now();
        assert!(older.acquire(client, key, TOKEN, lease)?);
        let attempt = tenure.wait(tenure.locks().try_acquire(NAME))?;
        let holder = attempt.holder().ok_or("granted a second time")?;
        assert_eq!(holder.label, None);
        let remaining = holder.remaining.ok_or("the remaining time is unknown")?;
        let passed = began.elapsed() + Duration::from_secs(1);
        assert!(
            remaining + passed > lease && remaining <= lease,
            "{remaining:?}"
        );
        assert_hides_token(&format!("{attempt:?} {holder}"));

        let waited = GROWING_WAITS
            .into_iter()
            .map(|wait| tenure.wait(tenure.locks().lock(NAME).wait(Wait::For(wait)).acquire()))
            .find(|waited| !matches!(waited, Ok(Err(Error::Unavailable(_)))))
            .ok_or("no reply within the wait")??;
        assert_eq!(client.get(key)?.as_deref(), Some(TOKEN.as_bytes()));
        let error = waited.err().ok_or("granted a second time")?;
        assert_matches!(&error, Error::Taken { holder } if holder.label.is_none());
        assert_hides_token(&format!("{error:?} {error} {:?}", tenure.events().all()));

        assert!(client.pttl(key)? <= Some(lease));
        assert!(client.del(key)?);
        Ok(())
    })
}

#[test]
fn older_systems_can_neither_take_nor_change_a_lock_of_tenure() -> Outcome {
    on_each_server(|Case { older, .. }, server, tenure, client, key| {
        let kind = server.kind();
        let lock = tenure.hold(NAME, MINUTE)?;
        let own_token = client.get(key)?.ok_or("there is no key")?;
        for token in [TOKEN, OTHER_TOKEN, ""] {
            assert!(!older.acquire(client, key, token, MINUTE)?);
            client.ok(&["PEXPIRE", key, "30000"])?;
            assert!(!older.renew(kind, client, key, token)?);
            assert!(client.pttl(key)? <= Some(Duration::from_secs(30)));
            assert!(!older.release(kind, client, key, token)?);
        }
        assert_eq!(client.get(key)?, Some(own_token));
        tenure.wait(lock.renew_now())??;
        assert!(client.pttl(key)? > Some(Duration::from_secs(30)));
        assert!(lock.is_held());
        tenure.release(lock)?;
        // After the release, the older system can use the lock.
        assert!(older.acquire(client, key, TOKEN, MINUTE)?);
        assert!(older.renew(kind, client, key, TOKEN)?);
        assert!(older.release(kind, client, key, TOKEN)?);
        Ok(())
    })
}

#[test]
fn tenure_never_changes_keys_of_an_older_system() -> Outcome {
    on_each_server(|Case { older, .. }, _, tenure, client, key| {
        let half = Duration::from_secs(30);
        // The older system takes over the key. Tenure's renewal, release and clean-up must not
        // change it.
        for renewed in [true, false] {
            let lock = tenure.hold(NAME, MINUTE)?;
            assert!(client.del(key)?);
            assert!(older.acquire(client, key, TOKEN, half)?);
            if renewed {
                let renewed = tenure.wait(lock.renew_now())?;
                let Err(Error::Lost(lost)) = renewed else {
                    return Err(format!("renewed a foreign lock: {renewed:?}").into());
                };
                assert_eq!(lost.by, None);
                assert_hides_token(&format!("{lost:?} {lost} {lock:?}"));
            }
            let answer = tenure.wait(lock.release())?;
            assert_matches!(&answer, Err(ReleaseError::Lost(_)));
            assert_hides_token(&format!("{answer:?} {:?}", tenure.events().all()));
            assert_eq!(client.get(key)?.as_deref(), Some(TOKEN.as_bytes()));
            let ttl = client.pttl(key)?;
            assert!(ttl <= Some(half) && ttl > Some(half / 2), "{ttl:?}");
            assert!(client.del(key)?);
        }
        Ok(())
    })
}

#[test]
fn tenure_gets_the_lock_when_the_key_of_an_older_system_expires() -> Outcome {
    on_each_server(|Case { older, .. }, _, tenure, client, key| {
        let ttl = Duration::from_secs(1);
        assert!(older.acquire(client, key, TOKEN, ttl)?);
        let began = Instant::now();
        let lock = tenure.wait(tenure.locks().lock(NAME).lease(MINUTE).acquire())??;
        let took = began.elapsed();
        assert!(lock.is_held());
        assert!(took > ttl / 2, "after {took:?}");
        assert!(!older.acquire(client, key, OTHER_TOKEN, ttl)?);
        tenure.release(lock)?;
        Ok(())
    })
}

#[test]
fn older_systems_share_names_with_special_characters_only_as_plain_keys() -> Outcome {
    let name = "order:{42}%";
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, &[])?;
        let mut client = server.client()?;
        let raw = format!("lock:{name}");
        for (plain, key) in [(true, raw.as_str()), (false, "lock:order:%7B42%7D%25")] {
            let tenure = case(Seconds, "lock:", plain).tenure(&server)?;
            let lock = tenure.hold(name, MINUTE)?;
            assert_eq!(client.keys()?, [key], "{kind}");
            assert_eq!(Seconds.acquire(&mut client, &raw, TOKEN, MINUTE)?, !plain);
            tenure.release(lock)?;
            client.del(&raw)?;
        }
    }
    Ok(())
}
