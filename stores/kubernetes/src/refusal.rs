//! Finds out why a request was refused, and repeats it if that can help.

use http::StatusCode;
use tenure_client::StoreFault;
use tenure_client::engine::StoreError;

use crate::api::Api;

/// The likely reason why a request has failed.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Cause {
    /// The error itself is the reason.
    AsReported,
    /// The server is not ready. While it starts, it knows nobody's rights.
    NotReady,
    /// The client and the server do not accept each other, even with new credentials.
    LoginRefused,
}

/// Makes a request. Repeats it at most once, and only if it was certainly not executed.
pub(crate) async fn insist<T, F>(api: &Api, request: impl Fn() -> F) -> Result<T, StoreError>
where
    F: Future<Output = Result<T, StoreError>>,
{
    insist_with_cause(api, request)
        .await
        .map_err(|(_, error)| error)
}

/// Like [`insist`], and says why the request has failed.
pub(crate) async fn insist_with_cause<T, F>(
    api: &Api,
    request: impl Fn() -> F,
) -> Result<T, (Cause, StoreError)>
where
    F: Future<Output = Result<T, StoreError>>,
{
    let logins = &api.login.logins;
    let mut result = attempt(api, request).await;
    match &mut result {
        Ok(_) => logins.handle_accepted_request(),
        Err((cause, error)) if *cause == Cause::AsReported || error.fault.is_temporary() => {}
        Err((cause, error)) => {
            let is_starting = *cause == Cause::NotReady;
            if logins.handle_refused_request(is_starting) {
                let advice = if is_starting {
                    "wait until the API server is ready"
                } else {
                    "try again"
                };
                error.fault = StoreFault::Busy;
                error.advice = Some(match &error.advice {
                    Some(other) => format!("{advice}, or {other}"),
                    None => advice.to_owned(),
                });
            }
        }
    }
    result
}

async fn attempt<T, F>(api: &Api, request: impl Fn() -> F) -> Result<T, (Cause, StoreError)>
where
    F: Future<Output = Result<T, StoreError>>,
{
    let transport = api.transport();
    let refused_logins = api.refused_logins();
    let refusal = match request().await {
        Err(error) if is_refusal(&error) => error,
        result => return result.map_err(|error| (Cause::AsReported, error)),
    };
    // A proxy may answer the question for readiness without a look at the credentials.
    let needs_login = api.refused_logins() != refused_logins;
    let cause = match api.readiness().await {
        // It may have become ready just now.
        Ok(StatusCode::OK) if !needs_login => Cause::AsReported,
        Ok(status) if matches!(status.as_u16(), 403 | 429 | 500..) => {
            if !needs_login {
                return Err((Cause::NotReady, refusal));
            }
            Cause::NotReady
        }
        Err(error) if error.fault.is_temporary() && !needs_login => {
            return Err((Cause::AsReported, error));
        }
        _ => Cause::LoginRefused,
    };
    if cause != Cause::AsReported
        && let Err(mut error) = api.log_in_again(&transport).await
    {
        if !error.fault.is_temporary() && api.login.logins.has_logged_in() {
            // Probably, a login plugin lacks the network.
            error = error.with_fault(StoreFault::Io).with_maybe_executed(false);
        }
        return Err((Cause::AsReported, error));
    }
    request().await.map_err(|error| (cause, error))
}

fn is_refusal(error: &StoreError) -> bool {
    matches!(error.fault, StoreFault::Denied | StoreFault::WrongSettings) && !error.maybe_executed
}
