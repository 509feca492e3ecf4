//! A request whose record is kept by the layer: it runs under the lock of its key, or is replayed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderName, Request, Response};
use http_body::Body;
use tenure_client::internal::{Claim, Plan, Record};
use tenure_client::once::NoResult;
use tenure_client::{Error, Locks, Wait};
use tower_service::Service;

use super::fingerprint::Fingerprint;
use super::run::Run;
use super::service::KeyedRequest;
use super::{IdempotencyLayer, TEMPLATE, stored};
use crate::acquire;
use crate::body::{RequestBody, ResponseBody};
use crate::guard::{OuterLocks, ResponseGuard};
use crate::held::HeldLock;
use crate::layer::LockLayer;
use crate::refusal::Refusals;
use crate::rejection::{Rejection, RejectionReason};
use crate::relay::BoxError;
use crate::service::call;
use crate::settings::HoldUntil;

/// The settings of a layer that keeps the record itself.
#[derive(Clone)]
pub(super) struct Leased {
    /// The settings for the lock of a key.
    pub(super) lock: LockLayer,
    /// Whether the start is recorded, and every failure is stored.
    pub(super) never_repeats: bool,
    pub(super) stores_responses: bool,
    pub(super) more_headers: Vec<HeaderName>,
}

impl Leased {
    pub(super) fn new(locks: Locks) -> Leased {
        Leased {
            lock: LockLayer::new(locks, TEMPLATE),
            never_repeats: false,
            stores_responses: true,
            more_headers: Vec::new(),
        }
    }

    pub(super) async fn respond<S, B, R>(
        &self,
        layer: &Arc<IdempotencyLayer>,
        inner: S,
        keyed: KeyedRequest<B>,
        started: &AtomicBool,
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
            return Err(Rejection::nested(&layer.refusals));
        }

        let claimed = self.claim(name, layer.keep).await;
        let (plan, lock) = match claimed.map_err(|error| not_claimed(&layer.refusals, error))? {
            (plan, Claim::Granted(lock)) => (plan, lock),
            (plan, Claim::Done(record)) => {
                let response = replay(&plan, &record, &key.0.fingerprint);
                let response = response.map_err(|reason| layer.reject(reason))?;
                return Ok(Ok(response.map(ResponseBody::full)));
            }
        };

        // This request runs the handler. From here on, it continues even if its client leaves.
        started.store(true, Ordering::Relaxed);
        let extensions = request.extensions_mut();
        trail.start(extensions);
        // The handler may need the fence of an outer `LockLayer`.
        extensions.get_or_insert(HeldLock::new(lock.held()));
        let guard = ResponseGuard::new(lock, HoldUntil::Body);
        guard.announce(extensions);

        let run = Run {
            layer: Arc::clone(layer),
            leased: self.clone(),
            key,
            trail,
            method: request.method().clone(),
            plan,
            guard,
            outer,
        };
        Ok(run.respond(call(inner, request)).await)
    }

    async fn claim(&self, name: String, keep: Duration) -> Result<(Plan, Claim), Error> {
        let mut request = acquire::request(&self.lock.settings, name);
        if self.never_repeats {
            request = request.at_most_once();
        }
        let room = &self.lock.settings.waiting_room;
        let may_wait = self.lock.settings.wait() != Wait::Now && !room.is_full();
        if !may_wait {
            request = request.wait(Duration::ZERO);
        }
        let mut plan = Plan::new(request, keep.into())?;
        if may_wait {
            plan.wait_in(room.clone());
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
