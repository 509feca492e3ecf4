use std::fmt::Display;

use tenure::{Error, Locks, blocking, locked};

struct Order {
    id: u64,
}

#[derive(Debug)]
struct AppError;

#[locked(ORDER, locks = locks)]
async fn unknown_constant(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[locked("a", locks = unknown)]
async fn unknown_locks(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[locked("order:{order}", locks = locks)]
async fn not_displayed(locks: &Locks, order: Order) -> Result<(), Error> {
    Ok(())
}

#[locked("a", locks = locks)]
async fn nothing_to_return(locks: &Locks) {}

#[locked("a", locks = locks)]
async fn no_result(locks: &Locks) -> u32 {
    42
}

#[locked("a", locks = locks)]
async fn opaque(locks: &Locks) -> impl Display {
    42
}

#[locked("a", locks = locks)]
async fn error_without_from(locks: &Locks) -> Result<(), AppError> {
    Ok(())
}

#[locked("a", locks = locks, busy = 0)]
async fn busy_of_another_type(locks: &Locks) -> Option<u32> {
    None
}

#[locked("a", locks = locks)]
async fn async_with_blocking_locks(locks: &blocking::BlockingLocks) -> Result<(), Error> {
    Ok(())
}

#[locked("a", locks = locks)]
fn plain_with_async_locks(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
#[locked("a", locks = tenure::memory())]
async fn below_another_attribute() -> Result<(), Error> {
    Ok(())
}

#[locked("a", locks = order)]
async fn no_locks(order: Order) -> Result<(), Error> {
    Ok(())
}

#[locked("a", locks = locks, lease = order.id)]
async fn no_duration(locks: &Locks, order: Order) -> Result<(), Error> {
    Ok(())
}

#[locked("a", locks = locks)]
async fn error_in_the_body(locks: &Locks) -> Result<u32, Error> {
    Ok("text")
}

#[locked(id, locks = locks)]
async fn name_is_no_text(locks: &Locks, id: u64) -> Result<(), Error> {
    Ok(())
}

#[tenure::once("order:{order}", keep = "1h", locks = locks)]
async fn not_displayed_once(locks: &Locks, order: Order) -> Result<(), Error> {
    Ok(())
}

fn main() {}
