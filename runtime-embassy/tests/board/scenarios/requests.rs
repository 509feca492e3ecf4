//! Tries, waits and refusals.

use std::assert_matches;
use std::cell::Cell;
use std::time::{Duration, Instant};

use embassy_futures::join::join_array;
use embassy_time::Timer;
use tenure_core::error::ServerError;
use tenure_embassy::{Error, Failure, LeaseConfig, Names, Options, Sharing, Wait};
use tenure_support::{TestClient, assert_in_time};

use crate::rig::{Outcome, on_board};
use crate::steps::{
    FAIR, FENCED, HOUR, KINDS, PLAIN, SHARED, SHORT, SOON, ask, fail, hold_each, holder, release,
    settle, time_out, waiter,
};

/// Also `key_of_a_lock_has_an_expiry_and_contains_the_client_label`,
/// `lock_has_no_fence_unless_requested`.
#[test]
fn free_lock_is_acquired_and_released() -> Outcome {
    on_board(async |rig| {
        let (locks, mut redis) = (rig.locks("board"), rig.redis());
        let lock = ask(locks, PLAIN).wait(Wait::Now).acquire().await?;
        assert!(lock.is_held() && lock.fence().is_none());
        assert!(String::from_utf8(redis.get("lock:a")?.unwrap())?.contains(":board."));
        assert!((HOUR / 2..=HOUR).contains(&redis.pttl("lock:a")?.unwrap()));
        release([lock]).await?;
        assert!(!redis.exists("lock:a")?);
        Ok(())
    })
}

#[test]
fn awaiting_a_request_acquires_it_with_its_options() -> Outcome {
    on_board(async |rig| {
        let lock = ask(rig.locks("board"), FENCED).await?;
        assert!(lock.is_held() && lock.fence().is_some());
        assert!(rig.redis().exists("lock:a")?);
        Ok(release([lock]).await?)
    })
}

/// Also `locks_are_not_reentrant`, `zero_wait_makes_a_single_attempt`,
/// `wait_times_out_on_time_and_names_the_holder`, `each_waiter_has_its_own_timeout`,
/// `request_that_timed_out_takes_no_lock_later`.
#[test]
fn try_acquire_of_a_taken_lock_returns_its_holder() -> Outcome {
    on_board(async |rig| {
        let (first, second) = (rig.locks("first"), rig.locks("second"));
        let lock = ask(first, PLAIN).acquire().await?;
        for locks in [first, second] {
            let (request, patient) = (ask(locks, PLAIN), waiter(rig, locks, PLAIN).await?);
            let began = Instant::now();
            for found in [time_out(request).await?, holder(request).await?] {
                assert_eq!(found.label.as_deref(), Some("first"));
            }
            assert!(began.elapsed() >= SOON);
            let error = request.wait(Duration::ZERO).acquire().await.unwrap_err();
            assert_in_time!(matches!(error, Error::Held(_)), "{error}");
            assert!(patient.cancel().await.is_none());
        }
        release([lock]).await?;
        settle(second).await?;
        rig.until_no_key_is_left().await;
        Ok(())
    })
}

/// Also `release_wakes_the_next_waiter`, `fenced_and_unfenced_holders_exclude_each_other`.
#[test]
fn waiter_gets_the_lock_when_it_is_released() -> Outcome {
    on_board(async |rig| {
        let (first, second) = (rig.locks("first"), rig.locks("second"));
        for (_, kind) in KINDS {
            for (held, wanted) in [(PLAIN, kind), (kind, FENCED)] {
                let lock = ask(first, held).acquire().await?;
                let next = waiter(rig, second, wanted).await?;
                release([lock]).await?;
                release([next.await?]).await?;
            }
        }
        Ok(())
    })
}

/// Also `every_waiter_gets_its_turn`, `each_holder_has_a_higher_fence`,
/// `fair_each_holder_gets_a_higher_fence`.
#[test]
fn lock_has_only_one_holder_at_a_time() -> Outcome {
    on_board(async |rig| {
        let clients = [rig.locks("first"), rig.locks("second")];
        let (is_busy, fence) = (Cell::new(false), Cell::new(None));
        for fair_waiter_lease in [None, Some(HOUR)] {
            let options = Options {
                fair_waiter_lease,
                ..Options::NONE
            };
            let turns = [0, 1, 0, 1, 0, 1].map(|client| {
                let request = clients[client].lock("a").fenced().options(options);
                request.run(async |lock| {
                    assert!(!is_busy.replace(true));
                    assert!(fence.replace(lock.fence()) < lock.fence());
                    Timer::after_millis(20).await;
                    is_busy.set(false);
                })
            });
            for result in join_array(turns).await {
                result?;
            }
        }
        Ok(())
    })
}

/// Also `one_client_holds_many_locks_at_once`, `dropping_the_guard_deletes_the_key`.
#[test]
fn longest_names_work() -> Outcome {
    on_board(async |rig| {
        let locks = rig.locks("board");
        let names: [_; 20] = std::array::from_fn(|number| format!("{number:01024}"));
        let requests = names
            .each_ref()
            .map(|name| locks.lock(name).lease(HOUR).acquire());
        let held: Result<Vec<_>, _> = join_array(requests).await.into_iter().collect();
        let held = held?;
        assert_eq!(rig.redis().keys()?.len(), 20);
        drop(held);
        rig.until_no_key_is_left().await;
        Ok(())
    })
}

/// Also `dropping_the_guard_releases_the_lock`.
#[test]
fn one_client_waits_for_many_locks_while_it_holds_another() -> Outcome {
    on_board(async |rig| {
        let (first, second) = (rig.locks("first"), rig.locks("second"));
        let kept = ask(second, PLAIN).acquire().await?;
        let held = hold_each(first, HOUR).await?;
        let next = KINDS.map(|(name, _)| rig.tasks.spawn(second.lock(name).acquire()));
        settle(second).await?;
        drop(held);
        for task in next {
            release([task.await?]).await?;
        }
        release([kept]).await?;
        Ok(())
    })
}

/// Also `names_that_differ_in_case_do_not_collide`.
#[test]
fn names_with_special_characters_do_not_collide() -> Outcome {
    on_board(async |rig| {
        let (locks, mut held) = (rig.locks("board"), Vec::new());
        for name in "n,N,%,%25,{,},{n},%7Bn%7D, ,\r\n,\0,ü,*,',\\".split(',') {
            held.push(locks.lock(name).wait(Wait::Now).acquire().await?);
        }
        release(held).await?;
        Ok(())
    })
}

/// Also `invalid_client_settings_are_refused`, `fair_too_short_waiter_lease_is_refused`,
/// `shared_invalid_options_are_refused`.
#[test]
fn invalid_names_and_options_are_refused() -> Outcome {
    on_board(async |rig| {
        let locks = rig.locks("board");
        let (mut wrong, timing) = ([FAIR; 4], LeaseConfig::new(HOUR));
        wrong[0].fair_waiter_lease = Some(Duration::from_millis(99));
        wrong[1].max_waiters = Some(0);
        wrong[2].sharing = Sharing::limited(0);
        wrong[3].fence_above = Some(1 << 53);
        let requests = [
            locks.lock(""),
            locks.lock(&[b'a'; 1025]),
            locks.lock("a").lease(Duration::ZERO),
            locks.lock("a").timing(timing.max_hold(SHORT)),
            ask(locks, SHARED).timing(timing.min_hold(SHORT)),
        ];
        for request in requests.into_iter().chain(wrong.map(|it| ask(locks, it))) {
            let result = request.acquire().await;
            assert_matches!(result, Err(Error::Invalid(_)), "{request:?}");
        }
        assert!(Names::new("{", "a").is_err() && Names::new("lock:", &"a".repeat(200)).is_err());
        Ok(())
    })
}

/// Also `key_without_an_expiry_is_left_unchanged`,
/// `key_of_another_type_ends_the_wait_with_an_error`.
#[test]
fn key_written_by_another_program_is_left_unchanged() -> Outcome {
    on_board(async |rig| {
        let (locks, mut redis) = (rig.locks("board"), rig.redis());
        for ttl in [Some(HOUR), None] {
            redis.set("lock:a", "other", ttl)?;
            let found = holder(ask(locks, PLAIN)).await?;
            assert!(found.label.is_none() && found.remaining.is_some() == ttl.is_some());
            assert_eq!(redis.get("lock:a")?.unwrap(), b"other");
        }
        redis.ok(&["RPUSH", "lock:list", "item"])?;
        fail(locks.lock("list"), Failure::Server(ServerError::WrongType)).await?;
        Ok(())
    })
}

/// Also `waiter_gets_the_lock_when_the_key_expires`, `deleting_the_key_wakes_a_waiter`,
/// `flushing_the_server_wakes_a_waiter`, `waiter_without_notifications_gets_the_lock_by_polling`.
#[test]
fn waiter_gets_the_lock_when_the_key_is_deleted() -> Outcome {
    on_board(async |rig| {
        for notifications in [true, false] {
            let locks = rig.locks_with("board", |config| config.notifications = notifications);
            for command in ["DEL lock:a", "PEXPIRE lock:a 50", "FLUSHALL"] {
                rig.redis().set("lock:a", "other", Some(HOUR))?;
                let next = waiter(rig, locks, PLAIN).await?;
                rig.redis().ok(&Vec::from_iter(command.split(' ')))?;
                release([next.await?]).await?;
            }
        }
        Ok(())
    })
}

#[test]
fn lock_of_a_tokio_client_keeps_the_board_out() -> Outcome {
    on_board(async |rig| {
        let service = TestClient::connect(&rig.server.borrow().url(), "service")?;
        let _lock = service.hold("a", HOUR)?;
        let found = holder(rig.locks("board").lock("a")).await?;
        assert_eq!(found.label.as_deref(), Some("service"));
        Ok(())
    })
}
