//! Imitations of Kvrocks, Dragonfly, Redis 6.0 and Ruvio 0.3. None of these servers runs here: a
//! relay in front of a real Redis applies the rules that each test names.

use std::assert_matches;
use std::time::Duration;

use tenure_blocking::{BlockingLocks, Error};
use tenure_support::servers::redis::client::Reply;
use tenure_support::{
    Attempted, Client, Failure, Handshake, Hello, ReceivedCommand, ScriptedReply, ScriptedServer,
    Server, ServerVersion, assert_in_time,
};

type Outcome = Result<(), Failure>;

/// Answers a command, with the help of the real server.
type Rule = fn(&ReceivedCommand, &mut Client) -> Reply;

fn with_imitation(rule: Rule, test: impl FnOnce(&BlockingLocks) -> Outcome) -> Outcome {
    let (_server, relay) = start_relay(Handshake::with_hello(Hello::Unknown), rule)?;
    test(&tenure_blocking::connect(&relay.url())?)
}

fn start_relay(handshake: Handshake, rule: Rule) -> Result<(Server, ScriptedServer), Failure> {
    let server = Server::start(ServerVersion::selected()[0], &[])?;
    let mut real = server.client()?;
    let reply = move |command: &_| ScriptedReply::Bytes(encode(&rule(command, &mut real)));
    Ok((server, ScriptedServer::start(handshake, reply)?))
}

fn encode(reply: &Reply) -> Vec<u8> {
    match reply {
        Reply::Simple(text) => format!("+{text}\r\n").into_bytes(),
        Reply::Error(text) => format!("-{text}\r\n").into_bytes(),
        Reply::Int(number) => format!(":{number}\r\n").into_bytes(),
        Reply::Bulk(bytes) => [format!("${}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat(),
        Reply::Nil => b"$-1\r\n".to_vec(),
        Reply::Array(items) => {
            let header = format!("*{}\r\n", items.len()).into_bytes();
            let items = items.iter().flat_map(encode);
            header.into_iter().chain(items).collect()
        }
    }
}

/// Kvrocks puts a text before `WRONGTYPE`, lets `SET .. NX` overwrite a key of another type, and
/// answers `GETRANGE` of a missing key with null.
fn kvrocks(command: &ReceivedCommand, real: &mut Client) -> Reply {
    let key = command.arg(1);
    let kind = real.ok(&["TYPE", &key]).unwrap().text();
    if command.is("GETRANGE") && kind == "none" {
        return Reply::Nil;
    }
    if command.is("SET") && command.has("NX") && !command.has("GET") && kind == "zset" {
        real.del(&key).unwrap();
    }
    match real.cmd(&command.args).unwrap() {
        Reply::Error(text) if text.starts_with("WRONGTYPE") => {
            Reply::Error(format!("ERR Invalid argument: {text}"))
        }
        reply => reply,
    }
}

#[test]
fn imitated_kvrocks_refuses_a_plain_request_while_readers_hold_the_lock() -> Outcome {
    with_imitation(kvrocks, |locks| {
        let reader = locks.request("a").shared().acquire()?;
        assert!(locks.try_acquire("a").acquired().is_none());
        Ok(reader.renew_now()?)
    })
}

#[test]
fn imitated_kvrocks_shows_a_free_lock() -> Outcome {
    with_imitation(kvrocks, |locks| {
        assert!(locks.inspect("a")?.is_none());
        Ok(())
    })
}

/// Dragonfly has Lua 5.4, whose `math.min` converts no string. It answers `TIME` with integers.
fn dragonfly(command: &ReceivedCommand, real: &mut Client) -> Reply {
    const STRICT_MIN: &[u8] = b"local math=setmetatable(\
        {min=function(a,b) if b<a then return b end return a end},{__index=math}) ";

    let mut arguments = command.args.clone();
    if command.is("EVAL") {
        arguments[1] = [STRICT_MIN, &arguments[1]].concat();
    }
    let reply = real.cmd(&arguments).unwrap();
    if command.is("TIME") {
        let as_integer = |part: &Reply| Reply::Int(part.text().parse().unwrap());
        return Reply::Array(reply.parts().iter().map(as_integer).collect());
    }
    reply
}

#[test]
fn imitated_dragonfly_grants_permits() -> Outcome {
    with_imitation(dragonfly, |locks| {
        let attempt = || Ok::<_, Error>(locks.request("a").limit(3).try_acquire().acquired());
        let permits = [attempt()?, attempt()?, attempt()?];
        assert!(attempt()?.is_none());
        for permit in permits {
            assert_in_time!(permit.ok_or("refused")?.release()?.confirmed);
        }
        Ok(())
    })
}

#[test]
fn imitated_dragonfly_tells_its_time() -> Outcome {
    with_imitation(dragonfly, |locks| {
        assert!(locks.store_info()?.clock.is_some());
        Ok(())
    })
}

/// Redis 6.0 knows neither `SET .. PXAT` nor `ZADD .. LT`, and wraps the errors of a script.
fn redis_6_0(command: &ReceivedCommand, real: &mut Client) -> Reply {
    let mut arguments = command.args.clone();
    if command.is("EVAL") {
        let script = command.arg(1).replace("'PXAT'", "'UNKNOWN'");
        arguments[1] = script.replace("'LT'", "'UNKNOWN'").into_bytes();
    }
    match real.cmd(&arguments).unwrap() {
        Reply::Error(text) if text.starts_with("ERR syntax error") => Reply::Error(format!(
            "ERR Error running script (call to f_{}): @user_script:1: ERR syntax error",
            "0".repeat(40)
        )),
        reply => reply,
    }
}

#[test]
fn imitated_redis_6_0_is_named_as_too_old() -> Outcome {
    with_imitation(redis_6_0, |locks| {
        for request in [locks.request("a").fenced(), locks.request("b").limit(2)] {
            let error = request.try_acquire().unwrap_err().to_string();
            assert!(error.contains("Redis 6.2.7 or newer"), "{error}");
        }
        Ok(())
    })
}

/// Ruvio 0.3 has `DELEX`, and `SET .. IFEQ` without `GET`. Its Lua has a table `ruvio` in place of
/// `redis`, and the error of a script has no details.
fn ruvio(command: &ReceivedCommand, real: &mut Client) -> Reply {
    let mut arguments = command.args.clone();
    if command.is("EVAL") {
        arguments[1] = [b"local ruvio,redis=redis,nil ", &*arguments[1]].concat();
    }
    // The real server may be too old for these two commands.
    if let Some(at) = arguments.iter().position(|word| word == b"IFEQ") {
        let expected = arguments.drain(at..at + 2).nth(1);
        let is_equal = real.get(&command.arg(1)).unwrap() == expected;
        if command.has("GET") {
            return Reply::Error("ERR syntax error".into());
        } else if command.is("DELEX") {
            return Reply::Int(i64::from(is_equal && real.del(&command.arg(1)).unwrap()));
        } else if !is_equal {
            return Reply::Nil;
        }
    }
    match real.cmd(&arguments).unwrap() {
        Reply::Error(_) if command.is("EVAL") => Reply::Error("ERR Error running script".into()),
        reply => reply,
    }
}

#[test]
fn imitated_ruvio_0_3_needs_scripts_only_for_results() -> Outcome {
    let handshake = Handshake {
        server: "ruvio".into(),
        version: "0.3.4".into(),
        ..Handshake::default()
    };
    let (server, relay) = start_relay(handshake, ruvio)?;
    let locks = tenure_blocking::connect(&relay.url())?;

    let lock = locks.acquire("a")?;
    lock.renew_now()?;
    assert_in_time!(lock.release()?.confirmed);
    let lost = locks.acquire("a")?;
    server.client()?.set("lock:a", "another holder", None)?;
    assert_matches!(lost.renew_now(), Err(Error::Lost(_)));
    assert!(!relay.commands().iter().any(|command| command.is("EVAL")));

    for value in [1_u32, 2] {
        let once = locks.once("b", Duration::from_mins(10), |_| Ok::<_, Error>(value))?;
        assert_eq!(once.value, 1);
    }
    let error = locks.request("c").fenced().try_acquire().unwrap_err();
    assert!(error.to_string().contains("Ruvio has no fences"), "{error}");
    Ok(())
}
