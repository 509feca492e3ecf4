use std::rc::Rc;

use tenure::{Error, Locks, locked};

#[locked("a", locks = locks)]
async fn work(locks: &Locks) -> Result<(), Error> {
    let count = Rc::new(1);
    locks.ready().await?;
    drop(count);
    Ok(())
}

fn is_send(_: impl Send) {}

fn main() {
    is_send(work(&tenure::memory()));
}
