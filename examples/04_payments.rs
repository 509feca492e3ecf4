//! Level 4: credit a payment once, although the payment provider reports it three times.
//!
//! The attribute `#[locked]` runs a function under a lock. The lock keeps the reports from being
//! handled at the same time, but not one after the other. So the function also checks whether the
//! payment was credited before.
//!
//! Run it with `cargo run --example 04_payments --features macros`.

use std::cell::RefCell;
use std::collections::BTreeMap;

use tenure::{Error, Locks, locked};

struct Shop {
    locks: Locks,
    /// The credited payments. A real shop keeps them in its database.
    credited: RefCell<BTreeMap<u64, u32>>,
}

impl Shop {
    #[locked("payment:{payment}", locks = self.locks, wait = "60s")]
    async fn handle_report(&self, payment: u64, euros: u32) -> Result<&'static str, Error> {
        if self.credited.borrow().contains_key(&payment) {
            return Ok("already credited");
        }
        // The database takes a while. Without the lock, the next report would pass the check now.
        tokio::task::yield_now().await;
        self.credited.borrow_mut().insert(payment, euros);
        Ok("credited")
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let shop = Shop {
        locks: tenure::connect("memory:").await?,
        credited: RefCell::default(),
    };
    let (first, second, third) = tokio::try_join!(
        shop.handle_report(17, 50),
        shop.handle_report(17, 50),
        shop.handle_report(17, 50),
    )?;
    println!("First report:  {first}");
    println!("Second report: {second}");
    println!("Third report:  {third}");
    let balance: u32 = shop.credited.borrow().values().sum();
    println!("Balance: {balance} euros");
    Ok(())
}
