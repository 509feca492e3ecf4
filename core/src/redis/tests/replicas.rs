//! Tests for rule S16: a write counts only after enough replicas have confirmed it.

use core::assert_matches;
use std::string::String;
use std::vec::Vec;

use super::server::Server;
use super::world::{World, ms, timing};
use crate::config::{LeaseConfig, Wait};
use crate::error::{ConfigError, Failure};
use crate::leases::{EventKind, LeaseId, LeaseRequest, Options};
use crate::names::Names;
use crate::redis::confirmer::{Confirmer, DefaultRule};
use crate::redis::{Output, RedisConfig};
use crate::replicas::{Confirmed, Replicas, ReplicasFault};
use crate::time::Deadline;

const ONE_REPLICA: Replicas = Replicas {
    count: 1,
    within_ms: 500,
    on_disk: false,
};
const UNCONFIRMED: Failure = Failure::Unconfirmed(Confirmed::new(0, 1));

fn server_with_replicas(replicas: u8) -> Server {
    Server {
        replicas,
        ..Server::valkey()
    }
}

fn acquire_with_replicas(world: &mut World, replicas: Replicas, wait: Wait) -> LeaseId {
    let options = Options {
        replicas: Some(replicas),
        ..Options::default()
    };
    world.acquire_with(options, "a", timing(ms(30_000)), wait)
}

fn acquire(world: &mut World, wait: Wait) -> LeaseId {
    acquire_with_replicas(world, ONE_REPLICA, wait)
}

fn acquire_and_assert_held(world: &mut World) -> LeaseId {
    let id = acquire(world, Wait::Forever);
    world.run(ms(30));
    assert!(world.is_held(id), "{:?}", world.events_of(id));
    id
}

/// Returns the name and the key of each command in the log, starting at `first_index`.
fn sent_commands(world: &World, first_index: usize) -> Vec<String> {
    let name_and_key = |line: &String| line.split(' ').take(2).collect::<Vec<_>>().join(" ");
    world.server.log[first_index..]
        .iter()
        .map(|(_, line)| name_and_key(line))
        .collect()
}

fn failure(world: &World, id: LeaseId) -> Failure {
    match world.events_of(id).last() {
        Some(EventKind::Failed(fault)) => fault.failure,
        other => panic!("{other:?}"),
    }
}

#[test]
fn rule_s16_client_waits_for_replicas_after_writes_but_not_after_reads() {
    for (server, on_disk) in [
        (server_with_replicas(1), false),
        (Server::valkey(), true),
        (Server::old_redis(), false),
    ] {
        let mut world = World::with_notifications(
            Server {
                replicas: 1,
                ..server
            },
            1,
        );
        world.run(ms(30));
        let id = acquire_with_replicas(
            &mut world,
            Replicas {
                on_disk,
                ..ONE_REPLICA
            },
            Wait::Forever,
        );
        world.run(ms(30_000));
        assert!(world.is_held(id));
        world.release(id);
        world.run(ms(50));
        let log: Vec<&str> = world.server.log.iter().map(|(_, line)| &**line).collect();
        let expected = match on_disk {
            false => "WAIT 1 500",
            true => "WAITAOF 1 1 500",
        };
        let mut writes = 0;
        for (index, line) in log.iter().enumerate() {
            let is_cleanup = line.starts_with("DEL") || line.contains("'DEL'");
            let is_write = line.starts_with("SET") || (line.starts_with("EVAL") && !is_cleanup);
            // Between the write and `WAIT`, the client may read the key to subscribe to
            // notifications.
            if is_write {
                let subscribes = log[index + 1].starts_with("CLIENT CACHING");
                let wait_index = index + 1 + if subscribes { 2 } else { 0 };
                assert_eq!(log[wait_index], expected, "{log:?}");
                writes += 1;
            }
        }
        assert!(writes >= 5, "{log:?}");
        assert_eq!(world.server.count_commands_containing("WAIT"), writes);
    }
}

#[test]
fn rule_s16_validity_of_a_replicated_lock_starts_when_the_write_is_sent() {
    let mut world = World::new(server_with_replicas(1));
    world.run(ms(30));
    let (requested_at, from) = (world.now, world.server.log.len());
    world.sends_replies_separately = true;
    let id = acquire(&mut world, Wait::Forever);
    world.run(ms(5));
    assert_eq!(sent_commands(&world, from), ["SET lock:a", "WAIT 1"]);
    let Some(EventKind::Acquired { valid_until, .. }) = world.events_of(id).first().copied() else {
        panic!("{:?}", world.events_of(id))
    };
    assert_eq!(*valid_until, requested_at + ms(27_000));
}

#[test]
fn rule_s16_unconfirmed_try_acquire_fails_and_is_cleaned_up() {
    let mut world = World::new(server_with_replicas(0));
    world.run(ms(30));
    let id = acquire(&mut world, Wait::Now);
    world.run(ms(400));
    assert!(world.stored_token("a").is_some() && world.events_of(id).is_empty());
    world.run(ms(200));
    assert_eq!(failure(&world, id), UNCONFIRMED);
    assert_eq!(world.stored_token("a"), None);
    assert!(world.client.leases().is_empty());
}

#[test]
fn rule_s16_waiter_gets_the_lock_with_a_new_token_when_replicas_recover() {
    let mut world = World::new(server_with_replicas(0));
    let id = acquire(&mut world, Wait::Forever);
    // The client makes many attempts. Each attempt overwrites the previous token, so only the last
    // token has to be deleted at the end.
    world.run(ms(60_000));
    assert!(world.events_of(id).is_empty(), "{:?}", world.events_of(id));
    let unconfirmed_token = world.stored_token("a").expect("an attempt");
    world.server.replicas = 1;
    world.run(ms(2_000));
    assert!(world.is_held(id));
    let confirmed_token = world.stored_token("a").expect("the key");
    assert_ne!(unconfirmed_token, confirmed_token);
    world.release(id);
    world.run(ms(50));
    assert_eq!(world.stored_token("a"), None);
}

#[test]
fn rule_s16_timed_out_waiter_leaves_no_unconfirmed_key_behind() {
    let mut world = World::new(server_with_replicas(0));
    let id = acquire(&mut world, Wait::For(ms(5_000)));
    world.run(ms(7_000));
    assert_eq!(failure(&world, id), UNCONFIRMED);
    assert_eq!(world.stored_token("a"), None);
    assert!(world.client.leases().is_empty());
}

#[test]
fn rule_s16_lock_is_lost_if_replicas_do_not_confirm_renewals() {
    let mut world = World::new(server_with_replicas(1));
    world.run(ms(30));
    let requested_at = world.now;
    let id = acquire_and_assert_held(&mut world);
    let valid_until_now = |world: &World| world.client.leases().lease(id).unwrap().valid_until();
    let valid_until = valid_until_now(&world);
    // The first renewal is not due yet.
    world.run(ms(4_000));
    world.server.replicas = 0;
    world.run_until(requested_at + ms(19_990));
    let failed = world
        .events
        .iter()
        .filter(|(_, _, kind)| matches!(kind, EventKind::RenewalFailed(fault) if fault.failure == UNCONFIRMED));
    assert!(failed.count() >= 3);
    // The server executes the renewals, but no replica confirms them. Unconfirmed renewals do not
    // extend `valid_until`.
    assert!(world.is_held(id) && valid_until_now(&world) == valid_until);
    world.run_until(requested_at + ms(20_001));
    let (lost_at, EventKind::Lost { lost, .. }) = world.last_event(id) else {
        panic!("{:?}", world.events_of(id))
    };
    assert_eq!(lost_at, requested_at + ms(20_000));
    assert_eq!(Some(lost.stop_by), valid_until);
    assert!(!world.is_held(id));
}

#[test]
fn rule_s16_lock_survives_if_replicas_recover_in_time() {
    let mut world = World::new(server_with_replicas(1));
    world.run(ms(30));
    let id = acquire_and_assert_held(&mut world);
    world.server.replicas = 0;
    world.run(ms(15_000));
    world.server.replicas = 1;
    world.run(ms(30_000));
    assert!(world.is_held(id));
    assert_eq!(world.events_of(id).len(), 1);
    assert_eq!(world.connect_attempts, 1);
}

#[test]
fn rule_s16_write_is_unconfirmed_if_the_connection_fails_before_confirmation() {
    let mut world = World::new(server_with_replicas(0));
    world.run(ms(30));
    let id = acquire(&mut world, Wait::Forever);
    // The server replies to the client's write, but keeps waiting for the replicas to confirm that
    // write.
    world.run(ms(100));
    let first_token = world.stored_token("a").expect("the write");
    let log_len = world.server.log.len();
    world.disconnect();
    world.run(ms(700));
    // On the next connection, the client finds its own token in the key. `WAIT` confirms only
    // writes made on the same connection, so the client has to write the key again before it sends
    // `WAIT`.
    assert!(world.events_of(id).is_empty());
    let commands = sent_commands(&world, log_len);
    let count_waits =
        |commands: &[String]| commands.iter().filter(|line| **line == "WAIT 1").count();
    assert!(
        world.server.count_commands_containing("IFEQ") >= 1,
        "{commands:?}"
    );
    assert_ne!(world.stored_token("a"), Some(first_token));
    world.run(ms(10_000));
    assert!(world.events_of(id).is_empty());
    assert!(count_waits(&sent_commands(&world, log_len)) >= 4);
    world.server.replicas = 1;
    world.run(ms(2_000));
    assert!(world.is_held(id));
}

#[test]
fn rule_s16_grant_is_unconfirmed_if_the_connection_fails_before_the_rest_of_its_replies() {
    let mut world = World::with_notifications(server_with_replicas(0), 1);
    world.client.share_connections_with_replicas();
    world.run(ms(30));
    world.max_replies = 1;
    // A fair attempt goes out together with the read that subscribes to its key.
    let options = Options {
        replicas: Some(ONE_REPLICA),
        fair_waiter_lease: Some(ms(5_000)),
        ..Options::default()
    };
    let id = world.acquire_with(options, "a", timing(ms(30_000)), Wait::Forever);
    world.run(ms(100));
    assert!(world.stored_token("a").is_some());
    assert_eq!(world.server.count_commands_containing("CACHING"), 1);
    world.disconnect();
    assert!(!world.is_held(id), "{:?}", world.events_of(id));
}

#[test]
fn rule_s16_grant_that_is_cut_off_after_any_reply_is_found_again() {
    let rules = [
        None,
        Some(DefaultRule::Off),
        Some(DefaultRule::WithoutWitnesses),
        Some(DefaultRule::WithWitnesses),
    ];
    for rule in rules {
        for replicas in [None, Some(ONE_REPLICA)] {
            for max_replies in 0..=5 {
                let case = (rule, replicas.is_some(), max_replies);
                let mut world = World::with_notifications(server_with_replicas(0), 1);
                world.client.node.confirmer = rule.map(Confirmer::new);
                world.run(ms(30));
                world.max_replies = max_replies;
                let options = Options {
                    replicas,
                    fair_waiter_lease: Some(ms(5_000)),
                    ..Options::default()
                };
                let id = world.acquire_with(options, "a", timing(ms(30_000)), Wait::Forever);
                world.run(ms(50));
                world.max_replies = usize::MAX;
                world.disconnect();
                if replicas.is_some() {
                    world.run(ms(2_000));
                    assert!(world.events_of(id).is_empty(), "{case:?}");
                    world.server.replicas = 1;
                    world.run(ms(2_000));
                }
                world.run(ms(200));
                assert!(world.is_held(id), "{case:?}");
            }
        }
    }
}

#[test]
fn rule_s16_minimum_hold_that_is_repeated_on_a_new_connection_needs_its_replica() {
    let mut world = World::new(server_with_replicas(1));
    world.client.share_connections_with_replicas();
    let options = Options {
        replicas: Some(ONE_REPLICA),
        ..Options::default()
    };
    let timing = LeaseConfig::new(ms(30_000)).min_hold(ms(60_000));
    let id = world.acquire_with(options, "a", timing.build().unwrap(), Wait::Forever);
    world.run(ms(30));
    assert!(world.is_held(id));
    world.server.replicas = 0;
    world.release(id);
    world.run(ms(100));
    assert!(world.stored_token("a").unwrap().starts_with("tn1:c:"));
    world.disconnect();
    world.run(ms(2_000));
    let confirmed = &EventKind::Released { confirmed: true };
    let events = world.events_of(id);
    assert!(!events.contains(&confirmed), "{events:?}");
    world.server.replicas = 1;
    world.run(ms(3_000));
    assert_eq!(world.last_event(id).1, confirmed);
}

#[test]
fn rule_s16_after_a_reconnect_only_a_new_write_can_extend_a_lock() {
    let mut world = World::new(server_with_replicas(1));
    world.run(ms(30));
    let id = acquire_and_assert_held(&mut world);
    let valid_until_now = |world: &World| world.client.leases().lease(id).unwrap().valid_until();
    let valid_until = valid_until_now(&world);
    world.server.replicas = 0;
    world.run(ms(1_000));
    world.disconnect();
    world.run(ms(3_000));
    assert!(
        world.connect_attempts == 2 && world.is_held(id) && valid_until_now(&world) == valid_until
    );
}

#[test]
fn rule_s16_replica_confirmation_is_ignored_if_the_write_was_refused() {
    for replica_error in [None, Some("NOPERM no"), Some("UNBLOCKED no")] {
        let mut world = World::new(Server {
            wait_command_error: replica_error,
            ..server_with_replicas(1)
        });
        world.run(ms(30));
        world.server.put("lock:a", b"foreign", Some(1 << 40));
        let id = acquire(&mut world, Wait::Now);
        world.run(ms(100));
        assert_matches!(
            world.events_of(id)[..],
            [EventKind::HeldByOther(_)],
            "{replica_error:?}"
        );
    }
}

#[test]
fn rule_s16_connection_stays_open_while_the_server_waits_for_replicas() {
    // The client must keep the connection open, even though `WAIT` takes longer than the usual
    // reply timeout.
    let mut world = World::new(server_with_replicas(0));
    let replicas = Replicas {
        within_ms: 2_000,
        ..ONE_REPLICA
    };
    let lease_timing = timing(ms(9_000));
    let options = Options {
        replicas: Some(replicas),
        ..Options::default()
    };
    world.server.replicas = 1;
    let mut ids = Vec::new();
    for name in ["a", "b", "c"] {
        ids.push(world.acquire_with(options, name, lease_timing, Wait::Forever));
    }
    world.run(ms(30));
    assert!(ids.iter().all(|id| world.is_held(*id)));
    world.server.replicas = 0;
    world.run(ms(5_900));
    assert_eq!(world.connect_attempts, 1);
}

#[test]
fn rule_s16_client_retries_after_a_replica_error_only_if_it_is_temporary() {
    for (text, expected) in [
        (
            "NOPERM User me has no permissions to run the 'wait' command",
            Failure::Replicas(ReplicasFault::NotPermitted),
        ),
        (
            "ERR unknown command 'WAIT'",
            Failure::Replicas(ReplicasFault::UnknownCommand),
        ),
        (
            "ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.",
            Failure::Replicas(ReplicasFault::NoAppendOnlyFile),
        ),
    ] {
        let mut world = World::new(Server {
            wait_command_error: Some(text),
            ..server_with_replicas(1)
        });
        let id = acquire(&mut world, Wait::Forever);
        world.run(ms(100));
        assert_eq!(failure(&world, id), expected);
        let Some(EventKind::Failed(fault)) = world.events_of(id).last().copied() else {
            panic!()
        };
        assert_eq!(fault.text.as_deref(), Some(text));
        // The server wrote the key before `WAIT` failed. Check that the client has deleted the key
        // again.
        assert_eq!(world.stored_token("a"), None);
    }
    let mut world = World::new(Server {
        wait_command_error: Some("UNBLOCKED force unblock from blocking operation"),
        ..server_with_replicas(1)
    });
    let id = acquire(&mut world, Wait::Forever);
    world.run(ms(1_000));
    assert!(world.events_of(id).is_empty());
    world.server.wait_command_error = None;
    world.run(ms(1_000));
    assert!(world.is_held(id));
}

#[test]
fn rule_s16_fencing_token_is_never_used_unless_replicas_confirm_it() {
    let mut world = World::new(server_with_replicas(0));
    let options = Options {
        fence_above: Some(0),
        replicas: Some(ONE_REPLICA),
        ..Options::default()
    };
    let id = world.acquire_with(options, "a", timing(ms(30_000)), Wait::Forever);
    world.run(ms(5_000));
    let read_counter = |world: &mut World| {
        let now = world.now.as_micros();
        let text = world.server.get(now, "lock:{lock:a}:fence").unwrap();
        String::from_utf8(text).unwrap().parse::<u64>().unwrap()
    };
    let unused_fence = read_counter(&mut world);
    world.server.replicas = 1;
    world.run(ms(2_000));
    let Some(EventKind::Acquired {
        fence: Some(fence), ..
    }) = world.events_of(id).first().copied()
    else {
        panic!("{:?}", world.events_of(id))
    };
    let fence = *fence;
    assert!(fence > unused_fence);
    assert_eq!(fence, read_counter(&mut world));
}

#[test]
fn rule_s16_request_is_invalid_if_the_replica_timeout_is_too_long_for_the_lease() {
    let mut world = World::new(server_with_replicas(1));
    let replicas = Replicas {
        within_ms: 7_500,
        ..ONE_REPLICA
    };
    let request = LeaseRequest {
        name: b"a",
        timing: timing(ms(30_000)),
        wait: Wait::Now,
        options: Options {
            replicas: Some(replicas),
            ..Options::default()
        },
        secret: [1; 16],
        requested_at_ms: 0,
    };
    let lease = ms(30_000);
    let refused = world.client.leases_mut().acquire(world.now, &request);
    assert_eq!(refused, Err(ConfigError::Replicas { replicas, lease }));
    assert!(world.client.leases().is_empty());
}

#[test]
fn on_demand_client_connects_for_the_first_lock() {
    let mut config = RedisConfig::new(Names::new("lock:", "me").unwrap());
    config.connects_on_demand = true;
    let mut world = World::with_config(config, server_with_replicas(1), 1);
    world.run(ms(60_000));
    assert_eq!(world.connect_attempts, 0);
    assert_eq!(world.client.deadline(), Deadline::Never);
    let id = acquire_and_assert_held(&mut world);
    world.release(id);
    world.run(ms(60_000));
    assert_eq!(world.connect_attempts, 1);
    // Without a request, the client does not reconnect.
    world.disconnect();
    world.run(ms(60_000));
    assert_eq!(world.connect_attempts, 1);
    acquire_and_assert_held(&mut world);
    assert_eq!(world.connect_attempts, 2);
    world.client.close(world.now);
    assert!(!matches!(
        world.client.poll_output(world.now),
        Output::Connect
    ));
}
