//! Interprets the input as a simulated history with two clients, a server, and faults.

use std::sync::Arc;
use std::time::Duration;

use tenure_client::runtime::connect_with;
use tenure_client::{Config, Locks, Wait};
use tenure_sim::{Client, Link, ServerMode, ServerModel, Sim, World};
use tenure_torture::checker::{Assumption, Assumptions, Checker, RequestSpec};

use crate::Bytes;

const MAX_STEPS: usize = 60;
const MS: Duration = Duration::from_millis(1);

/// Runs the history and checks all guarantees. The faults violate no assumption, except that
/// commands may arrive late (A7).
pub fn world(data: &[u8]) {
    let mut bytes = Bytes::new(data);
    let mut sim = Sim::new(u64::from(bytes.byte()));
    let server_models = [
        ServerModel::Redis8,
        ServerModel::Valkey9,
        ServerModel::Redis7,
    ];
    let server_model = server_models[usize::from(bytes.byte() % 3)];
    let mut steps = Vec::new();
    while !bytes.is_empty() && steps.len() < MAX_STEPS {
        steps.push((bytes.byte(), bytes.byte()));
    }
    let world = sim.world();
    let server = world.server("db", server_model);
    let checker = Checker::new(&world, &server, Assumptions::ALL.without(Assumption::A7));
    let clients = [world.client(), world.client()];
    let violations = sim.block_on(async move {
        let mut locks = Vec::new();
        for client in &clients {
            let config = Config::from_url(&format!("redis://{}", server.host()))
                .expect("a good URL")
                .observe(checker.observer(client));
            let (one, driver) =
                connect_with(client.runtime(), &config).expect("a good configuration");
            client.spawn(driver);
            locks.push(one);
        }
        let busy = Arc::new(());
        for (kind, arg) in steps {
            let which = usize::from(kind >> 7);
            let victim = &clients[which];
            let span = MS * u32::from(arg) * 4;
            match kind % 16 {
                0..=3 => {
                    let context = (
                        world.clone(),
                        checker.clone(),
                        victim.clone(),
                        locks[which].clone(),
                    );
                    let busy = Arc::clone(&busy);
                    victim.spawn(async move {
                        let _busy = busy;
                        use_lock(context, kind >> 4 & 7, arg).await;
                    });
                }
                4 => victim.cut(&server),
                5 => victim.link(&server, |link| link.silent = arg & 1 > 0),
                6 => victim.link(&server, |link| link.holds_replies = arg & 1 > 0),
                7 => victim.link(&server, |link| {
                    link.max_chunk = usize::from(arg % 40) + 1;
                    link.window = usize::from(arg) + 1;
                }),
                8 => victim.link(&server, |link| link.late_commands = Some(span)),
                9 => match arg & 1 {
                    0 => victim.pause(),
                    _ => victim.resume(),
                },
                10 => match arg & 3 {
                    0 => server.freeze(),
                    1 => server.thaw(),
                    2 => server.forget_scripts(),
                    _ => server.repeat_next_command(),
                },
                11 => {
                    server.stop();
                    world.sleep(span).await;
                    server.start(true);
                }
                12 => server.server_mode(
                    [
                        ServerMode::Normal,
                        ServerMode::ReadOnly,
                        ServerMode::Loading,
                        ServerMode::OutOfMemory,
                    ][usize::from(arg % 4)],
                ),
                13 => victim.link(&server, |link| link.latency = (MS, MS + span / 8)),
                _ => world.sleep(span).await,
            }
            checker.probe();
        }
        // End all faults, and wait until all requests have finished.
        server.heal();
        for client in &clients {
            client.link(&server, |link| *link = Link::default());
            client.resume();
        }
        for _ in 0..400 {
            if Arc::strong_count(&busy) == 1 {
                break;
            }
            world.sleep(MS * 50).await;
            checker.probe();
        }
        assert_eq!(
            Arc::strong_count(&busy),
            1,
            "a request or a release never completed"
        );
        drop(locks);
        world.sleep(Duration::from_secs(4)).await;
        checker.finish();
        checker.violations()
    });
    assert!(violations.is_empty(), "{violations:#?}");
}

/// Acquires a lock, holds it for a while, and releases or drops it.
async fn use_lock(
    (world, checker, client, locks): (World, Checker, Client, Locks),
    mode: u8,
    arg: u8,
) {
    let lease = MS * [300, 900][usize::from(arg & 1)];
    let spec = match mode & 3 {
        0 => RequestSpec::try_once(lease),
        1 => RequestSpec::wait(lease, Wait::For(MS * 40)),
        _ => RequestSpec::wait(lease, Wait::For(MS * 1_500)),
    };
    let name = ["a", "b"][usize::from(arg >> 1 & 1)];
    let checked = checker.register(&client, name, spec);
    checked.started(false);
    match locks.lock(name).options(checked.options()).acquire().await {
        Ok(lock) => {
            let guard = checked.acquired(lock);
            world.sleep(MS * u32::from(arg >> 2) * 20).await;
            match mode >> 2 {
                0 => drop(guard.release().await),
                _ => drop(guard),
            }
        }
        Err(error) => checked.failed(&error),
    }
}
