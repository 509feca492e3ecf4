//! Locks with and without each option, as contenders of a comparison.

use std::time::Duration;

use tenure_client::LockOptions;

use crate::BenchResult;
use crate::clients::runtime;
use crate::measure::Repeat;

pub(crate) const GROUP: &str = "features";

/// Each contender, and the one with which it is compared. The first ones acquire and release a
/// lock, the others renew one.
pub(crate) const CONTENDERS: &[(&str, &str)] = &[
    ("plain", "plain"),
    ("fenced", "plain"),
    ("fair", "plain"),
    ("replicas", "plain"),
    ("shared", "plain"),
    ("limited", "plain"),
    ("beside-10000-holders", "plain"),
    ("renewal", "renewal"),
    ("rotation", "renewal"),
    ("shared-renewal", "renewal"),
];

/// How many others hold the lock in `beside-10000-holders`.
const HOLDERS: usize = 10_000;

/// An acquire and release with these options, or a renewal of a held lock.
pub(crate) fn prepare(who: &str, address: &str) -> BenchResult<Repeat> {
    let plain = LockOptions::new();
    let (options, renews) = match who {
        "plain" => (plain, false),
        "fenced" => (plain.fenced(), false),
        "fair" => (plain.fair(), false),
        "replicas" => (plain.replicas(1, Duration::from_secs(1)), false),
        "shared" | "beside-10000-holders" => (plain.shared(), false),
        "limited" => (plain.limit(3), false),
        "renewal" => (plain, true),
        "shared-renewal" => (plain.shared(), true),
        "rotation" => (plain.rotate_token(), true),
        _ => return Err(format!("there is no option `{who}`").into()),
    };
    let runtime = runtime()?;
    let locks = runtime.block_on(tenure_tokio::connect(&format!("redis://{address}")))?;
    let request = move |name: &str| locks.lock(name).options(options.clone());
    let name = match who {
        "beside-10000-holders" => "bench:shared",
        _ => "bench:pair",
    };
    if name == "bench:shared" {
        for _ in 0..HOLDERS {
            let held = request(name).lease(Duration::from_hours(1));
            runtime.block_on(held.acquire())?.abandon();
        }
    }
    if !renews {
        return Ok(Box::new(move |times| {
            runtime.block_on(async {
                for _ in 0..times {
                    let lock = request(name).acquire().await?;
                    assert!(lock.release().await?.confirmed);
                }
                Ok(())
            })
        }));
    }
    let lock = runtime.block_on(request(&format!("bench:{who}")).acquire())?;
    Ok(Box::new(move |times| {
        runtime.block_on(async {
            for _ in 0..times {
                lock.renew_now().await?;
            }
            Ok(())
        })
    }))
}
