#![deny(unused_must_use)]

use tenure::{Error, Locks};

pub async fn unlocked(locks: &Locks) -> Result<(), Error> {
    locks.try_acquire("a").await?;
    locks.try_acquire("a").await?.acquired();
    Ok(())
}

fn main() {}
