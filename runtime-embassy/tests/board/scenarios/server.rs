//! Servers that restart, refuse commands, or need a login.

use std::assert_matches;

use tenure_core::error::{ConnectionFault, ServerError};
use tenure_embassy::{Cause, Failure, LeaseConfig};
use tenure_support::servers::redis::faults::ServerFault;
use tenure_support::{Cut, assert_in_time};

use crate::rig::{Outcome, on_board, until};
use crate::steps::{
    FAIR, HOUR, PLAIN, SHORT, SOON, ask, fail, hold_each, impatient, release, settle, waiter,
};

/// Also `shared_permits_survive_a_server_restart`, `waiter_gets_the_lock_after_a_server_restart`.
#[test]
fn lock_survives_a_server_restart_that_keeps_the_data() -> Outcome {
    on_board(async |rig| {
        let (first, second) = (rig.locks("first"), rig.locks("second"));
        let mut held = hold_each(first, HOUR).await?;
        held.push(ask(first, PLAIN).acquire().await?);
        let next = waiter(rig, second, PLAIN).await?;
        rig.redis().ok(&["SAVE"])?;
        rig.server.borrow_mut().rerun(&[])?;
        settle(first).await?;
        settle(second).await?;
        assert!(!next.is_finished());
        release(held).await?;
        release([next.await?]).await?;
        Ok(())
    })
}

/// Also `fences_keep_growing_after_the_server_loses_its_data`,
/// `fair_waiter_gets_the_lock_after_the_server_loses_its_data`,
/// `shared_permits_are_free_after_the_server_loses_its_data`.
#[test]
fn lock_is_reported_lost_after_a_server_restart_without_data() -> Outcome {
    on_board(async |rig| {
        let locks = rig.locks("board");
        let held = hold_each(locks, HOUR).await?;
        rig.redis().set("lock:a", "other", Some(HOUR))?;
        let next = waiter(rig, locks, FAIR).await?;
        rig.server.borrow_mut().restart_empty()?;
        for lock in &held {
            assert_eq!(lock.lost().await, Cause::Gone);
        }
        assert!(hold_each(locks, HOUR).await?[1].fence() > held[1].fence());
        // The waiter honours the lease that it saw, until it sees another.
        rig.redis().set("lock:a", "other", Some(HOUR / 720))?;
        release([next.await?]).await?;
        Ok(())
    })
}

#[test]
fn waiter_gets_the_lock_after_the_server_was_frozen() -> Outcome {
    on_board(async |rig| {
        let locks = rig.locks_with("board", impatient);
        let kept = locks.lock("b").lease(HOUR).acquire().await?;
        rig.server.borrow().freeze(true);
        let next = rig.tasks.spawn(ask(locks, PLAIN).acquire());
        until(|| rig.resets.get() > 1).await;
        rig.server.borrow().freeze(false);
        release([next.await?, kept]).await?;
        Ok(())
    })
}

/// Also `lock_survives_a_server_that_refuses_commands_for_a_short_time`.
#[test]
fn temporary_server_error_is_retried_and_named_on_timeout() -> Outcome {
    on_board(async |rig| {
        let timing = LeaseConfig::new(HOUR).renew_every(SOON / 2);
        // After `MASTERDOWN`, the client reconnects, and the handshake shows a replica.
        let replica = Failure::Connection(ConnectionFault::Handshake(ServerError::ReadOnly));
        for (fault, failure) in [
            (
                ServerFault::OutOfMemory,
                Failure::Server(ServerError::OutOfMemory),
            ),
            (
                ServerFault::NoReplicas,
                Failure::Server(ServerError::NoReplicas),
            ),
            (ServerFault::PrimaryDown, replica),
        ] {
            let locks = rig.locks("board");
            let kept = locks.lock("b").timing(timing).acquire().await?;
            fault.enter(&rig.server.borrow())?;
            let next = rig.tasks.spawn(ask(locks, PLAIN).acquire());
            fail(locks.lock("c").wait(SOON), failure).await?;
            fault.leave(&rig.server.borrow())?;
            release([next.await?, kept]).await?;
        }
        Ok(())
    })
}

#[test]
fn lock_is_lost_when_the_server_refuses_its_renewals() -> Outcome {
    on_board(async |rig| {
        let lock = rig.locks("board").lock("a").lease(SHORT).acquire().await?;
        ServerFault::NoReplicas.enter(&rig.server.borrow())?;
        assert_matches!(lock.lost().await, Cause::Expired { .. });
        assert_in_time!(rig.redis().exists("lock:a")?);
        Ok(())
    })
}

/// Also `lock_is_released_while_the_server_is_out_of_memory`.
#[test]
fn lock_is_renewed_while_the_server_is_out_of_memory() -> Outcome {
    on_board(async |rig| {
        let (locks, mut redis) = (rig.locks("board"), rig.redis());
        let timing = LeaseConfig::new(HOUR).renew_every(SOON);
        let lock = locks.lock("a").timing(timing).acquire().await?;
        redis.ok(&["EXPIRE", "lock:a", "60"])?;
        ServerFault::OutOfMemory.enter(&rig.server.borrow())?;
        until(|| redis.pttl("lock:a").unwrap() > Some(HOUR / 2)).await;
        release([lock]).await?;
        assert!(!redis.exists("lock:a")?);
        Ok(())
    })
}

#[test]
fn each_connection_logs_in_and_a_wrong_password_ends_the_wait() -> Outcome {
    on_board(async |rig| {
        let mut redis = rig.redis();
        redis.ok(&["ACL", "SETUSER", "board", "on", ">right", "~*", "+@all"])?;
        redis.ok(&["SELECT", "2"])?;
        redis.config_set("requirepass", "other")?;
        let [wrong, right] = ["wrong", "right"].map(|password| {
            rig.locks_with("board", |config| {
                config.connection.user = Some("board".into());
                config.connection.password = Some(password.into());
                config.connection.database = 2;
            })
        });
        let refused = ConnectionFault::Handshake(ServerError::WrongPass);
        fail(wrong.lock("a"), Failure::Connection(refused)).await?;
        let lock = ask(right, PLAIN).acquire().await?;
        assert!(redis.exists("lock:a")?);
        rig.proxy.cut(Cut::Reset);
        release([lock]).await?;
        assert!(!redis.exists("lock:a")?);
        Ok(())
    })
}
