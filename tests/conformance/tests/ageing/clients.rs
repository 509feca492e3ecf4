//! The clients of one run. A fault of one kind of client can hide from the others, so each has its
//! own connection and clock.

use std::cell::RefCell;
use std::fs;
use std::future::pending;
use std::time::Duration;

use futures_util::TryFutureExt as _;
use tenure_client::system::Clock;
use tenure_client::{Config, Locks, Wait};
use tenure_conformance::{Failure, Outcome, open};
use tenure_support::Attempted;
use tokio::time::{sleep, timeout};

/// The default.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// A run lasts until the clocks differ by this much.
const DRIFT: Duration = REPLY_TIMEOUT.saturating_mul(4);
const PAUSE: Duration = Duration::from_millis(100);

/// Measures how far a client's clock has drifted from that of the machine.
struct Age {
    clock: Clock,
    born_at: Duration,
}

impl Age {
    fn start() -> Age {
        Age {
            clock: Clock::new(),
            born_at: real_uptime(),
        }
    }

    fn is_old(&self) -> bool {
        self.clock.uptime().abs_diff(real_uptime() - self.born_at) >= DRIFT
    }

    async fn until_old(&self) {
        while !self.is_old() {
            sleep(PAUSE).await;
        }
    }
}

/// The preloaded library does not change this file.
fn real_uptime() -> Duration {
    let text = fs::read_to_string("/proc/uptime").unwrap();
    Duration::from_secs_f64(text.split(' ').next().unwrap().parse().unwrap())
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(url: &str, run: &str) -> Outcome {
    let names = ["busy", "idle", "leader"].map(|role| format!("{run}-{role}"));
    tokio::try_join!(
        busy(url, &names[0]).map_err(|error| format!("the busy client: {error}")),
        idle(url, &names[1]).map_err(|error| format!("the idle client: {error}")),
        lead(url, &names[2]).map_err(|error| format!("the leaders: {error}")),
    )?;
    Ok(())
}

async fn connect(url: &str) -> Result<Locks, Failure> {
    let locks = tenure_tokio::open_with(&Config::from_url(url)?, open)?;
    // All servers and clients start at once, which can take longer than one call waits.
    for _ in 0..60 {
        if locks.ready().await.is_ok() {
            return Ok(locks);
        }
        sleep(10 * PAUSE).await;
    }
    Ok(locks.ready().await.map(|()| locks)?)
}

/// Holds one lock, and keeps acquiring another.
async fn busy(url: &str, name: &str) -> Outcome {
    let locks = connect(url).await?;
    let held = locks.acquire(format!("{name}-held")).await?;

    let age = Age::start();
    while !age.is_old() {
        let attempt = locks.try_acquire(name).await;
        let lock = attempt.acquired().ok_or("a free lock is taken")?;
        lock.release().await?;
        sleep(PAUSE).await;
    }
    held.release().await?;
    Ok(())
}

/// Makes one call when it is new, and the next when it is old.
async fn idle(url: &str, name: &str) -> Outcome {
    let locks = connect(url).await?;
    let lock = locks.acquire(name).await?;
    let first_validity = lock.remaining();
    lock.release().await?;

    Age::start().until_old().await;
    let attempt = locks.try_acquire(name).await;
    let lock = attempt.acquired().ok_or("a free lock is taken")?;
    if lock.remaining() < first_validity.saturating_sub(REPLY_TIMEOUT) {
        return Err(format!("its lock is valid for only {:?}", lock.remaining()).into());
    }
    lock.release().await?;
    Ok(())
}

/// One client leads until both are old. Only then may the other one take over, and it must.
async fn lead(url: &str, name: &str) -> Outcome {
    let [one, other] = [connect(url).await?, connect(url).await?];
    let age = Age::start();
    let events = RefCell::new(Vec::new());
    let term = async |_| {
        events.borrow_mut().push("begins");
        age.until_old().await;
        events.borrow_mut().push("ends");
    };

    let compete = async |locks: Locks| {
        let request = locks.lock(name).wait(Wait::Forever);
        if locks.capabilities().fences {
            request
                .lead(pending::<()>(), async |held| {
                    term(held).await;
                    Ok::<_, tenure_client::Error>(())
                })
                .await?;
        } else {
            // `lead` needs fences, which session locks lack.
            request.run(term).await?;
        }
        Outcome::Ok(())
    };

    let both = async { tokio::try_join!(compete(one), compete(other)) };
    tokio::pin!(both);
    tokio::select! {
        ended = &mut both => ended?,
        // This is less than a lease, so the release must have woken the standby.
        () = age.until_old() => timeout(3 * REPLY_TIMEOUT, both).await??,
    };
    assert_eq!(*events.borrow(), ["begins", "ends", "begins", "ends"]);
    Ok(())
}
