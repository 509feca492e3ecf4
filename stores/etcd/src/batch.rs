//! Sends independent transactions in few requests, so that etcd writes its log once for many.

use futures_util::future::join_all;
use prost::Message;
use tenure_client::StoreFault;
use tenure_client::engine::StoreError;

use crate::connection::Connection;
use crate::messages::{Step, TXN, Txn, TxnResponse};

/// By default, etcd allows 128 steps in a transaction, including those of an inner one.
pub(crate) const MAX_STEPS: usize = 120;
/// By default, etcd allows 1.5 MiB in a request.
const MAX_BYTES: usize = 512 * 1_024;
/// How many common steps each request has room for.
const MAX_COMMON_STEPS: usize = 4;

/// Returns the response to each transaction. None of them takes effect before all `common` steps,
/// which may be executed several times.
pub(crate) async fn execute(
    connection: &Connection,
    common: &[Step],
    transactions: Vec<Txn>,
) -> Result<Vec<Result<TxnResponse, StoreError>>, StoreError> {
    let (common, surplus) = common.split_at(common.len().min(MAX_COMMON_STEPS));
    for steps in surplus.chunks(MAX_STEPS) {
        let _: TxnResponse = connection.call(TXN, Txn::of(steps.to_vec())).await?;
    }
    let mut requests = Vec::<Vec<Txn>>::new();
    let mut size = 0;
    for transaction in transactions {
        let own_size = transaction.encoded_len();
        size += own_size;
        match requests.last_mut() {
            Some(last) if last.len() < MAX_STEPS && size <= MAX_BYTES => last.push(transaction),
            _ => {
                requests.push(vec![transaction]);
                size = own_size;
            }
        }
    }
    let send = |transactions| execute_together(connection, common, transactions);
    let responses = join_all(Vec::from_iter(requests.into_iter().map(send))).await;
    Ok(responses.into_iter().flatten().collect())
}

/// Makes one request. Returns the response to each transaction, with the revision of the whole.
async fn execute_together(
    connection: &Connection,
    common: &[Step],
    mut transactions: Vec<Txn>,
) -> Vec<Result<TxnResponse, StoreError>> {
    let count = transactions.len();
    debug_assert!(
        count <= MAX_STEPS && common.len() <= MAX_COMMON_STEPS,
        "a request stays within etcd's limit of steps"
    );
    if count == 1 && common.is_empty() {
        return vec![connection.call(TXN, transactions.remove(0)).await];
    }
    let mut all = Txn::of(transactions.into_iter().map(Step::txn));
    all.success.extend_from_slice(common);
    let (header, steps) = match connection.call::<_, TxnResponse>(TXN, all).await {
        Ok(response) => (response.header, response.responses),
        Err(error) => return vec![Err(error); count],
    };
    let mut responses = steps.into_iter().filter_map(|step| step.txn);
    let next = |_| match responses.next() {
        Some(response) => Ok(TxnResponse {
            header: header.clone(),
            ..response
        }),
        None => Err(StoreError::advised(
            StoreFault::Unusable,
            "check that the server is etcd",
            "its reply is incomplete",
        )
        .with_maybe_executed(true)),
    };
    (0..count).map(next).collect()
}
