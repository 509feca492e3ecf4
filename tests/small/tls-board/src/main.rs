//! `tls-board ADDRESS NAME CA_FILE` holds a fair lock through the example for `embedded-tls`, on a
//! simulated board. It prints what happens.

#[path = "../../../../runtime-embassy/tests/board/cable.rs"]
mod cable;

use std::error::Error;
use std::time::Duration;

use cable::{Cable, RELAY, socket};
use embassy_futures::select::{Either, select};
use embassy_time::Timer;
use embassy_tls::Tls;
use rand_core::{OsRng, RngCore};
use tenure_embassy::{LeaseConfig, Locks, Names, Options, RedisConfig};

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [address, name, file] = &arguments[..] else {
        return Err("usage: ADDRESS NAME CA_FILE".into());
    };
    let (_, authority) = pem_rfc7468::decode_vec(&std::fs::read(file)?)?;
    let tasks = smol::LocalExecutor::new();
    let (stack, _) = Cable::lay(&tasks, address.parse()?);
    let tls = Tls {
        socket: socket(stack),
        server: RELAY.into(),
        name,
        authority: &authority,
        random: OsRng,
    };
    let locks = Locks::new(RedisConfig::new(Names::new("lock:", "board")?), random)
        .on_connection_event(|event| println!("{event:?}"));
    let fair = Options {
        fair_waiter_lease: Some(Duration::from_mins(1)),
        ..Options::NONE
    };
    let timing = LeaseConfig::new(Duration::from_mins(1)).renew_every(Duration::from_millis(100));
    let request = locks.lock("job").timing(timing).options(fair);
    let work = request.run(async |lock| {
        println!("held");
        let mut last = lock.remaining();
        loop {
            Timer::after_millis(10).await;
            if lock.remaining() > last {
                println!("renewed");
            }
            last = lock.remaining();
        }
    });
    let Either::Second(result): Either<_, Result<(), _>> =
        smol::block_on(tasks.run(select(locks.drive(tls), work)));
    println!("ended: {result:?}");
    Ok(())
}

fn random() -> [u8; 16] {
    let mut bytes = [0; 16];
    OsRng.fill_bytes(&mut bytes);
    bytes
}
