//! What the client promises to a transport.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::rc::Rc;
use std::time::Duration;

use embassy_futures::yield_now;
use embassy_net::tcp::{self, TcpSocket, TcpWriter};
use embassy_time::Timer;
use embedded_io_async::{ErrorType, Write};
use tenure_embassy::{Cause, Error, Session, Tcp, Transport, Wait};
use tenure_support::assert_in_time;

use crate::rig::{Outcome, RELAY, on_board, socket, undriven, until};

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
