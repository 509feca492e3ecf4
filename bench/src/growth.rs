//! Measures two costs that grow with the number of locks.

use crate::BenchResult;
use crate::clients::runtime;
use crate::measure::{cost_with, medians};
use crate::table::Unit;

pub(crate) fn compare() -> BenchResult<()> {
    awaits_under_lock_all()?;
    #[cfg(feature = "etcd")]
    renewals_of_permits_on_etcd()?;
    Ok(())
}

fn awaits_under_lock_all() -> BenchResult<()> {
    const AWAITS: usize = 20_000;
    let runtime = runtime()?;
    let locks = runtime.block_on(tenure_tokio::connect("memory:"))?;
    let mut counts = [1, 100, 1_000];
    let costs = medians(3, &mut counts, |count| {
        let names = (0..*count).map(|number| number.to_string());
        let running = locks.lock_all(names).run(async |_| {
            for _ in 0..AWAITS {
                tokio::task::yield_now().await;
            }
            AWAITS
        });
        cost_with(&[], || Ok(runtime.block_on(running)?))
    })?;

    println!("Client CPU for one await under `lock_all`");
    for (count, cost) in counts.into_iter().zip(&costs) {
        print_row(count, cost.client_cpu, costs[0].client_cpu);
    }
    Ok(())
}

/// Uses the default settings, and fails if a lock is lost.
#[cfg(feature = "etcd")]
fn renewals_of_permits_on_etcd() -> BenchResult<()> {
    const ROUNDS: u32 = 4;
    const RENEW_EVERY: std::time::Duration = std::time::Duration::from_secs(6);
    let server = tenure_support::servers::etcd::Server::start(&[]);
    let config = tenure_client::Config::from_url(&server.url())?;
    let runtime = runtime()?;
    let _entered = runtime.enter();
    let locks = tenure_tokio::open_with(&config, tenure_etcd::open)?;

    println!("Client CPU for one round of renewals of the permits of one name on etcd");
    let mut held = Vec::new();
    let mut first = None;
    for count in [300, 1_000, 1_500] {
        held.extend(crate::clients::run_all(
            &runtime,
            count - held.len(),
            |_| {
                let request = locks.lock("permits").limit(1_500);
                async move { Ok(request.acquire().await?) }
            },
        )?);
        let cost = cost_with(&[], || {
            runtime.block_on(tokio::time::sleep(RENEW_EVERY * ROUNDS));
            Ok(ROUNDS as usize)
        })?;
        print_row(
            count,
            cost.client_cpu,
            *first.get_or_insert(cost.client_cpu),
        );
        held.iter().try_for_each(|lock| lock.check())?;
    }
    Ok(())
}

fn print_row(count: usize, seconds: f64, first: f64) {
    let time = Unit::Seconds.show(seconds);
    let ratio = seconds / first;
    println!("{count:>7} locks {time:>10} {ratio:>7.1} times the first");
}
