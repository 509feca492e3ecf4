//! Measures the time from the release of a lock until another client, which waits for it, has
//! acquired it.

use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::{Duration, Instant};

use tenure_support::{Server, ServerVersion};

use super::{cpu_rows, row};
use crate::BenchResult;
use crate::clients::by_hand::PAUSE;
use crate::clients::{ClientKind, WorkloadClient};
use crate::measure::{Cost, OneCore, cost, median, medians};
use crate::table::{FigureRow, Unit};

/// The minimum time for which the lock is held. Meanwhile, the other client is refused and starts
/// to wait.
const HOLD: Duration = Duration::from_millis(2);

pub(super) fn measure() -> BenchResult<Vec<FigureRow>> {
    let _one_core = OneCore::enter()?;
    let server = Server::start(ServerVersion::Redis86, &[])?;
    let address = server.addr().to_string();
    let pairs = ClientKind::ALL.into_iter().map(|kind| {
        let pause = match kind {
            ClientKind::ByHand => PAUSE,
            _ => Duration::ZERO,
        };
        let address = address.clone();
        HandOver::start(move || kind.connect(&address), pause)
    });
    let mut pairs = pairs.collect::<BenchResult<Vec<_>>>()?;
    let costs = medians(5, &mut pairs, |pair| {
        let mut elapsed = Vec::new();
        let cost = cost(&server, || {
            elapsed = pair.several()?;
            Ok(elapsed.len())
        })?;
        Ok(Cost {
            elapsed: median(elapsed.into_iter()),
            ..cost
        })
    })?;
    let subject = "Hand-over to a waiting client";
    let mut rows = vec![row(subject, "time", Unit::Seconds, &costs, |cost| {
        cost.elapsed
    })];
    rows.extend(cpu_rows(subject, &costs));
    Ok(rows)
}

/// Two clients of the same kind, each on its own thread.
pub(crate) struct HandOver {
    /// The pause between two attempts of a client that is not woken.
    pause: Duration,
    holder: Box<dyn WorkloadClient>,
    /// Makes the other client acquire and release the lock once.
    start: Sender<()>,
    /// The time at which the other client acquired the lock. It is sent after the release.
    acquired: Receiver<BenchResult<Instant>>,
}

impl HandOver {
    pub(crate) fn start<F>(connect: F, pause: Duration) -> BenchResult<HandOver>
    where
        F: Fn() -> BenchResult<Box<dyn WorkloadClient>> + Clone + Send + 'static,
    {
        let (start, start_signals) = mpsc::channel();
        let (result_sender, acquired) = mpsc::channel();
        let holder = connect()?;
        thread::spawn(move || {
            let ended = connect().and_then(|client| wait(client, &start_signals, &result_sender));
            ended.or_else(|error| result_sender.send(Err(error)))
        });
        Ok(HandOver {
            pause,
            holder,
            start,
            acquired,
        })
    }

    /// Hands the lock over several times, and returns how many seconds each took.
    pub(crate) fn several(&mut self) -> BenchResult<Vec<f64>> {
        // The releases are spread evenly over the pause.
        let times = if self.pause.is_zero() { 100 } else { 9 };
        let once = |at: u32| {
            self.holder.acquire()?;
            self.start.send(())?;
            self.holder.keep_for(HOLD + self.pause * at / times)?;
            let released = Instant::now();
            self.holder.release()?;
            let acquired = self.acquired.recv()??;
            Ok((acquired - released).as_secs_f64())
        };
        (0..times).map(once).collect()
    }
}

/// Acquires and releases the lock once for each message from the other thread.
fn wait(
    mut client: Box<dyn WorkloadClient>,
    start_signals: &Receiver<()>,
    result_sender: &Sender<BenchResult<Instant>>,
) -> BenchResult<()> {
    for () in start_signals {
        client.acquire()?;
        let acquired = Instant::now();
        client.release()?;
        result_sender.send(Ok(acquired))?;
    }
    Ok(())
}
