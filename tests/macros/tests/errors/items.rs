use tenure::{Error, Locks, locked};

#[locked("a", locks = locks)]
struct Order;

#[locked("a", locks = LOCKS)]
const fn constant() -> Result<(), Error> {
    Ok(())
}

trait Shop {
    #[locked("a", locks = locks)]
    async fn no_body(locks: &Locks) -> Result<(), Error>;
}

fn main() {}
