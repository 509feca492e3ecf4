//! Three processes compete for leadership while they are shut down, killed, frozen and cut off.
//!
//! A witness checks each step of the work.

use std::io::Read as _;
use std::thread;
use std::time::{Duration, Instant};

use tenure_client::{Config, Held};
use tenure_support::process::Process;
use tenure_support::witness::{Hold, Witness};
use tenure_support::{Cut, Failure, Proxy, Server, ServerVersion, wait_until};
use tokio::runtime::Builder;
use tokio::sync::watch;

type Outcome = Result<(), Failure>;

const PROCESSES: usize = 3;
/// The timeout for anything that the test expects to happen.
const LONG: Duration = Duration::from_mins(1);
const LEASE: Duration = Duration::from_secs(1);
/// How often each fault is injected.
const ROUNDS: usize = 3;

#[test]
fn at_most_one_of_three_processes_leads() -> Outcome {
    if let Some((witness, words)) = Witness::of_parent() {
        return run_candidate(&words[0], &witness);
    }
    for kind in ServerVersion::selected() {
        let (server, witness) = (Server::start(kind, &[])?, Witness::start());
        let candidates = [(); PROCESSES].map(|()| Candidate::start(&server, &witness));
        let mut hand_overs = Vec::new();
        for fault in [
            Fault::Shutdown,
            Fault::Kill,
            Fault::Freeze,
            Fault::Partition,
        ]
        .repeat(ROUNDS)
        {
            let before = next_leader(&witness, None);
            let leader = candidates
                .iter()
                .find(|it| it.process.pid() == before.process);
            let leader = leader.ok_or("the leader is not a candidate")?;
            leader.inject(fault);
            let after = next_leader(&witness, Some(&before));
            leader.recover(fault);
            if fault == Fault::Shutdown {
                let ended = witness
                    .log()
                    .holds()
                    .find(|it| it.id == before.id)
                    .unwrap()
                    .until;
                hand_overs.push(after.from.saturating_sub(ended));
            }
        }
        candidates.iter().for_each(|it| it.inject(Fault::Shutdown));
        assert_no_failure(&witness);
        println!(
            "{kind}: the next leader began {:?} after a shutdown, and a lock was handed over in {:?}",
            median(hand_overs),
            plain_hand_over(&server)?
        );
    }
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Shutdown,
    Kill,
    Freeze,
    Partition,
}

/// A child process and its proxy.
struct Candidate {
    process: Process,
    proxy: Proxy,
}

impl Candidate {
    fn start(server: &Server, witness: &Witness) -> Candidate {
        let proxy = Proxy::start(server.addr()).unwrap();
        let process = witness.spawn(
            "lead::at_most_one_of_three_processes_leads",
            &[&proxy.url()],
        );
        Candidate { process, proxy }
    }

    fn inject(&self, fault: Fault) {
        match fault {
            Fault::Shutdown => {
                self.process.close_input();
                assert!(self.process.wait(LONG).success());
            }
            Fault::Kill => self.process.kill(),
            Fault::Freeze => self.process.freeze(true),
            Fault::Partition => self.proxy.black_hole(true),
        }
    }

    fn recover(&self, fault: Fault) {
        match fault {
            Fault::Shutdown | Fault::Kill => self.process.restart(),
            Fault::Freeze => self.process.freeze(false),
            Fault::Partition => {
                self.proxy.black_hole(false);
                self.proxy.cut(Cut::Reset);
            }
        }
    }
}

/// Competes for leadership until the input ends.
fn run_candidate(url: &str, witness: &Witness) -> Outcome {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let (stop, stopped) = watch::channel(false);
    thread::spawn(move || {
        let _ = std::io::stdin().read(&mut [0]);
        stop.send_replace(true);
    });
    runtime.block_on(async {
        let config = Config::from_url(url)?;
        let locks = tenure_tokio::connect_lazily(&config)?;
        let mut ends = stopped.clone();
        let request = locks.lock("leader").lease(LEASE);
        let led = request.lead(ends.wait_for(|ends| *ends), async |term| {
            // After a loss, `lead` drops the result of the work. And a killed process has no exit
            // code. So failures go to the witness.
            if let Err(failure) = work(term, witness, stopped.clone()).await {
                witness.note("failure", &failure.to_string());
            }
            Ok::<_, tenure_client::Error>(())
        });
        led.await?;
        locks.close().await;
        Ok(())
    })
}

async fn work(term: Held, witness: &Witness, stop: watch::Receiver<bool>) -> Outcome {
    term.fence().ok_or("no fence")?;
    let Some(hold) = witness.begin(&term, 1) else {
        return std::future::pending().await;
    };
    while !*stop.borrow() {
        // A process that was frozen runs until its next `await`, even if its lock is lost. There,
        // `lead` must cancel the work.
        let is_lost = !witness.confirm(&hold, &term);
        tokio::time::sleep(Duration::from_millis(1)).await;
        if is_lost {
            return Err("the work continues after the loss of its lock".into());
        }
    }
    witness.confirm(&hold, &term);
    Ok(())
}

/// Returns the newest term. Waits until that is another one than `last`.
fn next_leader(witness: &Witness, last: Option<&Hold>) -> Hold {
    let newest = || witness.log().holds().max_by_key(|term| term.from).cloned();
    wait_until("somebody leads", || {
        assert_no_failure(witness);
        newest().map(|term| term.id) != last.map(|term| term.id)
    });
    newest().unwrap()
}

/// Returns the median time from a release until a waiting client has the lock.
fn plain_hand_over(server: &Server) -> Result<Duration, Failure> {
    let (one, other) = (
        tenure_blocking::connect(&server.url())?,
        tenure_blocking::connect(&server.url())?,
    );
    let mut times = Vec::new();
    for _ in 0..9 {
        let held = one.acquire("plain")?;
        times.push(thread::scope(|scope| {
            let waiting = scope.spawn(|| {
                let held = other.acquire("plain");
                held.map(|held| (Instant::now(), held))
            });
            thread::sleep(Duration::from_millis(50));
            let released = Instant::now();
            held.release()?;
            let (acquired, held) = waiting.join().map_err(|_| "it has panicked")??;
            held.release()?;
            Ok::<_, Failure>(acquired - released)
        })?);
    }
    Ok(median(times))
}

/// Panics if the work of any process has failed.
fn assert_no_failure(witness: &Witness) {
    assert_eq!(witness.log().notes("failure"), [""; 0]);
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort();
    times.get(times.len() / 2).copied().unwrap_or_default()
}
