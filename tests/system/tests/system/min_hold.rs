//! Tests of the minimum hold time on real servers: a lock that is released early stays taken until
//! this time ends.

use std::time::Duration;

use tenure_client::Request;
use tenure_client::fence::{FencedWrite, WriteResult};
use tenure_support::{Attempted, out_of_time};
use tenure_support::{
    Client, Failure, Reply, Server, ServerVersion, TestClient, eventually, key_of,
};

type Outcome = Result<(), Failure>;

const LEASE: Duration = Duration::from_secs(10);
const HOUR: Duration = Duration::from_hours(1);
const SOON: Duration = Duration::from_secs(20);

fn on_each_server(test: impl Fn(&Server, &TestClient, &mut Client) -> Outcome) -> Outcome {
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, &[])?;
        let tenure = TestClient::connect(&server.url(), "me")?;
        let mut client = server.client()?;
        test(&server, &tenure, &mut client).inspect_err(|_| println!("on {kind}"))?;
    }
    Ok(())
}

fn hourly(tenure: &TestClient) -> Request {
    tenure.locks().lock("a").lease(LEASE).min_hold(HOUR)
}

fn has_min_hold_placeholder(client: &mut Client) -> Result<bool, Failure> {
    let token = client.get(&key_of("a"))?.ok_or("no key")?;
    let left = client.pttl(&key_of("a"))?.ok_or("it does not expire")?;
    assert!(
        left > HOUR - Duration::from_mins(1) && left <= HOUR,
        "{left:?}"
    );
    Ok(token.starts_with(b"tn1:c:"))
}

#[test]
fn rule_s6_release_and_drop_keep_the_lock_taken_until_the_minimum_hold_time_ends() -> Outcome {
    on_each_server(|server, tenure, client| {
        let other = TestClient::connect(&server.url(), "other")?;
        for released in [true, false] {
            let lock = tenure.wait(hourly(tenure).acquire())??;
            match released {
                true => tenure.release(lock)?,
                false => drop(lock),
            }
            let key = key_of("a");
            let is_replaced = || {
                client
                    .get(&key)
                    .is_ok_and(|token| token.is_some_and(|token| token.starts_with(b"tn1:c:")))
            };
            if !eventually(SOON, is_replaced) {
                return Err(out_of_time("no placeholder was written"));
            }
            assert!(has_min_hold_placeholder(client)?);
            let attempt = other.wait(other.locks().try_acquire("a"))?;
            let holder = attempt.holder().ok_or("granted")?;
            assert!(holder.released_early && holder.label.as_deref() == Some("me"));
            assert!(holder.remaining > Some(LEASE));
            let inspection = other
                .wait(other.locks().inspect("a"))??
                .ok_or("no holder")?;
            assert!(
                inspection.released_early && inspection.to_string().starts_with("last held by me")
            );
            // A forced release also deletes a placeholder.
            let removed = other.wait(other.locks().force_release("a"))??;
            assert!(removed.is_some());
        }
        Ok(())
    })
}

#[test]
fn rule_s6_server_out_of_memory_keeps_the_token_for_the_minimum_hold_time() -> Outcome {
    on_each_server(|_, tenure, client| {
        let lock = tenure.wait(hourly(tenure).acquire())??;
        client.config_set("maxmemory", "1")?;
        tenure.release(lock)?;
        assert!(!has_min_hold_placeholder(client)?);
        client.config_set("maxmemory", "0")?;
        Ok(())
    })
}

#[test]
fn fenced_write_is_refused_after_release_during_the_minimum_hold_time() -> Outcome {
    on_each_server(|_, tenure, client| {
        let lock = tenure.wait(hourly(tenure).fenced().acquire())??;
        let fence = lock.fence().ok_or("no fence")?;
        tenure.release(lock)?;
        assert!(has_min_hold_placeholder(client)?);
        let write = FencedWrite::new("lock:", b"a", fence, b"{lock:a}:data", b"too late")?;
        let mut words: Vec<&[u8]> = vec![b"EVAL", write.text.as_bytes(), b"3"];
        words.extend(write.keys.iter().map(Vec::as_slice));
        words.extend(write.arguments.iter().map(Vec::as_slice));
        match client.ok(&words)? {
            Reply::Int(answer) => assert_eq!(WriteResult::of(answer), Some(WriteResult::NotHeld)),
            other => return Err(format!("{other:?}").into()),
        }
        Ok(())
    })
}

#[test]
fn rule_s6_lock_released_after_its_minimum_hold_time_leaves_no_key() -> Outcome {
    on_each_server(|_, tenure, client| {
        let short = tenure.locks().lock("a").lease(LEASE);
        let lock = tenure.wait(short.min_hold(Duration::from_millis(1)).acquire())??;
        std::thread::sleep(Duration::from_millis(2));
        tenure.release(lock)?;
        assert!(!client.exists(&key_of("a"))?);
        Ok(())
    })
}
