//! A request whose record is kept by the layer: it runs under the lock of its key, or is replayed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body::Body;
use tenure_client::internal::{Claim, Plan, Record};
use tenure_client::once::NoResult;
use tenure_client::{Error, Locks};
use tower_service::Service;

use super::fingerprint::Fingerprint;
use super::request::{KeySettings, KeyedRequest, TEMPLATE};
use super::run::{Run, Storage};
use super::stored;
use crate::body::{RequestBody, ResponseBody};
use crate::guard::{HoldUntil, OuterLocks, ResponseGuard};
use crate::held::HeldLock;
use crate::refusal::Refusals;
use crate::rejection::{Rejection, RejectionReason};
use crate::relay::BoxError;
use crate::service::call;
use crate::settings::LockSettings;
use crate::unattended::UnderLock;

/// The kind of [`IdempotencyLayer`](crate::IdempotencyLayer) that runs each request under the lock
/// of its key, and stores its response.
#[derive(Clone, Debug)]
pub struct Leased {
    pub(super) lock: LockSettings,
    pub(super) storage: Arc<Storage>,
}

impl Leased {
    pub(super) fn new(locks: Locks, never_repeats: bool) -> Leased {
        Leased {
            lock: LockSettings::new(locks, TEMPLATE),
            storage: Arc::new(Storage {
                never_repeats,
                stores_responses: true,
                more_headers: Vec::new(),
            }),
        }
    }

    pub(super) async fn respond<S, B, R>(
        &self,
        keys: &Arc<KeySettings>,
        inner: S,
        keyed: KeyedRequest<B>,
        progress: &UnderLock,
    ) -> Result<Result<Response<ResponseBody<R>>, S::Error>, Rejection>
    where
        S: Service<Request<RequestBody<B>>, Response = Response<R>>,
        R: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let KeyedRequest {
            name,
            key,
            trail,
            mut request,
        } = keyed;

        // If an outer layer holds the same lock, the request would wait for itself.
        let outer = OuterLocks::keep(request.extensions());
        if outer.iter().any(|outer| outer.has_name(&name)) {
            return Err(Rejection::nested(&keys.refusals));
        }

        let claimed = self.claim(&name, keys.keep).await;
        let (plan, lock) = match claimed.map_err(|error| not_claimed(&keys.refusals, error))? {
            (plan, Claim::Granted(lock)) => (plan, lock),
            (plan, Claim::Done(record)) => {
                let response = replay(&plan, &record, &key.0.fingerprint);
                let response = response.map_err(|reason| keys.reject(reason))?;
                return Ok(Ok(response.map(ResponseBody::full)));
            }
        };

        let extensions = request.extensions_mut();
        trail.start(extensions);
        // The handler may need the fence of an outer `LockLayer`.
        extensions.get_or_insert(HeldLock::new(lock.held()));
        let guard = ResponseGuard::new(lock, HoldUntil::Body);
        guard.announce(extensions);
        // A handler that cannot run again is never cancelled early, because it may still finish.
        let may_repeat = !self.storage.never_repeats && !self.lock.is_at_most_once();
        progress.start(&guard, &outer, self.lock.pile().filter(|_| may_repeat));

        let run = Run {
            keys: Arc::clone(keys),
            storage: Arc::clone(&self.storage),
            key,
            trail,
            method: request.method().clone(),
            plan,
            guard,
            outer,
        };
        Ok(run.respond(call(inner, request)).await)
    }

    async fn claim(&self, name: &str, keep: Duration) -> Result<(Plan, Claim), Error> {
        let (mut request, may_wait) = self.lock.request(name, false);
        if self.storage.never_repeats {
            request = request.at_most_once();
        }
        let mut plan = Plan::new(request, keep.into())?;
        if may_wait {
            plan.wait_in(self.lock.waiting_room.clone());
        }
        let claim = plan.claim().await?;
        Ok((plan, claim))
    }
}

fn not_claimed(refusals: &Refusals, error: Error) -> Rejection {
    match error {
        Error::Taken { .. } | Error::QueueFull => {
            Rejection::new(refusals, RejectionReason::InProgress, Some(error))
        }
        error => Rejection::not_acquired(refusals, error, false),
    }
}

fn replay(
    plan: &Plan,
    record: &Record,
    fingerprint: &Fingerprint,
) -> Result<Response<Bytes>, RejectionReason> {
    let (response, no_result) = match record.replay::<Vec<u8>>() {
        Ok(result) => (stored::replay(&result, fingerprint), None),
        Err(Error::NoResult(NoResult::Interrupted)) => (Err(RejectionReason::Interrupted), None),
        Err(_) => (
            Err(RejectionReason::ResponseNotKept),
            Some(NoResult::Unreadable),
        ),
    };
    tenure_client::internal::report_found(
        plan,
        match response {
            Err(RejectionReason::Interrupted) => Some(NoResult::Interrupted),
            _ => no_result,
        },
    );
    response
}
