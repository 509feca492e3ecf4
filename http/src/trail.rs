//! Tells an [`IdempotencyLayer`](crate::IdempotencyLayer) whether a response comes from the handler
//! or from a layer before it.
//!
//! Middleware between the layers can replace the response, so a refusal is noted in the request. It
//! can also replace the request, so the response is marked too. And it can send one request several
//! times, so each of these *passes* is counted.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use http::response::Parts;
use http::{Extensions, Response, StatusCode};

use crate::on_retry::OnRetry;
use crate::refusal::Refusals;
use crate::rejection::{Rejection, RejectionReason};

/// What has happened to a request inside its `IdempotencyLayer`. It is an extension of the request.
#[derive(Clone)]
pub(crate) struct Trail {
    state: Arc<Mutex<State>>,
    /// Whether the pass that carries this has met another layer.
    has_met_layer: Arc<AtomicBool>,
}

struct State {
    /// The passes that have reached the handler, or still can.
    open_passes: usize,
    /// Why a layer has last refused to start its handler.
    refused: Option<RejectionReason>,
    /// Why a layer has ended the handler that has last started.
    ended: Option<RejectionReason>,
}

/// Marks a response that comes from a layer. It is an extension of the response.
#[derive(Clone, Copy)]
struct Refused(RejectionReason);

impl Trail {
    /// Call this first in a layer. Returns `None` outside of an `IdempotencyLayer`.
    pub(crate) fn enter(request: &Extensions) -> Option<Trail> {
        let trail = request.get::<Trail>()?;
        // The first pass was counted when the outer layer started it.
        if trail.has_met_layer.swap(true, Ordering::Relaxed) {
            trail.state().open_passes += 1;
        }
        Some(trail.clone())
    }

    /// Creates the trail of an outermost `IdempotencyLayer`.
    pub(crate) fn new() -> Trail {
        let state = State {
            open_passes: 1,
            refused: None,
            ended: None,
        };
        Trail {
            state: Arc::new(state.into()),
            has_met_layer: Arc::default(),
        }
    }

    /// Call this when a layer starts its handler.
    pub(crate) fn start(&self, request: &mut Extensions) {
        self.state().ended = None;
        request.insert(Trail {
            state: Arc::clone(&self.state),
            has_met_layer: Arc::default(),
        });
    }

    /// Returns why the inner service has given no response of the handler. `head` is `None` after
    /// an error.
    pub(crate) fn refusal(&self, head: Option<&Parts>) -> Option<RejectionReason> {
        let state = self.state();
        let marked = head.and_then(|head| head.extensions.get().map(|&Refused(reason)| reason));
        // After a refusal, a middleware can do the work in another way, such as with a queue.
        let reports_effect = |head: &Parts| {
            matches!(head.status, StatusCode::CREATED | StatusCode::ACCEPTED)
                || head.extensions.get() == Some(&OnRetry::Replay)
        };
        match state.refused {
            _ if marked.is_none() && head.is_some_and(reports_effect) => None,
            _ if state.ended.is_some() => state.ended,
            Some(reason) if state.open_passes == 0 => Some(reason),
            // Another pass may have had its effect, but its response is gone.
            Some(_) => marked.map(|_| RejectionReason::Lost),
            None => marked,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the response for a rejection, and tells the outer layers of it.
pub(crate) fn refuse(
    refusals: &Refusals,
    trail: Option<&Trail>,
    rejection: &Rejection,
) -> Response<Bytes> {
    use RejectionReason::{HandlerFailed, Lost, TimeLimit};

    if let Some(mut state) = trail.map(Trail::state) {
        if let HandlerFailed | Lost | TimeLimit = rejection.reason {
            state.ended = Some(rejection.reason);
        } else {
            state.refused = Some(rejection.reason);
            // A layer can refuse a pass that an inner one has refused already.
            state.open_passes = state.open_passes.saturating_sub(1);
        }
    }
    let mut response = refusals.response(rejection);
    response.extensions_mut().insert(Refused(rejection.reason));
    response
}
