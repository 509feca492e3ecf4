//! The programs that take locks on the hosts: this test program itself, and the command.

use std::env;
use std::io::{self, BufRead as _};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use tenure::{Error, Lock, Locks};
use tenure_support::process::{Launch, Process};
use tenure_support::witness::{Hold, Witness};
use tenure_support::{Folder, wait_until};

use crate::network::Host;

/// The first argument of a [`Client`].
const CLIENT: &str = "--client";

/// A process that executes one command for each line of its input.
pub(crate) struct Client(Process);

impl Client {
    /// Starts a client that has not connected yet.
    pub(crate) fn start(host: &Host, runtime: &str, url: &str) -> Client {
        let mut launch = Launch::new("nsenter", &Folder::new().unwrap());
        // Without the variables, no proxy of this machine is used.
        let command = launch.command.env_clear().stdout(Stdio::piped());
        command.args(host.enter(env::current_exe().unwrap()));
        command.args([CLIENT, runtime, url]);
        Client(launch.start(|_| true).unwrap())
    }

    pub(crate) fn ask(&self, command: &str) -> String {
        self.0.ask(command)
    }

    #[track_caller]
    pub(crate) fn expect(&self, command: &str, answer: &str) {
        assert_eq!(self.ask(command), answer, "{command}");
    }

    /// Ends the program as a return from `main` does.
    pub(crate) fn exit(self) {
        self.0.close_input();
        assert!(self.0.wait(Duration::from_secs(30)).success());
    }
}

/// A process that takes a lock whenever it can, and tells the witness for how long it holds it.
pub(crate) struct Leader(Process);

impl Leader {
    /// Connects. The witness gets the holds under the name `recorded_as`.
    pub(crate) fn connect(
        witness: &Witness,
        host: &Host,
        url: &str,
        [name, recorded_as]: [&str; 2],
    ) -> Leader {
        let arguments = host.enter(env::current_exe().unwrap());
        let arguments = Vec::from_iter(arguments.iter().map(String::as_str));
        let leader =
            Leader(witness.spawn_program("nsenter", &arguments, &[url, name, recorded_as]));
        let id = leader.0.pid().to_string();
        wait_until("a leader has connected", || {
            witness.log().notes("connected").contains(&id)
        });
        leader
    }

    pub(crate) fn start(&self) {
        self.0.tell("start");
    }

    pub(crate) fn holds(&self, witness: &Witness) -> Vec<Hold> {
        let (log, id) = (witness.log(), self.0.pid());
        log.holds().filter(|it| it.process == id).cloned().collect()
    }
}

/// Runs the command on a host.
pub(crate) fn tenure(host: &Host, url: &str, arguments: &[&str]) -> Output {
    let mut command = Command::new("nsenter");
    command.args(host.enter(env!("CARGO_BIN_EXE_tenure")));
    let command = command.env_clear().env("TENURE_STORE", url);
    command.args(arguments).output().unwrap()
}

/// Does the work of a [`Client`] or a [`Leader`], if this process is one.
pub(crate) fn run_as_child() -> bool {
    let arguments = Vec::from_iter(env::args());
    match (Witness::of_parent(), &arguments[..]) {
        (Some((witness, parameters)), _) => lead(&witness, &parameters),
        (None, [_, mode, runtime, url]) if mode == CLIENT => serve(runtime, url),
        (None, _) => return false,
    }
    true
}

fn lead(witness: &Witness, parameters: &[String]) {
    let [url, name, recorded_as] = parameters else {
        panic!("{parameters:?}");
    };
    let locks = tenure::blocking::connect(url).unwrap().into_async();
    // Locks with replicas have a connection of their own.
    drop(smol::block_on(locks.try_acquire("warm-up")));
    witness.note("connected", &std::process::id().to_string());
    io::stdin().lines().next();
    loop {
        if let Ok(lock) = smol::block_on(locks.acquire(name)) {
            let hold = Hold::new(recorded_as);
            while witness.confirm(&hold, &lock) {
                crate::pass(0.25);
            }
        }
        crate::pass(0.25);
    }
}

fn serve(runtime: &str, url: &str) {
    let mut tokio = tokio::runtime::Builder::new_multi_thread();
    let tokio = tokio.worker_threads(1).enable_all().build().unwrap();
    let connect = || match runtime {
        "tokio" => tokio.block_on(tenure::connect(url)),
        "smol" => smol::block_on(tenure::smol::connect(url)),
        _ => tenure::blocking::connect(url).map(|locks| locks.into_async()),
    };
    let (mut locks, mut lock) = (None::<Locks>, None);
    for line in io::stdin().lock().lines().map(Result::unwrap) {
        let answer = match &locks {
            Some(locks) if line.starts_with("hold-many") => tokio.block_on(hold_many(locks, &line)),
            Some(locks) => smol::block_on(execute(locks, &mut lock, &line)),
            None => connect().map(|it| locks = Some(it)).map(|()| "connected"),
        };
        match answer {
            Ok(answer) => println!("{answer}"),
            Err(error) => println!("{error}"),
        }
    }
}

/// Leaves tasks with locks to the end of the runtime.
async fn hold_many(locks: &Locks, prefix: &str) -> Result<&'static str, Error> {
    for number in 0..50 {
        let lock = locks.acquire(format!("{prefix} {number}")).await?;
        tokio::spawn(async move { (std::future::pending::<()>().await, lock) });
    }
    Ok("granted")
}

async fn execute(
    locks: &Locks,
    lock: &mut Option<Lock>,
    line: &str,
) -> Result<&'static str, Error> {
    let (verb, name) = line.split_once(' ').unwrap_or((line, ""));
    let request = locks.lock(name);
    let long = request.clone().lease(Duration::from_mins(10));
    let mut keep = |granted| {
        *lock = Some(granted);
        "granted"
    };
    Ok(match verb {
        "acquire" => keep(request.acquire().await?),
        "acquire-for-long" => keep(long.wait(Duration::from_secs(3)).acquire().await?),
        "try" => match request.try_acquire().await {
            Err(tenure::Error::Taken { .. }) => "taken",
            attempt => keep(attempt?),
        },
        "inspect" => locks.inspect(name).await?.map_or("free", |_| "taken"),
        "check" => lock.as_ref().unwrap().check().map(|()| "held")?,
        "release" => match lock.take().unwrap().release().await?.confirmed {
            true => "released",
            false => "unconfirmed",
        },
        _ => panic!("{line}"),
    })
}
