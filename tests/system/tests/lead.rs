//! Three processes compete for leadership while they are shut down, killed, frozen and cut off.
//!
//! Each step of the work is checked against a shared file, the witness.

use std::env;
use std::fs::{self, File, OpenOptions};
use std::io::{Read as _, Seek as _, Write as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

use rustix::process::{Pid, Signal, kill_process};
use tenure_client::{Config, Held};
use tenure_support::Folder;
use tenure_support::{Cut, Failure, Proxy, Server, ServerVersion, eventually};
use tokio::runtime::Builder;
use tokio::sync::watch;

type Outcome = Result<(), Failure>;

const PROCESSES: usize = 3;
/// The timeout for anything that the test expects to happen.
const LONG: Duration = Duration::from_secs(60);
const LEASE: Duration = Duration::from_secs(1);
/// How often each fault is injected.
const ROUNDS: usize = 3;

/// If these environment variables are set, the test runs as a candidate.
const URL: &str = "TENURE_TEST_URL";
const WITNESS: &str = "TENURE_TEST_WITNESS";

#[test]
fn at_most_one_of_three_processes_leads() -> Outcome {
    if let (Ok(url), Some(witness)) = (env::var(URL), env::var_os(WITNESS)) {
        return run_candidate(&url, Path::new(&witness));
    }
    for kind in ServerVersion::selected() {
        let (server, folder) = (Server::start(kind, &[])?, Folder::new()?);
        let witness = folder.path().join("witness");
        let candidates = (0..PROCESSES).map(|_| Candidate::start(&server, &witness));
        let mut candidates = candidates.collect::<Result<Vec<_>, Failure>>()?;
        let mut hand_overs = Vec::new();
        for fault in [
            Fault::Shutdown,
            Fault::Kill,
            Fault::Freeze,
            Fault::Partition,
        ]
        .repeat(ROUNDS)
        {
            let before = next_leader(&witness, 0)?;
            let leader = candidates
                .iter_mut()
                .find(|it| it.process.id() == before.process);
            let leader = leader.ok_or("the leader is not a candidate")?;
            leader.inject(fault)?;
            let after = next_leader(&witness, before.term)?;
            leader.recover(fault, &server, &witness)?;
            if fault == Fault::Shutdown {
                hand_overs.push(Duration::from_micros(after.began_us - after.ended_us));
            }
        }
        for candidate in &mut candidates {
            candidate.inject(Fault::Shutdown)?;
        }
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
    process: Child,
    proxy: Proxy,
}

impl Candidate {
    fn start(server: &Server, witness: &Path) -> Result<Candidate, Failure> {
        let proxy = Proxy::start(server.addr())?;
        let process = Command::new(env::current_exe()?)
            .args([
                "--exact",
                "at_most_one_of_three_processes_leads",
                "--nocapture",
            ])
            .env(URL, proxy.url())
            .env(WITNESS, witness)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()?;
        Ok(Candidate { process, proxy })
    }

    fn inject(&mut self, fault: Fault) -> Outcome {
        match fault {
            Fault::Shutdown => {
                drop(self.process.stdin.take());
                match self.process.wait()?.success() {
                    true => {}
                    false => {
                        return Err("a process has failed, as shown above".into());
                    }
                }
            }
            Fault::Kill => {
                self.process.kill()?;
                self.process.wait()?;
            }
            Fault::Freeze => {
                self.signal(Signal::STOP)?;
                // Do not wait for a new leader here, because the frozen process may have locked the witness file.
                thread::sleep(2 * LEASE);
                self.signal(Signal::CONT)?;
            }
            Fault::Partition => self.proxy.black_hole(true),
        }
        Ok(())
    }

    fn recover(&mut self, fault: Fault, server: &Server, witness: &Path) -> Outcome {
        match fault {
            Fault::Shutdown | Fault::Kill => *self = Candidate::start(server, witness)?,
            Fault::Freeze => {}
            Fault::Partition => {
                self.proxy.black_hole(false);
                self.proxy.cut(Cut::Reset);
            }
        }
        Ok(())
    }

    fn signal(&self, signal: Signal) -> Outcome {
        let process = i32::try_from(self.process.id())?;
        Ok(kill_process(
            Pid::from_raw(process).ok_or("no process")?,
            signal,
        )?)
    }
}

impl Drop for Candidate {
    fn drop(&mut self) {
        // It may have ended.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Competes for leadership until the input ends.
fn run_candidate(url: &str, witness: &Path) -> Outcome {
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
            // After a loss, `lead` drops the result of the work. And a killed process has no exit code. So failures go to a file.
            if let Err(failure) = work(term, witness, stopped.clone()).await {
                fs::write(witness.with_extension("failure"), failure.to_string()).unwrap();
            }
        });
        led.await?;
        locks.close().await;
        Ok(())
    })
}

async fn work(term: Held, witness: &Path, stop: watch::Receiver<bool>) -> Outcome {
    while !*stop.borrow() {
        step(&term, witness, false)?;
        // A process that was frozen runs until its next `await`, even if its lock is lost. There, `lead` must cancel the work.
        let is_lost = !term.is_held();
        tokio::time::sleep(Duration::from_millis(1)).await;
        if is_lost {
            return Err("the work continues after the loss of its lock".into());
        }
    }
    step(&term, witness, true)
}

/// Does one step of the work while the witness file is locked. Fails if the file shows a newer term, or another leader in this term.
fn step(term: &Held, witness: &Path, is_last: bool) -> Outcome {
    let mut file = open(witness)?;
    let record = WitnessRecord::read(&mut file)?;
    // A leader that was frozen resumes here before its loss is reported.
    if !term.is_held() {
        return Ok(());
    }
    let (number, process) = (term.fence().ok_or("no fence")?, std::process::id());
    let is_new = number > record.term;
    if !is_new && (number, process) != (record.term, record.process) {
        let why = format!(
            "process {process} works in term {number}, and {} in term {}",
            record.process, record.term
        );
        return Err(why.into());
    }
    let now = u64::try_from(UNIX_EPOCH.elapsed()?.as_micros())?;
    let began = if is_new { now } else { record.began_us };
    let ended = if is_last { now } else { record.ended_us };
    file.rewind()?;
    file.set_len(0)?;
    Ok(file.write_all(format!("{number} {process} {began} {ended}").as_bytes())?)
}

/// The content of the witness file.
#[derive(Clone, Copy, Debug, Default)]
struct WitnessRecord {
    /// The fence of the leader.
    term: u64,
    process: u32,
    began_us: u64,
    /// The last time at which a leader finished its work, in this term or an earlier one.
    ended_us: u64,
}

impl WitnessRecord {
    fn read(file: &mut File) -> Result<WitnessRecord, Failure> {
        let mut text = String::new();
        file.read_to_string(&mut text)?;
        let numbers: Result<Vec<u64>, _> = text.split_whitespace().map(str::parse).collect();
        Ok(match numbers?[..] {
            [term, process, began_us, ended_us] => WitnessRecord {
                term,
                process: u32::try_from(process)?,
                began_us,
                ended_us,
            },
            _ => WitnessRecord::default(),
        })
    }
}

/// Opens the witness file and locks it until it is closed.
fn open(path: &Path) -> Result<File, Failure> {
    let mut options = OpenOptions::new();
    let options = options.create(true).truncate(false).read(true).write(true);
    let file = options.open(path)?;
    file.lock()?;
    Ok(file)
}

/// Waits for the first step of a term later than `term`.
fn next_leader(witness: &Path, term: u64) -> Result<WitnessRecord, Failure> {
    let mut record = WitnessRecord::default();
    let has_begun = eventually(LONG, || {
        assert_no_failure(witness);
        record = open(witness)
            .and_then(|mut file| WitnessRecord::read(&mut file))
            .unwrap_or_default();
        record.term > term
    });
    match has_begun {
        true => Ok(record),
        false => Err("nobody leads".into()),
    }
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
fn assert_no_failure(witness: &Path) {
    if let Ok(failure) = fs::read_to_string(witness.with_extension("failure")) {
        panic!("a leader has failed: {failure}");
    }
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort();
    times.get(times.len() / 2).copied().unwrap_or_default()
}
