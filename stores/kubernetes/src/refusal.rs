//! Finds out why a request was refused, and repeats it if that can help.

use http::StatusCode;
use tenure_client::StoreFault;
use tenure_client::engine::StoreError;

use crate::api::{Api, locked};
use crate::patience::Cause;

/// Makes a request. Repeats it at most once, and only if it was certainly not executed.
pub(crate) async fn insist<T, F>(api: &Api, request: impl Fn() -> F) -> Result<T, StoreError>
where
    F: Future<Output = Result<T, StoreError>>,
{
    let result = attempt(api, request).await;
    let mut patience = locked(&api.login.patience);
    result
        .inspect(|_| patience.handle_success())
        .map_err(|(cause, error)| patience.handle_error(api.now().tick, cause, error))
}

async fn attempt<T, F>(api: &Api, request: impl Fn() -> F) -> Result<T, (Cause, StoreError)>
where
    F: Future<Output = Result<T, StoreError>>,
{
    let (transport, refused_logins) = (api.transport(), api.refused_logins());
    let refusal = match request().await {
        Err(error) if is_refusal(&error) => error,
        result => return result.map_err(|error| (Cause::AsReported, error)),
    };
    // A proxy may answer the question for readiness without a look at the credentials.
    let needs_login = api.refused_logins() != refused_logins;
    let cause = match api.readiness().await {
        // It may have become ready just now.
        Ok(StatusCode::OK) if !needs_login => Cause::AsReported,
        Ok(status) if matches!(status.as_u16(), 403 | 429 | 500..) => match needs_login {
            true => Cause::NotReady,
            false => return Err((Cause::NotReady, refusal)),
        },
        Err(error) if error.fault.is_temporary() && !needs_login => {
            return Err((Cause::AsReported, error));
        }
        _ => Cause::LoginRefused,
    };
    if !matches!(cause, Cause::AsReported) {
        let result = api.log_in_again(&transport).await;
        result.map_err(|error| (Cause::NoCredentials, error))?;
    }
    request().await.map_err(|error| (cause, error))
}

fn is_refusal(error: &StoreError) -> bool {
    matches!(error.fault, StoreFault::Denied | StoreFault::WrongSettings) && !error.maybe_executed
}
