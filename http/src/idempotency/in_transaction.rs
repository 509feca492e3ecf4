//! A request whose record is kept by the transaction of its handler.

use std::sync::atomic::Ordering;

use http::{Request, Response};
use tower_service::Service;

use super::request::{KeySettings, KeyedRequest};
use super::stored;
use crate::body::{RequestBody, ResponseBody};
use crate::on_retry::is_final;
use crate::rejection::{Rejection, RejectionReason};
use crate::service::call;

const UNCHECKED: &str = "The handler has succeeded without calling IdempotencyKey::check, so a \
    retry could repeat its effect. Check what was done before you try again.";

/// The kind of [`IdempotencyLayer`](crate::IdempotencyLayer) whose records are kept by the
/// transactions of its handlers.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct InTransaction;

pub(super) async fn respond<S, B, R>(
    keys: &KeySettings,
    inner: S,
    mut keyed: KeyedRequest<B>,
) -> Result<Result<Response<ResponseBody<R>>, S::Error>, Rejection>
where
    S: Service<Request<RequestBody<B>>, Response = Response<R>>,
{
    let key = &keyed.key.0;
    keyed.trail.start(keyed.request.extensions_mut());
    let response = call(inner, keyed.request).await;
    if key.is_reused.load(Ordering::Relaxed) {
        return Err(keys.reject(RejectionReason::KeyReused));
    }
    Ok(response.map(|response| {
        let (mut head, body) = response.into_parts();
        let is_unprotected = !key.is_checked.load(Ordering::Relaxed)
            && is_final(head.status, &head.extensions, false)
            && keyed.trail.refusal(Some(&head)).is_none();
        if is_unprotected {
            // The handler has run, so outer layers must not take this for a refusal.
            let rejection = Rejection::misconfigured(&keys.refusals, UNCHECKED);
            return keys.refusals.response(&rejection).map(ResponseBody::full);
        }
        if key.is_replay.load(Ordering::Relaxed) {
            stored::mark_as_replay(&mut head.headers);
        }
        Response::from_parts(head, ResponseBody::new(body, None))
    }))
}
