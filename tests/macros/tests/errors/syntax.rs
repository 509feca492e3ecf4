use tenure::{Error, Locks, locked};

#[locked("a", locks = locks)]
async fn half_written(locks: &Locks) -> Result<(), Error> {
    let a = ;
    Ok(())
}

fn main() {}
