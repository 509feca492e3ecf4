use std::{error::Error, time::Duration};
use tenure_blocking::{Config, SystemHost, step_driver};
use tenure_core::{Answer, Driver, EventKind, Host, LeaseConfig, Options, Sleep, Step, Wait, WriteResult};
const LEASE: Duration = Duration::from_secs(3);

fn main() -> Result<(), Box<dyn Error>> {
    let url = std::env::args().nth(1).ok_or("usage: leader URL")?;
    lead(step_driver(&Config::from_url(&url)?)?, SystemHost::sleep, |number| println!("{number}"))
}

/// While it leads, takes the next number of a counter at each renewal, and passes it to `issue`.
fn lead<H: Host>(mut driver: Driver<H>, sleep: fn(&mut H, Sleep), issue: impl Fn(u64)) -> Result<(), Box<dyn Error>> {
    let (lease, fenced) = (LeaseConfig::new(LEASE), Options { fence_above: Some(0), ..Options::NONE });
    let mut lock = driver.acquire("leader", lease, Wait::Forever, fenced)?;
    let (key, mut query, mut number) = (driver.data_key("leader", "counter")?, None, 0);
    loop {
        match driver.step() {
            Step::Lock(event) if event.id == lock => match event.kind {
                EventKind::Renewed { .. } if query.is_none() => query = Some(driver.fenced_read(&key)),
                EventKind::Lost { .. } => {
                    driver.release(lock);
                    (lock, query) = (driver.acquire("leader", lease, Wait::Forever, fenced)?, None);
                }
                EventKind::Failed(error) => return Err(error.into()),
                _ => {}
            },
            Step::Query(done) if query.take_if(|id| *id == done.id).is_some() => match done.result {
                Ok(Answer::Value(last)) => {
                    number = 1 + str::from_utf8(last.as_deref().unwrap_or(b"0"))?.parse::<u64>()?;
                    query = Some(driver.fenced_write(lock, &key, number.to_string())?);
                }
                Ok(Answer::Written(WriteResult::Done)) => issue(number),
                Ok(Answer::Written(WriteResult::Outdated)) => return Err("another lock writes to this key".into()),
                other => eprintln!("no number: {other:?}"),
            },
            Step::Sleep(how) => sleep(driver.host_mut(), how),
            other => eprintln!("{other:?}"),
        }
    }
}
