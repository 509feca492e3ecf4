//! Tests of queries, which inspect, list or release locks, or read information about the server. In
//! some tests, the connection closes during a query.

use core::assert_matches;
use core::time::Duration;
use std::borrow::ToOwned;
use std::format;
use std::string::String;
use std::vec::Vec;

use super::server::{Server, StoredValue};
use super::world::{ConnectResult, World, ms, timing};
use crate::config::Wait;
use crate::error::{ConnectionFault, Failure, ServerError};
use crate::lease::Cause;
use crate::leases::EventKind;
use crate::names::{Token, TokenKind};
use crate::queries::{Answer, LockInfo, LockList, Query, Warning};
use crate::time::Tick;

const LEASE: Duration = ms(30_000);

fn inspect_query() -> Query {
    Query::Inspect { name: "a".into() }
}

fn force_release_query() -> Query {
    Query::ForceRelease { name: "a".into() }
}

fn token_of(label: &str) -> Vec<u8> {
    Token::new(label, 7, &[9; 16], 1).as_bytes().to_vec()
}

/// Writes a key that expires after `ttl`, or never if `ttl` is `None`.
fn put(world: &mut World, key: &str, value: &[u8], ttl: Option<Duration>) {
    let expires_at = ttl.map(|ttl| (world.now + ttl).as_micros());
    world.server.put(key, value, expires_at);
}

fn connected_world(server: Server) -> World {
    let mut world = World::new(server);
    world.run(ms(5));
    world
}

fn inspect(world: &mut World, name: &str) -> Option<LockInfo> {
    let id = world.query(&Query::Inspect {
        name: name.as_bytes().into(),
    });
    world.run(ms(5));
    match world.query_result(id).1 {
        Ok(Answer::Inspected(lock)) => lock.clone(),
        other_answer => panic!("{other_answer:?}"),
    }
}

fn list(world: &mut World, start: &str, limit: usize) -> LockList {
    let start = start.as_bytes().into();
    let id = world.query(&Query::List { start, limit });
    world.run(ms(5_000));
    match world.query_result(id).1 {
        Ok(Answer::Listed(listed)) => listed.clone(),
        other_answer => panic!("{other_answer:?}"),
    }
}

fn force_release(world: &mut World) -> Option<LockInfo> {
    let id = world.query(&force_release_query());
    world.run(ms(5));
    match world.query_result(id).1 {
        Ok(Answer::Removed(removed)) => removed.clone(),
        other_answer => panic!("{other_answer:?}"),
    }
}

#[test]
fn shared_lock_shows_the_label_of_the_waiter_that_received_it() {
    let token = Token::with_kind(TokenKind::Reserved, "them", 7, &[9; 16], 0);
    let info = LockInfo::of(Some(&[token.as_bytes(), b" 3"].concat()));
    assert_eq!(info.label.as_deref(), Some("them"));
}

#[test]
fn forced_release_does_not_report_a_fencing_token() {
    let mut world = connected_world(Server::redis());
    let token = Token::with_kind(TokenKind::Fenced, "them", 7, &[9; 16], 1);
    put(&mut world, "lock:a", token.as_bytes(), Some(LEASE));
    assert_eq!(force_release(&mut world).unwrap().fence, None);
}

#[test]
fn rule_s3_release_by_token_does_nothing_if_the_token_does_not_match() {
    for server in [Server::redis(), Server::valkey()] {
        let mut world = connected_world(server);
        let (theirs, ours) = (token_of("them"), token_of("me"));
        put(&mut world, "lock:a", &theirs, Some(LEASE));
        for (token, expected) in [(&ours, None), (&theirs, Some("them")), (&theirs, None)] {
            let (name, token) = (b"a".into(), token.into());
            let id = world.query(&Query::ReleaseByToken { name, token });
            world.run(ms(5));
            let Ok(Answer::Removed(removed)) = &world.query_result(id).1 else {
                panic!("{:?}", world.query_result(id));
            };
            let label = removed
                .as_ref()
                .and_then(|removed| removed.label.as_deref());
            assert_eq!(label, expected);
        }
        assert!(world.stored_token("a").is_none());
    }
}

fn failure(world: &World, id: crate::queries::QueryId) -> (Tick, Failure) {
    let (tick, result) = world.query_result(id);
    (tick, result.as_ref().expect_err("a failure").failure)
}

#[test]
fn lock_is_inspected_in_one_round_trip() {
    let mut world = connected_world(Server::redis());
    put(&mut world, "lock:a", &token_of("them"), Some(ms(9_000)));
    let requested_at = world.now;
    let id = world.query(&inspect_query());
    world.run(ms(5));
    let (tick, result) = world.query_result(id);
    assert_eq!(tick, requested_at + world.latency * 2);
    let Ok(Answer::Inspected(Some(lock))) = result else {
        panic!("{result:?}")
    };
    assert_eq!(lock.label.as_deref(), Some("them"));
    assert_eq!(lock.requested_at_ms, Some(7));
    assert_eq!(lock.remaining, Some(ms(8_999)));
    assert_eq!(lock.warnings, []);
    assert_eq!(inspect(&mut world, "nobody's"), None);
}

#[test]
fn inspection_warns_about_keys_of_other_programs_and_keys_without_expiry() {
    let mut world = connected_world(Server::redis());
    let summary = |lock: Option<LockInfo>| {
        let lock = lock.expect("something");
        (lock.label.is_some(), lock.remaining, lock.warnings)
    };
    put(&mut world, "lock:a", &token_of("them"), None);
    let without_expiry = (true, None, Vec::from([Warning::NeverExpires]));
    assert_eq!(summary(inspect(&mut world, "a")), without_expiry);
    put(&mut world, "lock:a", b"theirs", None);
    let foreign_value_warnings = [Warning::ForeignValue, Warning::NeverExpires];
    assert_eq!(
        summary(inspect(&mut world, "a")),
        (false, None, foreign_value_warnings.to_vec())
    );
    put(&mut world, "lock:a", b"", Some(ms(1_000)));
    assert_eq!(summary(inspect(&mut world, "a")).2, [Warning::ForeignValue]);
    let list_value = (StoredValue::List, None);
    world.server.keys.insert(b"lock:a".to_vec(), list_value);
    let type_warnings = [Warning::NotAString, Warning::NeverExpires];
    assert_eq!(summary(inspect(&mut world, "a")).2, type_warnings);
}

#[test]
fn lock_list_is_sorted_and_has_no_duplicates_or_helper_keys() {
    let mut world = connected_world(Server::redis());
    let mut names: Vec<String> = (0..500).map(|number| format!("order:{number}")).collect();
    names.push("order:{x}*?".to_owned());
    for name in &names {
        let key = format!("lock:{}", name.replace('{', "%7B").replace('}', "%7D"));
        put(&mut world, &key, &token_of("them"), Some(LEASE));
    }
    for other_key in [
        "lock:other",
        "lock:{lock:order:1}:forced",
        "order:1",
        "lock:order:%",
    ] {
        put(&mut world, other_key, &token_of("them"), Some(LEASE));
    }
    names.sort();
    let listed = list(&mut world, "order:", 10_000);
    let listed_names: Vec<&[u8]> = listed.names.iter().map(|(name, _)| &**name).collect();
    let expected: Vec<&[u8]> = names.iter().map(|name| name.as_bytes()).collect();
    assert_eq!(listed_names, expected);
    assert!(!listed.has_more);
    let is_held_by_them = |lock: &LockInfo| lock.label.as_deref() == Some("them");
    assert!(listed.names.iter().all(|(_, lock)| is_held_by_them(lock)));
    assert_eq!(list(&mut world, "order:{", 10).names.len(), 1);
    assert_eq!(list(&mut world, "", 10_000).names.len(), 502);
    assert_eq!(list(&mut world, "order:*", 10), LockList::default());
}

#[test]
fn truncated_list_says_that_there_are_more_locks() {
    let mut world = connected_world(Server::redis());
    for at in 0..300 {
        let key = format!("lock:{at}");
        put(&mut world, &key, &token_of("them"), Some(LEASE));
    }
    let listed = list(&mut world, "", 7);
    assert_eq!((listed.names.len(), listed.has_more), (7, true));
    let listed = list(&mut world, "", 300);
    assert_eq!((listed.names.len(), listed.has_more), (300, false));
}

#[test]
fn listing_locks_needs_few_scans_even_with_many_unrelated_keys() {
    let mut world = connected_world(Server::redis());
    for at in 0..10_000 {
        put(&mut world, &format!("other:{at}"), b"x", None);
        put(
            &mut world,
            &format!("lock:{{lock:{at}}}:result"),
            b"x",
            None,
        );
    }
    put(&mut world, "lock:a", &token_of("them"), Some(LEASE));
    assert_eq!(list(&mut world, "", 10).names.len(), 1);
    assert!(
        world.server.count_commands_containing("SCAN") < 20,
        "{}",
        world.server.count_commands_containing("SCAN")
    );
}

#[test]
fn force_release_returns_the_holder_and_records_who_did_it() {
    let mut world = connected_world(Server::redis());
    assert_eq!(force_release(&mut world), None);
    assert_eq!(world.server.keys.len(), 0);
    put(&mut world, "lock:a", &token_of("them"), Some(LEASE));
    let removed = force_release(&mut world).expect("it was there");
    assert_eq!(removed.label.as_deref(), Some("them"));
    assert_eq!(
        (removed.requested_at_ms, removed.warnings),
        (Some(7), std::vec![])
    );
    let (_, (marker, expires_at)) = world.server.keys.first_key_value().expect("a marker");
    let marker = marker.clone();
    assert_eq!(
        marker,
        StoredValue::Text([b"me.", &token_of("them")[..]].concat())
    );
    assert!(
        expires_at.is_some_and(|expires_at| expires_at >= (world.now + ms(29_000)).as_micros())
    );
    // After the first force release, the client sends only the SHA of the script. If the server
    // does not know the script, the client sends the full text.
    world.server.cached_scripts.clear();
    put(&mut world, "lock:a", b"theirs", None);
    assert_eq!(
        force_release(&mut world),
        Some(LockInfo::of(Some(b"theirs")))
    );
    assert_eq!(world.server.count_commands_containing("EVALSHA"), 2);
    let list_value = (StoredValue::List, None);
    world.server.keys.insert(b"lock:a".to_vec(), list_value);
    assert_eq!(force_release(&mut world), Some(LockInfo::of(None)));
    assert_eq!(world.server.keys.len(), 1, "no marker is left of those");
}

#[test]
fn rule_s8_force_release_notifies_the_local_holder_and_waiter() {
    for notifications in [false, true] {
        let mut world = match notifications {
            true => World::with_notifications(Server::redis(), 1),
            false => World::new(Server::redis()),
        };
        let id = world.acquire_and_assert_held("a", timing(LEASE));
        let waiter = world.acquire("a", timing(LEASE), Wait::Forever);
        world.run(ms(5));
        let requested_at = world.now;
        let removed = force_release(&mut world).expect("it was there");
        assert_eq!(removed.label.as_deref(), Some("me"));
        let (tick, kind) = world.last_event(id);
        let EventKind::Lost { lost, by } = kind else {
            panic!("{kind:?}")
        };
        assert_eq!((lost.cause, by.as_deref()), (Cause::Forced, Some("me")));
        assert!(tick <= requested_at + world.latency * 4);
        assert!(world.is_held(waiter));
    }
}

/// Another client acquires the lock before the holder notices the force release.
#[test]
fn rule_s8_holder_learns_who_force_released_its_lock_even_if_it_is_taken_again() {
    for notifications in [false, true] {
        let mut world = match notifications {
            true => World::with_notifications(Server::redis(), 1),
            false => World::new(Server::redis()),
        };
        let id = world.acquire_and_assert_held("a", timing(LEASE));
        let expires_at = Some((world.now + LEASE * 9).as_micros());
        let now = world.now.as_micros();
        world.server.change_keys_and_notify(|server| {
            server.force_release(now, b"lock:a", b"lock:{lock:a}:forced", b"root", None);
            server.put("lock:a", &token_of("them"), expires_at);
        });
        world.run(LEASE / 4);
        let (_, kind) = world.last_event(id);
        let EventKind::Lost { lost, by } = kind else {
            panic!("{kind:?}")
        };
        assert_eq!((lost.cause, by.as_deref()), (Cause::Forced, Some("root")));
        assert!(
            world
                .stored_token("a")
                .is_some_and(|value| value.contains("them"))
        );
    }
}

#[test]
fn permission_errors_of_admin_queries_are_reported() {
    for query in [inspect_query(), force_release_query()] {
        let mut world = connected_world(Server::redis());
        world.server.can_read_keys = false;
        let id = world.query(&query);
        world.run(ms(5));
        let fault = world.query_result(id).1.as_ref().unwrap_err();
        assert_eq!(fault.failure, Failure::Server(ServerError::NoPerm));
        assert_eq!(fault.text.as_deref(), Some("NOPERM no"));
    }
}

#[test]
fn admin_query_waits_for_a_connection_until_its_timeout() {
    let mut world = World::new(Server::redis());
    world.connect_result = ConnectResult::Refused;
    let requested_at = world.now;
    let early_query = world.query(&inspect_query());
    world.run(ms(9_000));
    let late_query = world.query(&inspect_query());
    world.run(ms(1_500));
    assert_eq!(
        failure(&world, early_query),
        (
            requested_at + ms(10_000),
            Failure::Connection(ConnectionFault::ConnectFailed)
        )
    );
    world.connect_result = ConnectResult::Succeeds;
    world.run(ms(2_000));
    assert_eq!(
        world.query_result(late_query).1,
        &Ok(Answer::Inspected(None))
    );
}

#[test]
fn permanent_connection_error_fails_an_admin_query_at_once() {
    let mut world = World::new(Server::redis());
    let id = world.query(&inspect_query());
    world.run(Duration::from_micros(1_200));
    world.client.receive_buffer()[..13].copy_from_slice(b"-WRONGPASS no");
    world.client.receive_buffer()[13..15].copy_from_slice(b"\r\n");
    world.client.received(world.now, 15);
    world.drive();
    let wrong_password = Failure::Connection(ConnectionFault::Handshake(ServerError::WrongPass));
    assert_eq!(failure(&world, id).1, wrong_password);
}

#[test]
fn queries_are_resent_after_a_disconnect_but_a_forced_release_is_not() {
    let mut world = connected_world(Server::redis());
    put(&mut world, "lock:a", &token_of("them"), Some(LEASE));
    let start = b"".into();
    let reads = [
        world.query(&inspect_query()),
        world.query(&Query::List { start, limit: 9 }),
    ];
    world.run(Duration::from_micros(600));
    let force_release = world.query(&force_release_query());
    world.run(Duration::from_micros(100));
    // The server has executed the reads, but has not received the force release yet.
    world.disconnect();
    assert_eq!(
        failure(&world, force_release),
        (world.now, Failure::OutcomeUnknown)
    );
    world.run(ms(1_000));
    for id in reads {
        assert!(world.query_result(id).1.is_ok());
    }
    assert_eq!(world.server.count_commands_containing("EVAL"), 0);
}

#[test]
fn unsent_force_release_is_sent_on_the_next_connection() {
    let mut world = connected_world(Server::redis());
    put(&mut world, "lock:a", &token_of("them"), Some(LEASE));
    world.max_bytes_per_write = 0;
    let id = world.query(&force_release_query());
    world.run(ms(5));
    world.max_bytes_per_write = usize::MAX;
    world.disconnect();
    world.run(ms(1_000));
    assert_matches!(world.query_result(id).1, Ok(Answer::Removed(Some(_))));
    assert_eq!(world.server.count_commands_containing("EVAL"), 1);
}

#[test]
fn unanswered_force_release_has_an_unknown_outcome() {
    let mut world = connected_world(Server::redis());
    world.connect_result = ConnectResult::Refused;
    world.max_bytes_per_write = 0;
    let unsent = world.query(&force_release_query());
    world.run(ms(11_000));
    assert_eq!(failure(&world, unsent).1, Failure::NoReply);
    world.max_bytes_per_write = usize::MAX;
    world.loses_replies = true;
    let sent = world.query(&force_release_query());
    world.run(ms(11_000));
    let unknown_outcome = Failure::OutcomeUnknown;
    assert_eq!(failure(&world, sent).1, unknown_outcome);
}

#[test]
fn list_query_ends_even_if_connections_keep_failing() {
    let mut world = connected_world(Server::redis());
    for at in 0..500 {
        put(
            &mut world,
            &format!("lock:{at}"),
            &token_of("them"),
            Some(LEASE),
        );
    }
    let id = world.query(&Query::List {
        start: b"".into(),
        limit: 1_000,
    });
    let mut disconnects = 0;
    while world.query_results.is_empty() {
        world.run(ms(30));
        // The connection closes before the list is complete.
        world.query(&inspect_query());
        let scans_before = world.server.count_commands_containing("SCAN");
        world.run_until(world.now + ms(2));
        if world.server.count_commands_containing("SCAN") > scans_before || disconnects == 0 {
            world.disconnect();
            disconnects += 1;
        }
        world.query_results.retain(|(_, answer)| answer.id == id);
        assert!(disconnects < 50);
    }
}

#[test]
fn cancelled_admin_query_is_neither_sent_nor_answered() {
    let mut world = connected_world(Server::redis());
    put(&mut world, "lock:a", &token_of("them"), Some(LEASE));
    world.max_bytes_per_write = 0;
    let unsent = world.query(&force_release_query());
    world.client.cancel_query(unsent);
    world.max_bytes_per_write = usize::MAX;
    let sent = world.query(&inspect_query());
    world.client.cancel_query(sent);
    world.run(ms(20));
    assert_eq!(world.query_results, []);
    assert_eq!(world.server.count_commands_containing("EVAL"), 0);
    assert!(world.stored_token("a").is_some());
    assert_eq!(inspect(&mut world, "b"), None);
}

#[test]
fn each_query_fails_exactly_once_when_the_client_closes() {
    let mut world = connected_world(Server::redis());
    let (inspection, force_release) = (
        world.query(&inspect_query()),
        world.query(&force_release_query()),
    );
    world.client.close(world.now);
    world.drive();
    let late_inspection = world.query(&inspect_query());
    assert_eq!(failure(&world, inspection).1, Failure::Closed);
    assert_eq!(failure(&world, force_release).1, Failure::OutcomeUnknown);
    assert_eq!(failure(&world, late_inspection).1, Failure::Closed);
    world.run(ms(20));
    assert!(world.client.is_finished());
    assert_eq!(world.query_results.len(), 3);
}

#[test]
fn server_info_takes_one_round_trip_and_reports_which_commands_were_refused() {
    let mut world = connected_world(Server::redis());
    world.server.memory_info = "# Memory\r\nmaxmemory:0\r\n";
    world.server.persistence_info = "-NOPERM no";
    let requested_at = world.now;
    let id = world.query(&Query::StoreInfo);
    world.run(ms(5));
    let (tick, result) = world.query_result(id);
    assert_eq!(tick, requested_at + world.latency * 2);
    let Ok(Answer::StoreInfo(server_info)) = result else {
        panic!("{result:?}")
    };
    let fact_value = |name: &str| {
        let mut facts = server_info.facts.iter();
        facts.find_map(|(found, value)| (**found == *name).then_some(&**value))
    };
    assert_eq!(fact_value("redis_version"), Some("8.6.3"));
    assert_eq!(fact_value("maxmemory"), Some("0"));
    assert_eq!(fact_value("role"), Some("mas%1Bter"));
    let refused = &server_info.refused;
    assert_eq!(refused.len(), 1, "{refused:?}");
    assert_eq!(
        (&*refused[0].0, &*refused[0].1),
        ("persistence", "NOPERM no")
    );
    let server_time_us = world.server.start_time_us + (requested_at + world.latency).as_micros();
    assert_eq!(server_info.clock_us, Some(server_time_us));
}

#[test]
fn server_info_query_restarts_after_a_connection_failure() {
    let mut world = connected_world(Server::redis());
    let id = world.query(&Query::StoreInfo);
    world.run(world.latency);
    world.disconnect();
    world.run(ms(500));
    let Ok(Answer::StoreInfo(server_info)) = world.query_result(id).1 else {
        panic!("{:?}", world.query_result(id));
    };
    let version_facts = server_info.facts.iter();
    let version_facts = version_facts.filter(|(name, _)| **name == *"redis_version");
    assert_eq!((version_facts.count(), server_info.refused.len()), (1, 0));
}

#[test]
fn rule_s6_unanswered_release_may_arrive_late_unless_a_forced_release_travels_with_it() {
    for (query, may_close_normally) in [(inspect_query(), true), (force_release_query(), false)] {
        let mut world = connected_world(Server::redis());
        let id = world.acquire_and_assert_held("b", timing(LEASE));
        world.loses_all_bytes = true;
        world.release(id);
        world.query(&query);
        world.drive();
        world.disconnect();
        assert_eq!(world.client.may_close_normally(None), may_close_normally);
    }
}
