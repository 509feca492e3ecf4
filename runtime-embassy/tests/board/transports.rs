//! What the client promises to a transport.

use std::cell::{Cell, RefCell};
use std::future::{pending, poll_fn};
use std::rc::Rc;
use std::time::Duration;

use embassy_futures::join::join_array;
use embassy_futures::yield_now;
use embassy_net::tcp::{self, TcpSocket, TcpWriter};
use embassy_time::Timer;
use embedded_io_async::{ErrorType, Write};
use tenure_embassy::{Cause, ConnectionEvent, Error, Locks, Names, RedisConfig};
use tenure_embassy::{Session, Tcp, Transport, Wait};
use tenure_support::{Cut, assert_in_time};

use crate::rig::{Outcome, RELAY, on_board, random, socket, undriven, until};
use crate::steps::{FAIR, HOUR, PLAIN, SHORT, TWO_PERMITS, settle};

/// Behaves as TLS does: it sends only at a flush, and loses bytes if the flush is cancelled.
struct Buffered(TcpSocket<'static>);

struct Records<'a>(TcpWriter<'a>, Vec<u8>);

impl Transport for Buffered {
    type Error = tcp::ConnectError;

    async fn connect(&mut self, session: Session<'_>) -> Result<(), Self::Error> {
        self.0.connect(RELAY).await?;
        let (reader, writer) = self.0.split();
        session.serve(reader, Records(writer, Vec::new())).await;
        Ok(())
    }

    async fn abort(&mut self) {
        self.0.abort();
    }
}

impl ErrorType for Records<'_> {
    type Error = tcp::Error;
}

impl Write for Records<'_> {
    async fn write(&mut self, bytes: &[u8]) -> Result<usize, tcp::Error> {
        self.1.extend(bytes);
        Ok(bytes.len())
    }

    async fn flush(&mut self) -> Result<(), tcp::Error> {
        let record = std::mem::take(&mut self.1);
        yield_now().await;
        self.0.write_all(&record).await
    }
}

#[test]
fn writes_are_flushed_and_never_cancelled() -> Outcome {
    on_board(async |rig| {
        let (locks, transport) = (undriven("board"), Buffered(socket(rig.stack)));
        let _driver = rig.tasks.spawn(locks.drive(transport));
        locks.lock("a").wait(Wait::Now).run(async |_| ()).await?;
        Ok(())
    })
}

#[test]
fn connection_that_is_given_up_is_reset() -> Outcome {
    on_board(async |rig| {
        let request = rig.locks("board").lock("a").lease(Duration::from_secs(3));
        let _lock = request.acquire().await?;
        rig.proxy.black_hole(true);
        until(|| rig.resets.get() > 0).await;
        Ok(())
    })
}

#[test]
fn refused_connection_is_reported_with_its_reason() -> Outcome {
    on_board(async |rig| {
        let locks = undriven("board");
        let closed_port = Tcp::new(socket(rig.stack), (*RELAY.ip(), 1));
        let _driver = rig.tasks.spawn(locks.drive(closed_port));
        let error = locks.lock("a").wait(Wait::Now).acquire().await.unwrap_err();
        assert_in_time!(
            error.to_string().ends_with("(connection refused)"),
            "{error}"
        );
        Ok(())
    })
}

#[test]
fn work_is_cancelled_without_a_driver_and_a_new_driver_goes_on() -> Outcome {
    on_board(async |rig| {
        let locks = undriven("board");
        let driver = rig.tasks.spawn(locks.drive(rig.tcp()));
        let request = locks.lock("a").lease(Duration::from_secs(1));
        let work = request.run(async |_| {
            driver.cancel().await;
            pending::<()>().await;
        });
        let error = work.await.unwrap_err();
        assert_in_time!(
            matches!(error, Error::Lost(Cause::Expired { .. })),
            "{error}"
        );
        let _driver = rig.tasks.spawn(locks.drive(rig.tcp()));
        locks.lock("a").run(async |_| ()).await?;
        Ok(())
    })
}

#[test]
fn driver_sleeps_while_nothing_is_due() -> Outcome {
    on_board(async |rig| {
        let (locks, polls) = (undriven("board"), Rc::new(Cell::new(0)));
        let (mut driver, counter) = (Box::pin(locks.drive(rig.tcp())), polls.clone());
        let _driver = rig.tasks.spawn(poll_fn(move |cx| {
            counter.set(counter.get() + 1);
            driver.as_mut().poll(cx)
        }));
        locks
            .lock("a")
            .run(async |_| Timer::after_millis(500).await)
            .await?;
        assert_in_time!(polls.get() < 200, "{polls:?}");
        Ok(())
    })
}

#[test]
fn board_learns_why_it_is_not_connected() -> Outcome {
    on_board(async |rig| {
        let events = Rc::new(RefCell::new(Vec::new()));
        let log = events.clone();
        let locks = Locks::new(RedisConfig::new(Names::new("lock:", "board")?), random)
            .on_connection_event(move |event| log.borrow_mut().push(event));
        let locks = &*Box::leak(Box::new(locks));
        let has = |is_it: fn(&ConnectionEvent) -> bool| events.borrow().iter().any(is_it);

        let driver = rig.tasks.spawn(locks.drive(rig.tcp()));
        until(|| has(|event| matches!(event, ConnectionEvent::Up(_)))).await;
        rig.proxy.cut(Cut::Reset);
        until(|| has(|event| matches!(event, ConnectionEvent::HostFailed(_)))).await;
        driver.cancel().await;

        let closed_port = Tcp::new(socket(rig.stack), (*RELAY.ip(), 1));
        let _driver = rig.tasks.spawn(locks.drive(closed_port));
        until(|| has(|event| format!("{event:?}").contains("connection refused"))).await;
        Ok(())
    })
}

/// The lease is the shortest that the manual allows: 20 round trips.
#[test]
fn locks_survive_a_round_trip_of_150_ms() -> Outcome {
    on_board(async |rig| {
        rig.delay.set(SHORT / 40);
        let locks = rig.locks("board");
        settle(locks).await?;
        let kinds = [("a", FAIR), ("b", FAIR), ("c", FAIR), ("d", PLAIN)];
        let held = kinds.map(async |(name, kind)| {
            let request = locks.lock(name).lease(SHORT).options(kind);
            request.run(async |_| smol::Timer::after(SHORT).await).await
        });
        // The longest request of all goes out between the renewals.
        let permit = async {
            smol::Timer::after(SHORT / 3).await;
            let request = locks.lock("e").lease(HOUR).options(TWO_PERMITS);
            request.fenced().run(async |_| ()).await
        };
        let (held, permit) = embassy_futures::join::join(join_array(held), permit).await;
        held.into_iter().try_for_each(|result| result.map(drop))?;
        permit?;
        assert_in_time!(rig.proxy.counts().connections == 1);
        Ok(())
    })
}

/// Two requests with the same secret would renew and release each other's lock.
#[test]
fn each_request_takes_its_secret_from_the_board() -> Outcome {
    on_board(async |_| {
        let calls = Rc::new(Cell::new(0));
        let counter = calls.clone();
        let config = RedisConfig::new(Names::new("lock:", "board")?);
        let locks = Locks::new(config, move || {
            counter.set(counter.get() + 1);
            random()
        });
        for name in ["a", "b"] {
            let before = calls.get();
            assert!(embassy_futures::poll_once(locks.lock(name).acquire()).is_pending());
            assert!(calls.get() > before);
        }
        Ok(())
    })
}
