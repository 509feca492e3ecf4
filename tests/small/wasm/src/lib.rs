//! Uses locks in `wasm32-unknown-unknown`, where the standard library has no clock and no process.

mod node;

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Waker};

use tenure_client::runtime::connect_with;
use tenure_client::{Config, Error, Locks};

async fn use_locks(locks: &Locks) -> Result<(), Error> {
    let lock = locks.acquire("job").await?;
    assert!(matches!(locks.try_acquire("job").await, Err(Error::Taken { .. })));
    lock.renew_now().await?;
    assert!(lock.is_held());
    locks.force_release("job").await?;
    lock.lost().await;
    assert!(!lock.is_held());
    drop(lock);
    let _ = locks.acquire("job").await?.release().await;
    assert!(locks.inspect("job").await?.is_none());
    Ok(())
}

async fn run() {
    std::panic::set_hook(Box::new(|panic| {
        let text = panic.to_string();
        node::report(text.as_ptr(), text.len());
    }));
    // `run.mjs` knows the address of the server.
    for url in ["memory:", "redis://server"] {
        let (locks, driver) = connect_with(node::Node, &Config::from_url(url).unwrap()).unwrap();
        let (mut driver, mut work) = (pin!(driver), pin!(use_locks(&locks)));
        let both = poll_fn(|cx| {
            assert!(driver.as_mut().poll(cx).is_pending());
            work.as_mut().poll(cx)
        });
        both.await.unwrap();
    }
}

/// Returns whether the program has ended.
#[unsafe(no_mangle)]
extern "C" fn step() -> bool {
    thread_local! {
        static TASK: RefCell<Pin<Box<dyn Future<Output = ()>>>> = RefCell::new(Box::pin(run()));
    }
    let mut cx = Context::from_waker(Waker::noop());
    TASK.with_borrow_mut(|task| task.as_mut().poll(&mut cx).is_ready())
}
