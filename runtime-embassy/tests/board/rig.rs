//! Two stacks of `embassy-net` on a cable in memory. One is the board, and the other relays its
//! connections through a proxy to a real server.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::task::{Context, Waker};
use std::time::Duration;

use embassy_futures::select::{Either, select};
use embassy_net::driver::{Capabilities, Driver, HardwareAddress, LinkState, RxToken, TxToken};
use embassy_net::tcp::TcpSocket;
use embassy_net::{Config, Ipv4Cidr, Stack, StackResources, StaticConfigV4};
use embassy_time::Timer;
use embedded_io_async::Write as _;
use smol::LocalExecutor;
use smol::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tenure_embassy::{Cause, Error, Locks, Names, RedisConfig, Tcp};
use tenure_support::wait::LONG;
use tenure_support::{Client, Failure, Proxy, Server, ServerVersion, out_of_time};

pub(crate) type Outcome = Result<(), Failure>;

/// The address of the relay. It exists only on the cable.
pub(crate) const RELAY: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 2), 6379);

pub(crate) struct Rig {
    /// Each task has its own waker, so that a missing wake-up shows.
    pub(crate) tasks: LocalExecutor<'static>,
    pub(crate) stack: Stack<'static>,
    pub(crate) proxy: Proxy,
    pub(crate) is_unplugged: &'static Cell<bool>,
    /// How many connections the board has reset.
    pub(crate) resets: &'static Cell<u32>,
    pub(crate) server: RefCell<Server>,
}

impl Rig {
    fn start(version: ServerVersion) -> Result<Rig, Failure> {
        let server = Server::start(version, &[])?;
        let proxy = Proxy::start(server.addr())?;
        let tasks = LocalExecutor::new();
        let (is_unplugged, resets) = (&*leak(Cell::new(false)), &*leak(Cell::new(0)));
        let start_stack = |address, incoming, outgoing| {
            let config = Config::ipv4_static(StaticConfigV4 {
                address: Ipv4Cidr::new(address, 24),
                gateway: None,
                dns_servers: Default::default(),
            });
            let plug = Plug {
                incoming,
                outgoing,
                is_unplugged,
            };
            let resources = leak(StackResources::<16>::new());
            let (stack, mut runner) = embassy_net::new(plug, config, resources, 1);
            tasks.spawn(async move { runner.run().await }).detach();
            stack
        };
        let (up, down) = (&*leak(Wire::default()), &*leak(Wire::default()));
        let stack = start_stack(Ipv4Addr::new(192, 0, 2, 1), down, up);
        let far_end = start_stack(*RELAY.ip(), up, down);
        for _ in 0..16 {
            tasks.spawn(relay(far_end, proxy.addr(), resets)).detach();
        }
        Ok(Rig {
            tasks,
            stack,
            proxy,
            is_unplugged,
            resets,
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
        return Err("the scenario has not ended".into());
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

pub(crate) fn socket(stack: Stack<'static>) -> TcpSocket<'static> {
    TcpSocket::new(stack, leak([0; 1024]), leak([0; 1024]))
}

fn leak<T>(value: T) -> &'static mut T {
    Box::leak(Box::new(value))
}

async fn relay(stack: Stack<'static>, server: SocketAddr, resets: &Cell<u32>) {
    let mut board = socket(stack);
    board.set_nagle_enabled(false);
    loop {
        board.abort();
        board.flush().await.ok();
        board.accept(RELAY.port()).await.unwrap();
        let Ok(server) = smol::net::TcpStream::connect(server).await else {
            continue;
        };
        server.set_nodelay(true).ok();
        let (mut reader, mut writer) = board.split();
        let commands = async {
            let mut bytes = [0; 1024];
            loop {
                match reader.read(&mut bytes).await {
                    Ok(0) => return,
                    Ok(count) => server.clone().write_all(&bytes[..count]).await.ok(),
                    Err(_) => return resets.set(resets.get() + 1),
                };
            }
        };
        let replies = async {
            let mut bytes = [0; 1024];
            while let Ok(count @ 1..) = server.clone().read(&mut bytes).await {
                writer.write_all(&bytes[..count]).await.ok();
            }
        };
        select(commands, replies).await;
    }
}

/// One direction of the cable.
#[derive(Default)]
struct Wire {
    packets: RefCell<VecDeque<Packet>>,
    receiver: Cell<Option<Waker>>,
}

struct Packet(Vec<u8>);

#[derive(Clone, Copy)]
struct Plug {
    incoming: &'static Wire,
    outgoing: &'static Wire,
    is_unplugged: &'static Cell<bool>,
}

impl RxToken for Packet {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(mut self, read: F) -> R {
        read(&mut self.0)
    }
}

impl TxToken for Plug {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, length: usize, fill: F) -> R {
        let mut bytes = vec![0; length];
        let result = fill(&mut bytes);
        if !self.is_unplugged.get() {
            self.outgoing.packets.borrow_mut().push_back(Packet(bytes));
            if let Some(receiver) = self.outgoing.receiver.take() {
                receiver.wake();
            }
        }
        result
    }
}

impl Driver for Plug {
    type RxToken<'a> = Packet;
    type TxToken<'a> = Plug;

    fn receive(&mut self, cx: &mut Context) -> Option<(Packet, Plug)> {
        self.incoming.receiver.set(Some(cx.waker().clone()));
        Some((self.incoming.packets.borrow_mut().pop_front()?, *self))
    }

    fn transmit(&mut self, _: &mut Context) -> Option<Plug> {
        Some(*self)
    }

    fn link_state(&mut self, _: &mut Context) -> LinkState {
        LinkState::Up
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = Capabilities::default();
        capabilities.max_transmission_unit = 1500;
        capabilities
    }

    fn hardware_address(&self) -> HardwareAddress {
        HardwareAddress::Ip
    }
}
