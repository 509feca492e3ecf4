//! Level 6: ten workers compete for one lock.
//!
//! Run it with `cargo run --example 06_contention`.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures_util::future::try_join_all;
use tenure::Error;

/// A printer that can print one page at a time.
#[derive(Default)]
struct Printer {
    printing: Cell<u32>,
    most_at_once: Cell<u32>,
    printed: RefCell<Vec<u32>>,
}

impl Printer {
    async fn print(&self, page: u32) {
        self.printing.set(self.printing.get() + 1);
        self.most_at_once
            .set(self.most_at_once.get().max(self.printing.get()));
        tokio::task::yield_now().await;
        self.printing.set(self.printing.get() - 1);
        self.printed.borrow_mut().push(page);
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let locks = tenure::connect("memory:").await?;
    let printer = &Printer::default();

    // By default, any waiting worker may be next. With `fair`, it is the one that has waited
    // longest.
    let request = locks.lock("printer").fair().wait(Duration::from_mins(1));
    let workers = (1..=10).map(|page| request.clone().run(move |_| printer.print(page)));
    try_join_all(workers).await?;

    println!("Printed {:?}", printer.printed.borrow());
    println!("At most {} at a time", printer.most_at_once.get());

    // If the queue is full, it is better to refuse work than to let it pile up.
    let request = locks
        .lock("printer")
        .max_waiters(1)
        .wait(Duration::from_mins(1));
    let lock = request.clone().acquire().await?;
    let (waited, refused, _) =
        tokio::join!(request.clone().acquire(), request.acquire(), lock.release());
    println!("One more may wait: {}", waited.is_ok());
    println!("The next one is refused: {}", refused.is_err());
    Ok(())
}
