//! A request whose record is kept by the transaction of its handler.

use std::mem::DropGuard;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::{Request, Response};
use tenure_client::internal::{Attempt, Places, Reporter};
use tenure_client::once::Origin;
use tenure_client::{Error, Holder, Observer};
use tower_service::Service;

use super::handler_key::KeyState;
use super::request::{KeySettings, KeyedRequest, TEMPLATE};
use super::stored;
use crate::body::{RequestBody, ResponseBody};
use crate::future::{Progress, Rest};
use crate::guard::OuterLocks;
use crate::on_retry::is_final;
use crate::rejection::{Rejection, RejectionReason};
use crate::service::call;
use crate::spawn::Spawner;

/// The kind of store that observers see.
const STORE: &str = "transaction";
/// How long a handler continues after its client has left.
const GRACE: Duration = Duration::from_secs(30);
const UNCHECKED: &str = "The handler has succeeded without calling commit_once or \
    IdempotencyKey::check, so a retry could repeat its effect. Check what was done before you try \
    again.";

/// The kind of [`IdempotencyLayer`](crate::IdempotencyLayer) whose records are kept by the
/// transactions of its handlers.
#[derive(Clone, Debug)]
pub struct InTransaction {
    pub(super) places: Places,
    pub(super) observers: Vec<Arc<dyn Observer>>,
}

/// One request of such a layer.
pub(super) struct Running {
    pub(super) attempt: Arc<Attempt>,
    /// Set when the handler starts.
    reporter: OnceLock<Arc<Reporter>>,
    /// An outer layer with a lock keeps the handler running itself. If it drops the handler, the
    /// work must not commit after that lock.
    has_outer_lock: bool,
}

impl InTransaction {
    pub(super) fn new() -> InTransaction {
        InTransaction {
            places: Places::default(),
            observers: Vec::new(),
        }
    }

    pub(super) fn start(&self, outer: &OuterLocks) -> Arc<Running> {
        Arc::new(Running {
            attempt: Attempt::new(self.places.clone()),
            reporter: OnceLock::new(),
            has_outer_lock: !outer.is_empty(),
        })
    }
}

impl Progress for Running {
    fn may_continue(&self) -> bool {
        self.reporter.get().is_some() && !self.has_outer_lock
    }

    fn adopt(&self, rest: Rest, spawner: Spawner) {
        // Without a place, the drop of the handler rolls its work back.
        if let Some(reporter) = self.reporter.get().cloned()
            && let Some(place) = self.attempt.continue_alone()
        {
            reporter.report_unattended(1);
            let counted = DropGuard::new(reporter, |it| it.report_unattended(-1));
            spawner.spawn_for(GRACE, async move {
                let _kept = (place, counted);
                rest.await;
            });
        }
    }
}

impl Running {
    /// Tells the observers how the call of `once` has ended, if the handler has made one.
    fn report(&self, reporter: &Reporter, key: &KeyState) {
        let is_stored =
            key.is_replay.load(Ordering::Relaxed) || key.is_reused.load(Ordering::Relaxed);
        if key.is_checked.load(Ordering::Relaxed) {
            let origin = if is_stored {
                Origin::Stored
            } else {
                Origin::Ran
            };
            reporter.report_once(Some(origin), None);
        } else if self.attempt.has_given_up() {
            let holder = Holder::UNKNOWN;
            reporter.report_once(None, Some(&Error::Taken { holder }));
        } else if self.attempt.has_begun() {
            reporter.report_once(None, None);
        }
    }
}

pub(super) async fn respond<S, B, R>(
    keys: &KeySettings,
    layer: &InTransaction,
    running: &Running,
    inner: S,
    mut keyed: KeyedRequest<B>,
) -> Result<Result<Response<ResponseBody<R>>, S::Error>, Rejection>
where
    S: Service<Request<RequestBody<B>>, Response = Response<R>>,
{
    let (name, key) = (keyed.key.name().as_bytes(), &keyed.key.0);
    let reporter = Reporter::new(STORE, name, Some(TEMPLATE), &layer.observers);
    let reporter = running.reporter.get_or_init(|| Arc::new(reporter));
    // This also counts a handler that is dropped.
    let _report = DropGuard::new((), |()| running.report(reporter, key));

    keyed.trail.start(keyed.request.extensions_mut());
    let response = call(inner, keyed.request).await;
    if key.is_reused.load(Ordering::Relaxed) {
        return Err(keys.reject(RejectionReason::KeyReused));
    }
    if running.attempt.has_given_up() && !key.is_checked.load(Ordering::Relaxed) {
        return Err(keys.reject(RejectionReason::InProgress));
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
