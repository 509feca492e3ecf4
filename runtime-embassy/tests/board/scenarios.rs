//! The conformance scenarios that concern the code of this crate, with its own types. The
//! originals are written for the API of `tenure-client`, which needs the standard library.

use std::cell::Cell;
use std::future::pending;
use std::time::Duration;

use embassy_futures::join::{join, join_array};
use embassy_futures::select::select;
use embassy_futures::yield_now;
use embassy_time::Timer;
use tenure_embassy::{Cause, Error, LeaseConfig, Options, Request, Sharing, Wait};
use tenure_support::{Cut, Side, TestClient, assert_in_time};

use crate::rig::{Outcome, on_board, until};

const SHORT: Duration = Duration::from_secs(3);
/// Neither an expiry nor a renewal helps a scenario that has this lease.
const HOUR: Duration = Duration::from_secs(3_600);

/// Makes one attempt, which must be refused, and returns the label of the holder.
async fn holder(request: Request<'_, '_>) -> Result<String, Error> {
    match request.wait(Wait::Now).acquire().await.unwrap_err() {
        Error::Held(holder) => Ok(holder.label.unwrap_or_default().into()),
        error => Err(error),
    }
}

#[test]
fn taken_lock_names_its_holder_and_is_not_reentrant() -> Outcome {
    on_board(async |rig| {
        let (first, second) = (rig.locks("first"), rig.locks("second"));
        let lock = first.lock("a").acquire().await?;
        assert!(lock.is_held() && lock.fence().is_none());
        assert_eq!(holder(first.lock("a")).await?, "first");
        assert_eq!(holder(second.lock("a")).await?, "first");
        let waited = second.lock("a").wait(Duration::from_millis(500));
        let error = waited.acquire().await.unwrap_err();
        assert_in_time!(matches!(error, Error::TimedOut(_)), "{error}");
        assert_in_time!(lock.release().await?);
        assert!(!rig.redis().exists("lock:a")?);
        Ok(())
    })
}

#[test]
fn lock_of_a_tokio_client_keeps_the_board_out() -> Outcome {
    on_board(async |rig| {
        let service = TestClient::connect(&rig.server.url(), "service")?;
        let _lock = service.hold("a", HOUR)?;
        assert_eq!(holder(rig.locks("board").lock("a")).await?, "service");
        Ok(())
    })
}

#[test]
fn lock_has_one_holder_at_a_time_and_each_has_a_higher_fence() -> Outcome {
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

#[test]
fn many_locks_with_the_longest_names_are_held_and_dropped() -> Outcome {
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

#[test]
fn invalid_names_and_options_are_refused() -> Outcome {
    on_board(async |rig| {
        let locks = rig.locks("board");
        for request in [locks.lock(""), locks.lock("a").lease(Duration::ZERO)] {
            assert!(matches!(request.acquire().await, Err(Error::Invalid(_))));
        }
        Ok(())
    })
}

#[test]
fn shared_lock_has_no_more_holders_than_its_limit() -> Outcome {
    on_board(async |rig| {
        let options = Options {
            sharing: Sharing::limited(2),
            ..Options::NONE
        };
        let permit = rig.locks("board").lock("a").options(options);
        let (first, _second) = (permit.acquire().await?, permit.acquire().await?);
        holder(permit).await?;
        let (third, released) = join(permit.acquire(), first.release()).await;
        released?;
        assert!(third?.is_held());
        Ok(())
    })
}

#[test]
fn dropped_lock_stays_taken_until_its_minimum_hold_time_ends() -> Outcome {
    on_board(async |rig| {
        let timing = LeaseConfig::new(HOUR).min_hold(HOUR);
        let lock = rig
            .locks("first")
            .lock("a")
            .timing(timing)
            .acquire()
            .await?;
        let mut redis = rig.redis();
        let token = redis.get("lock:a")?;
        drop(lock);
        until(|| redis.get("lock:a").unwrap() != token).await;
        assert_eq!(holder(rig.locks("second").lock("a")).await?, "first");
        Ok(())
    })
}

#[test]
fn cancelled_request_leaves_no_key_behind() -> Outcome {
    on_board(async |rig| {
        let (locks, mut redis) = (rig.locks("board"), rig.redis());
        locks.lock("a").run(async |_| ()).await?;
        rig.proxy.hold(Side::ToClient);
        let request = locks
            .lock("a")
            .timing(LeaseConfig::new(HOUR).min_hold(HOUR));
        let granted = until(|| redis.exists("lock:a").unwrap());
        assert!(select(request.acquire(), granted).await.is_second());
        rig.proxy.release(Side::ToClient);
        rig.until_no_key_is_left().await;
        Ok(())
    })
}

#[test]
fn lock_is_renewed_beyond_its_lease_and_survives_a_lost_connection() -> Outcome {
    on_board(async |rig| {
        let request = rig.locks("board").lock("a").lease(SHORT);
        let work = request.run(async |_| {
            rig.proxy.cut(Cut::Reset);
            Timer::after_millis(3_200).await;
            rig.redis().exists("lock:a")
        });
        assert!(work.await??);
        assert!(rig.proxy.counts().connections > 1);
        Ok(())
    })
}

#[test]
fn deleted_key_cancels_the_work_and_the_lock_can_be_acquired_again() -> Outcome {
    on_board(async |rig| {
        let request = rig.locks("board").lock("a").lease(HOUR);
        let work = request.run(async |_| {
            rig.redis().del("lock:a").unwrap();
            pending::<()>().await;
        });
        assert_eq!(work.await, Err(Error::Lost(Cause::Gone)));
        assert_eq!(request.run(async |_| 7).await?, 7);
        Ok(())
    })
}

#[test]
fn replaced_key_is_reported_to_every_task_and_not_deleted() -> Outcome {
    on_board(async |rig| {
        let lock = rig.locks("board").lock("a").lease(HOUR).acquire().await?;
        let tasks = smol::LocalExecutor::new();
        let watchers = [(); 2].map(|()| tasks.spawn(lock.lost()));
        rig.redis().set("lock:a", "other", None)?;
        assert_eq!(tasks.run(join_array(watchers)).await, [Cause::Replaced; 2]);
        drop(tasks);
        assert_eq!(lock.release().await, Err(Error::Lost(Cause::Replaced)));
        assert!(rig.redis().exists("lock:a")?);
        Ok(())
    })
}

#[test]
fn holder_learns_of_a_long_outage_before_its_key_expires() -> Outcome {
    on_board(async |rig| {
        let locks = rig.locks("board");
        let lock = locks.lock("a").lease(SHORT).acquire().await?;
        rig.is_unplugged.set(true);
        assert!(matches!(lock.lost().await, Cause::Expired { .. }));
        assert_in_time!(rig.redis().exists("lock:a")?);
        drop(lock);
        rig.is_unplugged.set(false);
        locks.lock("a").run(async |_| ()).await?;
        Ok(())
    })
}

#[test]
fn work_does_not_go_on_after_a_pause_beyond_its_lease() -> Outcome {
    on_board(async |rig| {
        let request = rig.locks("board").lock("a").lease(SHORT / 3);
        let work = request.run(async |lock| {
            std::thread::sleep(lock.remaining());
            yield_now().await;
            unreachable!("the lock has expired");
        });
        let error = work.await.unwrap_err();
        assert_in_time!(matches!(error, Error::Lost(_)), "{error}");
        Ok(())
    })
}
