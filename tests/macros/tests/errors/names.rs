use tenure::{Error, Locks, locked};

struct Order {
    id: u64,
}

#[locked("order:{idd}", locks = locks)]
async fn unknown_parameter(locks: &Locks, id: u64) -> Result<(), Error> {
    Ok(())
}

#[locked("order:{self.id}", locks = locks)]
async fn no_self(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[locked("order:{order.idd}", locks = locks)]
async fn unknown_field(locks: &Locks, order: Order) -> Result<(), Error> {
    Ok(())
}

fn main() {}
