//! A board whose cable leads through a proxy to a real server.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use embassy_futures::select::{Either, select};
use embassy_net::Stack;
use embassy_time::Timer;
use smol::LocalExecutor;
use tenure_embassy::{Cause, Error, Locks, Names, RedisConfig, Tcp};
use tenure_support::wait::LONG;
use tenure_support::{Client, Failure, Proxy, Server, ServerVersion, out_of_time};

use crate::cable::{Cable, leak};
pub(crate) use crate::cable::{RELAY, socket};

pub(crate) type Outcome = Result<(), Failure>;

pub(crate) struct Rig {
    /// Each task has its own waker, so that a missing wake-up shows.
    pub(crate) tasks: LocalExecutor<'static>,
    pub(crate) stack: Stack<'static>,
    pub(crate) proxy: Proxy,
    pub(crate) is_unplugged: &'static Cell<bool>,
    /// How many connections the board has reset.
    pub(crate) resets: &'static Cell<u32>,
    /// How long a packet travels in each direction.
    pub(crate) delay: &'static Cell<Duration>,
    pub(crate) server: RefCell<Server>,
}

impl Rig {
    fn start(version: ServerVersion) -> Result<Rig, Failure> {
        let server = Server::start(version, &[])?;
        let proxy = Proxy::start(server.addr())?;
        let tasks = LocalExecutor::new();
        let (stack, cable) = Cable::lay(&tasks, proxy.addr());
        Ok(Rig {
            tasks,
            stack,
            proxy,
            is_unplugged: &cable.is_unplugged,
            resets: &cable.resets,
            delay: &cable.delay,
            server: RefCell::new(server),
        })
    }

    /// Returns a client whose driver runs in a task of its own.
    pub(crate) fn locks(&self, label: &str) -> &'static Locks {
        self.locks_with(label, |_| ())
    }

    pub(crate) fn locks_with(&self, label: &str, set: impl Fn(&mut RedisConfig)) -> &'static Locks {
        let mut config = config(label);
        set(&mut config);
        let locks = &*leak(Locks::new(config, random));
        self.tasks.spawn(locks.drive(self.tcp())).detach();
        locks
    }

    pub(crate) fn tcp(&self) -> Tcp<'static> {
        Tcp::new(socket(self.stack), RELAY)
    }

    pub(crate) fn redis(&self) -> Client {
        self.server.borrow().client().unwrap()
    }

    pub(crate) async fn until_no_key_is_left(&self) {
        let mut redis = self.redis();
        until(|| redis.keys().unwrap().is_empty()).await;
    }
}

/// Runs a scenario on one of the selected servers.
pub(crate) fn on_board(scenario: impl AsyncFnOnce(&Rig) -> Outcome) -> Outcome {
    on_board_within(LONG, scenario)
}

pub(crate) fn on_board_within(
    limit: Duration,
    scenario: impl AsyncFnOnce(&Rig) -> Outcome,
) -> Outcome {
    let rig = Rig::start(
        ServerVersion::selected()
            .pop()
            .ok_or("no server is selected")?,
    )?;
    let limited = select(smol::Timer::after(limit), scenario(&rig));
    let Either::Second(outcome) = smol::block_on(rig.tasks.run(limited)) else {
        // This is final, because a holder that is never told of its loss hangs in the same way.
        panic!("the scenario has not ended");
    };
    outcome.map_err(|error| match error.downcast_ref() {
        Some(Error::Lost(Cause::Expired { .. })) => out_of_time(error),
        Some(Error::Failed(report)) if report.failure.is_temporary() => out_of_time(error),
        _ => error,
    })
}

pub(crate) async fn until(mut is_met: impl FnMut() -> bool) {
    while !is_met() {
        Timer::after_millis(5).await;
    }
}

pub(crate) fn undriven(label: &str) -> &'static Locks {
    leak(Locks::new(config(label), random))
}

/// Waiters do not poll, so that a missing notification shows.
fn config(label: &str) -> RedisConfig {
    let mut config = RedisConfig::new(Names::new("lock:", label).unwrap());
    config.max_poll_interval = Duration::MAX;
    config
}

pub(crate) fn random() -> [u8; 16] {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).unwrap();
    bytes
}
