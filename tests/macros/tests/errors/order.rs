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

#[tenure::locked("mailer", locks = locks, busy = |_| Result::Ok("skipped".into()))]
#[tenure::once("mail", keep = "1h", locks = locks)]
async fn skip_of_a_closure_is_stored(locks: &Locks) -> Result<String, Error> {
    Ok(String::new())
}

#[locked("mailer", locks = locks, busy = |error| { eprintln!("{error}"); Ok(Vec::new()) })]
#[once("mail", keep = "1h", locks = locks)]
async fn logged_skip_is_stored(locks: &Locks) -> Result<Vec<u8>, Error> {
    Ok(vec![1])
}

#[locked("mailer", locks = locks, busy = Ok(0))]
#[once("mail", keep = "1h", locks = locks.clone(), spawn_with = tokio::spawn)]
async fn swapping_would_not_help(locks: Locks) -> Result<u32, Error> {
    Ok(1)
}

#[locked("mailer", locks = locks, busy = |error| match error {
    Error::QueueFull => Ok(0),
    error => Err(error),
})]
#[once("mail", keep = "1h", locks = locks)]
async fn skip_for_one_reason_is_stored(locks: &Locks) -> Result<u32, Error> {
    Ok(1)
}

fn main() {}
