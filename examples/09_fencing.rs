//! Level 9: refuse writes of a process that was paused and missed the end of its lock.
//!
//! No lock can stop such a process, because it does not run when the lock ends. But each new holder
//! gets a higher number, its fence, and the storage can refuse a lower one.
//!
//! Run it with `cargo run --example 09_fencing`.

use std::time::Duration;

use tenure::Error;

/// A file on a server that remembers the highest fence it has seen.
#[derive(Default)]
struct File {
    text: &'static str,
    highest_fence: Option<u64>,
}

impl File {
    fn write(&mut self, text: &'static str, fence: Option<u64>) {
        if fence < self.highest_fence {
            println!("The write of {text:?} is refused: its fence is too low");
            return;
        }
        self.text = text;
        self.highest_fence = fence;
        println!("The write of {text:?} is accepted");
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let locks = tenure::connect("memory:").await?;
    let mut file = File::default();

    // The first process is paused right after it got the lock, so nothing renews its lease.
    let request = locks
        .lock("file")
        .fenced()
        .lease(Duration::from_millis(100));
    let first = request.no_renew().acquire().await?;

    // The second process gets the lock when that lease has ended.
    let second = locks.lock("file").fenced().acquire().await?;
    file.write("new", second.fence());

    // The first process wakes up in the middle of its work, and writes.
    file.write("old", first.fence());

    println!("The file contains {:?}", file.text);
    Ok(())
}
