use core::{net::SocketAddrV4, time::Duration};
use embassy_futures::select::{Either, select};
use embassy_net::{Stack, tcp::TcpSocket};
use embassy_time::Timer;
use tenure_embassy::{Error, Locks, Names, RedisConfig, Tcp};

async fn water(
    stack: Stack<'_>,
    redis: SocketAddrV4,
    random: impl FnMut() -> [u8; 16] + 'static,
    mut pump_once: impl FnMut(),
) -> Result<(), Error> {
    let mut rx = [0; 1024];
    let mut tx = [0; 8192];
    let tcp = Tcp::new(TcpSocket::new(stack, &mut rx, &mut tx), redis);
    let locks = Locks::new(RedisConfig::new(Names::new("lock:", "board-1")?), random);

    // If the lock is lost, the work is cancelled at its `await`.
    let lease = Duration::from_secs(30);
    let work = locks.lock("pump").lease(lease).run(async |_lock| {
        for _ in 0..3 {
            pump_once();
            Timer::after_millis(100).await;
        }
    });
    // `drive` connects and renews. A program that goes on gives it a task of its own.
    let Either::Second(result) = select(locks.drive(tcp), work).await;
    result
}
