//! Tests of the commands that the client sends to each kind of server, and of the fallbacks for
//! unsupported commands.

use core::assert_matches;
use std::format;
use std::string::{String, ToString};
use std::vec::Vec;

use super::server::{Server, StoredValue};
use super::world::{World, ms, timing};
use crate::commands::{Capabilities, CommandForm, ParsedReply, ScriptForm};
use crate::config::Wait;
use crate::connection::{ServerInfo, ServerKind};
use crate::error::{Failure, ServerError};
use crate::lease::{Cause, OpKind};
use crate::leases::{EventKind, Holder, LeaseRequest, LeaseTable, Op, Options};
use crate::names::Names;
use crate::store::Reply;
use crate::time::Tick;

/// Returns the names of the logged commands, starting at `first_index`. Omits `HELLO`.
fn command_names(world: &World, first_index: usize) -> Vec<String> {
    let command_name = |line: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        let script_name = |text: &str| match text {
            _ if text == crate::commands::RENEW.sha => "renew",
            _ if text == crate::commands::REPLACE_TOKEN.sha => "replace",
            _ if text == crate::commands::RELEASE.sha => "release",
            _ if text == crate::commands::ACQUIRE_FENCED.sha => "acquire_fenced",
            _ => "text",
        };
        match words[0] {
            "SET" => {
                let flags = words
                    .iter()
                    .skip(3)
                    .filter(|word| ["NX", "GET", "IFEQ"].contains(word));
                flags.fold("SET".to_string(), |text, flag| format!("{text} {flag}"))
            }
            "EVALSHA" => format!("EVALSHA {}", script_name(words[1])),
            other => other.to_string(),
        }
    };
    let log = world.server.log[first_index..].iter().map(|(_, line)| line);
    log.filter(|line| !line.starts_with("HELLO"))
        .map(|line| command_name(line))
        .collect()
}

/// Acquires, renews and releases a lock. Returns the names of the commands sent to acquire it, to
/// renew it and to release it.
fn acquire_renew_release(server: Server) -> (Vec<String>, Vec<String>, Vec<String>, World) {
    let mut world = World::new(server);
    world.run(ms(10));
    let id = world.acquire("a", timing(ms(30_000)), Wait::Forever);
    world.run(ms(10));
    assert!(world.is_held(id), "{:?}", world.events_of(id));
    let acquire_commands = command_names(&world, 0);
    let log_len = world.server.log.len();
    world.client.leases_mut().renew_now(world.now, id);
    world.run(ms(10));
    let expires_at = world.server.keys.values().next().unwrap().1.unwrap();
    assert!(expires_at > world.now.as_micros() + 29_000_000);
    let renew_commands = command_names(&world, log_len);
    let log_len = world.server.log.len();
    world.release(id);
    world.run(ms(10));
    assert_eq!(
        world.events_of(id).last(),
        Some(&&EventKind::Released { confirmed: true })
    );
    assert_eq!(world.stored_token("a"), None);
    let release_commands = command_names(&world, log_len);
    (acquire_commands, renew_commands, release_commands, world)
}

#[test]
fn redis_renews_with_a_script_and_releases_with_delex() {
    let (acquire, renew, release, _) = acquire_renew_release(Server::redis());
    assert_eq!(acquire, ["SET NX GET"]);
    assert_eq!(renew, ["EVAL"]);
    assert_eq!(release, ["DELEX"]);
}

#[test]
fn lock_is_released_with_delifeq_on_valkey() {
    let (acquire, renew, release, _) = acquire_renew_release(Server::valkey());
    assert_eq!(
        (acquire, renew, release),
        (
            ["SET NX GET".to_string()].into(),
            ["SET IFEQ GET".to_string()].into(),
            ["DELIFEQ".to_string()].into()
        )
    );
}

#[test]
fn unsupported_command_is_tried_only_once_per_connection() {
    let (acquire, renew, release, mut world) = acquire_renew_release(Server::old_redis());
    assert_eq!(acquire, ["SET NX GET", "SET NX"]);
    assert_eq!(renew, ["EVAL"]);
    assert_eq!(release, ["EVAL"]);
    // Until the connection closes, the client remembers which commands the server supports.
    let log_len = world.server.log.len();
    let id = world.acquire_and_assert_held("a", timing(ms(30_000)));
    world.client.leases_mut().renew_now(world.now, id);
    world.run(ms(5));
    world.release(id);
    world.run(ms(5));
    assert_eq!(
        command_names(&world, log_len),
        ["SET NX", "EVALSHA renew", "EVALSHA release"]
    );
    // On the next connection, the client tries the newer commands again.
    world.server = Server {
        log: world.server.log.clone(),
        ..Server::redis()
    };
    world.disconnect();
    world.run(ms(50));
    let log_len = world.server.log.len();
    let id = world.acquire_and_assert_held("a", timing(ms(30_000)));
    world.release(id);
    world.run(ms(5));
    assert_eq!(command_names(&world, log_len), ["SET NX GET", "DELEX"]);
}

#[test]
fn commands_newer_than_the_reported_server_version_are_not_tried() {
    let (_, renew, release, _) = acquire_renew_release(Server {
        hello_reply: Some(("redis", "7.4.0")),
        supports_ifeq: false,
        supports_delex: false,
        ..Server::redis()
    });
    assert_eq!(renew, ["EVAL"]);
    assert_eq!(release, ["EVAL"]);
    let (_, renew, release, _) = acquire_renew_release(Server {
        hello_reply: Some(("valkey", "8.1.0")),
        supports_delifeq: false,
        ..Server::valkey()
    });
    assert_eq!(renew, ["SET IFEQ GET"]);
    assert_eq!(release, ["EVAL"]);
}

#[test]
fn release_falls_back_to_a_script_if_a_proxy_reports_the_wrong_version() {
    let (_, _, release, _) = acquire_renew_release(Server {
        hello_reply: Some(("redis", "8.6.0")),
        ..Server::valkey()
    });
    assert_eq!(release, ["DELEX", "EVAL"]);
    let (_, _, release, _) = acquire_renew_release(Server {
        hello_reply: Some(("other", "1.0.0")),
        ..Server::valkey()
    });
    // The kind of server is unknown, so the client releases the lock with a script, which every
    // server supports.
    assert_eq!(release, ["EVAL"]);
}

#[test]
fn concurrent_releases_each_fall_back_to_the_script() {
    let mut world = World::new(Server {
        hello_reply: Some(("redis", "8.6.0")),
        ..Server::valkey()
    });
    let (a, b) = (
        world.acquire_and_assert_held("a", timing(ms(30_000))),
        world.acquire_and_assert_held("b", timing(ms(30_000))),
    );
    world.client.leases_mut().release(world.now, a);
    world.client.leases_mut().release(world.now, b);
    let log_len = world.server.log.len();
    world.run(ms(10));
    assert_eq!(
        command_names(&world, log_len),
        ["DELEX", "DELEX", "EVAL", "EVAL"]
    );
}

#[test]
fn client_omits_the_get_option_if_the_user_has_no_read_permission() {
    let (acquire, renew, release, mut world) = acquire_renew_release(Server {
        can_read_keys: false,
        ..Server::valkey()
    });
    assert_eq!(acquire, ["SET NX GET", "SET NX"]);
    assert_eq!(renew, ["SET IFEQ"]);
    assert_eq!(release, ["DELIFEQ"]);
    // The user has no permission to read tokens, so the client does not know who holds a lock. For
    // the same reason, it reports a replaced token as `Cause::Gone`, not as `Cause::Replaced`.
    world.server.put("lock:b", b"other", None);
    let log_len = world.server.log.len();
    let id = world.acquire("b", timing(ms(3_000)), Wait::Now);
    world.run(ms(10));
    assert_eq!(
        world.events_of(id),
        [&EventKind::HeldByOther(Holder::UNKNOWN)]
    );
    // The client does not even try to read the holder's token.
    assert_eq!(command_names(&world, log_len), ["SET NX"]);
    let id = world.acquire_and_assert_held("c", timing(ms(3_000)));
    world.server.put("lock:c", b"other", None);
    world.run(ms(700));
    assert_matches!(world.last_event(id).1, EventKind::Lost { lost, .. } if lost.cause == Cause::Gone);
}

#[test]
fn client_reads_holder_and_ttl_after_a_refused_attempt() {
    let other_token = b"tn1:p:1:you.0123456789abcdef0123456789abcdef.1";
    for (server, expected) in [
        (Server::redis(), ["SET NX GET", "PTTL"].to_vec()),
        (
            Server::old_redis(),
            ["SET NX GET", "SET NX", "GET", "PTTL"].to_vec(),
        ),
    ] {
        let mut world = World::new(server);
        world.run(ms(10));
        let expires_at = world.now + ms(5_000);
        world
            .server
            .put("lock:a", other_token, Some(expires_at.as_micros()));
        let id = world.acquire("a", timing(ms(3_000)), Wait::Now);
        world.run(ms(20));
        assert_eq!(command_names(&world, 0), expected);
        let EventKind::HeldByOther(holder) = world.last_event(id).1 else {
            panic!()
        };
        assert_eq!(holder.label.as_deref(), Some("you"));
        let remaining = holder.remaining.unwrap();
        assert!(
            remaining > ms(4_900) && remaining <= ms(5_000),
            "{remaining:?}"
        );
    }
}

#[test]
fn on_old_servers_a_script_replaces_the_token_of_an_unanswered_attempt() {
    let mut world = World::new(Server::old_redis());
    world.run(ms(30));
    let earlier_lock = world.acquire_and_assert_held("warm", timing(ms(30_000)));
    world.release(earlier_lock);
    world.run(ms(30));
    world.loses_replies = true;
    let id = world.acquire("a", timing(ms(30_000)), Wait::Forever);
    world.run(ms(10));
    world.loses_replies = false;
    world.server.hello_reply = Some(("redis", "7.2.0"));
    world.disconnect();
    let log_len = world.server.log.len();
    world.run(ms(100));
    assert!(world.is_held(id), "{:?}", world.server.log);
    assert_eq!(
        command_names(&world, log_len),
        ["SET NX GET", "SET NX", "GET", "PTTL", "EVAL"]
    );
    assert_eq!(
        world.stored_token("a").unwrap().rsplit('.').next(),
        Some("3")
    );
}

#[test]
fn rule_s5_key_is_deleted_if_a_script_fails_after_writing_it() {
    let mut world = World::new(Server::old_redis());
    world.run(ms(30));
    let earlier_lock = world.acquire_and_assert_held("warm", timing(ms(30_000)));
    world.release(earlier_lock);
    world.run(ms(30));
    world.loses_replies = true;
    let id = world.acquire("a", timing(ms(30_000)), Wait::Forever);
    world.run(ms(10));
    world.loses_replies = false;
    world.disconnect();
    // The client uses a script to replace the token of its first attempt. The script writes the key
    // and then fails.
    world.server.next_script_error = Some("ERR out of time, after a write");
    world.run(ms(100));
    let EventKind::Failed(report) = world.last_event(id).1 else {
        panic!("{:?}", world.events_of(id))
    };
    assert_eq!(report.failure, Failure::Server(ServerError::Other));
    assert!(world.server.next_script_error.is_none(), "it ran");
    // The client deletes the key, because it does not know whether the failed script has written
    // it.
    assert_eq!(world.stored_token("a"), None, "{:?}", world.server.log);
    assert!(world.client.leases().is_empty());
}

#[test]
fn key_of_another_type_is_never_changed() {
    for server in [Server::redis(), Server::valkey(), Server::old_redis()] {
        let mut world = World::new(server.clone());
        world
            .server
            .keys
            .insert(b"lock:a".to_vec(), (StoredValue::List, None));
        let id = world.acquire("a", timing(ms(3_000)), Wait::Forever);
        world.run(ms(50));
        let EventKind::Failed(report) = world.last_event(id).1 else {
            panic!()
        };
        assert_eq!(report.failure, Failure::Server(ServerError::WrongType));

        // Another client replaces the key with a list while the lock is held. The next renewal
        // detects the loss.
        let mut world = World::new(server.clone());
        let id = world.acquire_and_assert_held("a", timing(ms(3_000)));
        world
            .server
            .keys
            .insert(b"lock:a".to_vec(), (StoredValue::List, None));
        world.run(ms(700));
        assert_matches!(world.last_event(id).1, EventKind::Lost { lost, by: None } if lost.cause == Cause::Replaced);

        // Another client replaces the key with a list, and the holder releases the lock before its
        // next renewal. The release detects the loss.
        let mut world = World::new(server);
        let id = world.acquire_and_assert_held("a", timing(ms(3_000)));
        world
            .server
            .keys
            .insert(b"lock:a".to_vec(), (StoredValue::List, None));
        world.release(id);
        world.run(ms(50));
        assert_matches!(world.last_event(id).1, EventKind::Lost { .. });
        assert!(world.client.leases().is_empty());
        assert_eq!(world.server.keys[&b"lock:a"[..]].0, StoredValue::List);
    }
}

#[test]
fn script_hashes_match_the_script_texts() {
    use crate::commands::{
        ACQUIRE_FAIR, ACQUIRE_FENCED, FORCE_RELEASE, HAND_OVER, RELEASE, RELEASE_WITH_MIN_HOLD,
        RENEW, RENEW_SHARED, REPLACE_TOKEN,
    };
    use sha1::{Digest, Sha1};
    for script in [
        RENEW,
        RENEW_SHARED,
        REPLACE_TOKEN,
        RELEASE,
        FORCE_RELEASE,
        crate::commands::CHANGE_RESULT,
        ACQUIRE_FENCED,
        ACQUIRE_FAIR,
        HAND_OVER,
        RELEASE_WITH_MIN_HOLD,
    ] {
        let digest = Sha1::digest(script.text.as_bytes());
        let hex: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, script.sha, "{}", script.text);
    }
}

#[test]
fn retry_after_noscript_survives_a_connection_failure() {
    // The error `NOSCRIPT` and an invalid reply arrive in the same read.
    let mut world = World::new(Server {
        hello_reply: Some(("redis", "7.4.0")),
        supports_ifeq: false,
        supports_delex: false,
        ..Server::redis()
    });
    let id = world.acquire_and_assert_held("a", timing(ms(30_000)));
    world.loses_all_bytes = true;
    world.client.leases_mut().renew_now(world.now, id);
    world.drive();
    let bytes = b"-NOSCRIPT No matching script\r\nnonsense\r\n";
    world.client.receive_buffer()[..bytes.len()].copy_from_slice(bytes);
    world.client.received(world.now, bytes.len());
    world.loses_all_bytes = false;
    let valid_until_before = world.client.leases().lease(id).unwrap().valid_until();
    world.run(ms(100));
    assert!(
        world.client.leases().lease(id).unwrap().valid_until() > valid_until_before,
        "{:?}",
        world.connection_events
    );
}

#[test]
fn first_release_sends_the_full_script_text() {
    // The first release sends the full script, not its SHA. Sending the SHA could fail with
    // `NOSCRIPT` and require a retry. If the process exited before that retry, the lock would not
    // be released.
    let mut world = World::new(Server::old_redis());
    world.run(ms(30));
    let id = world.acquire_and_assert_held("a", timing(ms(30_000)));
    world.client.leases_mut().drop_guard(world.now, id);
    world.run(ms(1));
    let release: Vec<_> = command_names(&world, 0)
        .into_iter()
        .skip_while(|command| command.starts_with("SET"))
        .collect();
    assert_eq!(
        release.last().map(String::as_str),
        Some("EVAL"),
        "{release:?}"
    );
    assert!(
        !release.iter().any(|command| command.starts_with("EVALSHA")),
        "{release:?}"
    );
    // After the first successful reply, the client sends only the SHA of the script.
    let id = world.acquire_and_assert_held("b", timing(ms(30_000)));
    let log_len = world.server.log.len();
    world.release(id);
    world.run(ms(5));
    assert_eq!(command_names(&world, log_len), ["EVALSHA release"]);
}

/// Takes an operation from a real lease table, and changes its kind to `kind`.
fn op(kind: OpKind) -> Op {
    let mut leases = LeaseTable::new(Names::new("lock:", "me").unwrap(), 1);
    let request = LeaseRequest {
        name: b"a",
        timing: timing(ms(30_000)),
        wait: Wait::Now,
        options: Options::default(),
        secret: [7; 16],
        requested_at_ms: 0,
    };
    leases.acquire(Tick::ZERO, &request).unwrap();
    let op = leases.poll_op(Tick::ZERO).unwrap();
    Op { kind, ..op }
}

#[test]
fn client_still_reads_other_keys_after_a_permission_error() {
    let mut capabilities = Capabilities::of(&ServerInfo {
        server_kind: ServerKind::Valkey,
        ..ServerInfo::default()
    });
    for kind in [OpKind::Acquire { attempt: 1 }, OpKind::Renew { attempt: 1 }] {
        let op = op(kind);
        assert_eq!(capabilities.form(&op), CommandForm::SetWithGet);
        capabilities.handle_error(CommandForm::SetWithGet, &op, ServerError::NoPerm, false);
        assert_eq!(
            capabilities.form(&op),
            CommandForm::Set,
            "a user that may not read"
        );
        capabilities.handle_error(CommandForm::Set, &op, ServerError::NoPerm, false);
        assert_eq!(
            capabilities.form(&op),
            CommandForm::SetWithGet,
            "or a key that is not permitted"
        );
    }
}

#[test]
fn server_that_is_out_of_memory_allows_renewal_but_not_token_replacement() {
    let mut capabilities = Capabilities::of(&ServerInfo::default());
    let mut meaning_of_error = |kind| {
        capabilities.handle_error(
            CommandForm::SetWithGet,
            &op(kind),
            ServerError::OutOfMemory,
            false,
        )
    };
    assert_eq!(
        meaning_of_error(OpKind::Renew { attempt: 1 }),
        ParsedReply::Resend(CommandForm::Script(ScriptForm::Text))
    );
    // `ReplaceOldToken` replaces the token of an earlier attempt with a new token. A server that is
    // out of memory refuses this write even in a script. So the operation fails, and the client
    // knows that the new token was not written.
    assert_eq!(
        meaning_of_error(OpKind::ReplaceOldToken { attempt: 2, old: 1 }),
        ParsedReply::Reply(Reply::Failed {
            failure: Failure::Server(ServerError::OutOfMemory),
            text: Default::default(),
            maybe_executed: false,
        })
    );
}
