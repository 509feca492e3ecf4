#![deny(deprecated)]

use tenure::{Error, Locks, locked, once};

#[once("pay", keep = "1h", locks = locks, spawn_with = tokio::spawn)]
#[locked("account", locks = locks)]
async fn spawned_without_lock(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[locked("mailer", locks = locks, busy = Ok(()))]
#[once("mail", keep = "1h", locks = locks)]
async fn skip_is_stored(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[tenure::locked("mailer", locks = locks, busy = |_| Result::Ok(()))]
#[tenure::once("mail", keep = "1h", locks = locks)]
async fn skip_of_a_closure_is_stored(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[locked("mailer", locks = locks, busy = Ok(()))]
#[once("mail", keep = "1h", locks = locks)]
#[allow(deprecated)]
async fn allowed(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

fn main() {}
