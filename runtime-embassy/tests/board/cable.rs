//! Two stacks of `embassy-net` on a cable in memory. One is the board, and the other relays its
//! connections to a real server.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

use embassy_futures::select::select;
use embassy_net::driver::{Capabilities, Driver, HardwareAddress, LinkState, RxToken, TxToken};
use embassy_net::tcp::TcpSocket;
use embassy_net::{Config, Ipv4Cidr, Stack, StackResources, StaticConfigV4};
use embassy_time::{Instant, Timer};
use embedded_io_async::Write as _;
use smol::LocalExecutor;
use smol::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// The address of the relay. It exists only on the cable.
pub(crate) const RELAY: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 2), 6379);

#[derive(Default)]
pub(crate) struct Cable {
    pub(crate) is_unplugged: Cell<bool>,
    pub(crate) resets: Cell<u32>,
    pub(crate) delay: Cell<Duration>,
    up: Wire,
    down: Wire,
}

impl Cable {
    /// Returns the stack of the board, and its cable to `server`.
    pub(crate) fn lay(
        tasks: &LocalExecutor<'static>,
        server: SocketAddr,
    ) -> (Stack<'static>, &'static Cable) {
        let cable = &*leak(Cable::default());
        let start_stack = |address, incoming, outgoing| {
            let config = Config::ipv4_static(StaticConfigV4 {
                address: Ipv4Cidr::new(address, 24),
                gateway: None,
                dns_servers: Default::default(),
            });
            let plug = Plug {
                incoming,
                outgoing,
                cable,
            };
            let resources = leak(StackResources::<16>::new());
            let (stack, mut runner) = embassy_net::new(plug, config, resources, 1);
            tasks.spawn(async move { runner.run().await }).detach();
            stack
        };
        let board = start_stack(Ipv4Addr::new(192, 0, 2, 1), &cable.down, &cable.up);
        let far_end = start_stack(*RELAY.ip(), &cable.up, &cable.down);
        for _ in 0..16 {
            tasks.spawn(relay(far_end, server, &cable.resets)).detach();
        }
        (board, cable)
    }
}

/// Returns a socket with the buffers of the manual.
pub(crate) fn socket(stack: Stack<'static>) -> TcpSocket<'static> {
    TcpSocket::new(stack, leak([0; 1024]), leak([0; 8192]))
}

pub(crate) fn leak<T>(value: T) -> &'static mut T {
    Box::leak(Box::new(value))
}

async fn relay(stack: Stack<'static>, server: SocketAddr, resets: &Cell<u32>) {
    // A real server has large buffers.
    let mut board = TcpSocket::new(stack, leak([0; 32_768]), leak([0; 32_768]));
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
    /// Each packet has the time of its arrival.
    packets: RefCell<VecDeque<(Instant, Packet)>>,
    receiver: Cell<Option<Waker>>,
}

struct Packet(Vec<u8>);

#[derive(Clone, Copy)]
struct Plug {
    incoming: &'static Wire,
    outgoing: &'static Wire,
    cable: &'static Cable,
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
        if !self.cable.is_unplugged.get() {
            let arrival = Instant::now() + self.cable.delay.get().try_into().unwrap();
            let mut packets = self.outgoing.packets.borrow_mut();
            packets.push_back((arrival, Packet(bytes)));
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
        let mut packets = self.incoming.packets.borrow_mut();
        let arrival = packets.front()?.0;
        if arrival > Instant::now() && pin!(Timer::at(arrival)).poll(cx).is_pending() {
            return None;
        }
        Some((packets.pop_front()?.1, *self))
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
