#![deny(warnings)]

use tenure::{Error, Locks, locked};

#[locked("a", locks = locks, held = held)]
async fn unused(locks: &Locks, id: u64) -> Result<(), Error> {
    Ok(())
}

#[locked("a:{id}", locks = locks, busy = Err(id))]
async fn moved(locks: &Locks, id: String) -> Result<(), String> {
    Err(id)
}

fn main() {}
