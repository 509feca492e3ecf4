//! Takes a transaction lock below five instrumented functions, as a service does. Each of them
//! nests several futures, which count towards the compiler's `recursion_limit`. Do not raise it.
//!
//! The program is only compiled. It opens no connection, because the compiler would then meet the
//! driver's futures earlier, and would not count them again.

use mysql_async::Result;
use tenure::mysql::transaction::ReadCommitted;
use tracing::instrument;

fn main() {
    std::hint::black_box(start as fn(_));
}

fn start(mut transaction: ReadCommitted<'static>) {
    tokio::spawn(async move { handle_request(&mut transaction).await });
}

#[instrument(skip_all)]
async fn handle_request(transaction: &mut ReadCommitted<'static>) -> Result<()> {
    check_out(transaction).await
}

#[instrument(skip_all)]
async fn check_out(transaction: &mut ReadCommitted<'static>) -> Result<()> {
    pay_order(transaction).await
}

#[instrument(skip_all)]
async fn pay_order(transaction: &mut ReadCommitted<'static>) -> Result<()> {
    debit_account(transaction).await
}

#[instrument(skip_all)]
async fn debit_account(transaction: &mut ReadCommitted<'static>) -> Result<()> {
    lock_account(transaction).await
}

#[instrument(skip_all)]
async fn lock_account(transaction: &mut ReadCommitted<'static>) -> Result<()> {
    tenure::mysql::transaction::lock(transaction, "account").await
}
