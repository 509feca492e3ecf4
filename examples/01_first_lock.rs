//! Level 1: what goes wrong without a lock.
//!
//! Two customers buy a ticket at the same time. Without a lock, one of the sales is lost.
//!
//! Run it with `cargo run --example 01_first_lock`.

use std::cell::Cell;

use tenure::Error;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    // Locks in the memory of this process. With "redis://db1/" they work between servers, where a
    // mutex does not.
    let locks = tenure::connect("memory:").await?;

    let tickets = Cell::new(10);
    tokio::join!(sell(&tickets), sell(&tickets));
    println!("Without a lock: 10 tickets, 2 sold, {} left", tickets.get());

    let tickets = Cell::new(10);
    tokio::try_join!(
        locks.lock("tickets").run(async |_| sell(&tickets).await),
        locks.lock("tickets").run(async |_| sell(&tickets).await),
    )?;
    println!("With a lock:    10 tickets, 2 sold, {} left", tickets.get());
    Ok(())
}

/// Reads how many tickets are left, takes the payment, and writes the new number.
async fn sell(tickets: &Cell<u32>) {
    let left = tickets.get();
    // The payment takes a while. Meanwhile, the other customer can be served.
    tokio::task::yield_now().await;
    tickets.set(left - 1);
}
