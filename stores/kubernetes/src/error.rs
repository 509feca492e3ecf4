//! Explains the errors of the API server and of its connections, with the advice first.

use std::error::Error;
use std::{io, iter};

use http::StatusCode;
use kube_client::client::AuthError;
use tenure_client::StoreFault;
use tenure_client::engine::StoreError;
use tenure_client::internal::{dial, explain_tls_error};

/// Explains a reply that is an error.
pub(crate) fn of_status(status: StatusCode, message: &str) -> StoreError {
    let (fault, advice) = match status.as_u16() {
        401 => (
            StoreFault::Denied,
            "check the token or the certificate, which go only to https://",
        ),
        403 if message.contains("exceeded quota") => {
            (StoreFault::Full, "raise the namespace's quota for leases")
        }
        403 => (
            StoreFault::Denied,
            "check the namespace, and compare the account's permissions with the output of \
             `tenure schema --store kubernetes://`",
        ),
        404 if message.starts_with("namespaces ") => (
            StoreFault::WrongSettings,
            "check that the namespace and the cluster are those of your other clients",
        ),
        400 | 413 | 422 => (
            StoreFault::Unsupported,
            "let fewer requests wait for one lock, and check the cluster's admission rules",
        ),
        429 => (StoreFault::Busy, "check the load of the API server"),
        408 | 410 => (StoreFault::Io, "try again"),
        500.. => (StoreFault::Io, "check the API server and its etcd"),
        _ => return not_kubernetes(),
    };
    StoreError::advised(fault, advice, format!("{} {message}", status.as_u16()))
        .with_maybe_executed(status.is_server_error())
}

pub(crate) fn not_kubernetes() -> StoreError {
    let advice = "check the server in the kubeconfig";
    let text = "it does not reply like an API server";
    StoreError::advised(StoreFault::WrongSettings, advice, text).with_maybe_executed(true)
}

/// Explains why no request could be made with these settings.
pub(crate) fn of_settings(error: &(dyn Error + 'static), plugin: Option<&str>) -> StoreError {
    if let Some(refusal) = of_refused_thread(error) {
        return refusal;
    }
    let cause = causes(error).find_map(without_secrets);
    let cause = cause.unwrap_or_else(|| error.to_string());
    match plugin {
        Some(plugin) => of_plugin(plugin, &cause),
        None => StoreError::advised(StoreFault::WrongSettings, "check the kubeconfig", cause),
    }
}

pub(crate) fn of_refused_thread(error: &(dyn Error + 'static)) -> Option<StoreError> {
    let is_refused = |it: &io::Error| it.kind() == io::ErrorKind::WouldBlock;
    let is_refused = causes(error).any(|it| it.downcast_ref().is_some_and(is_refused));
    is_refused.then(|| StoreError::no_thread(error))
}

pub(crate) fn of_plugin(name: &str, cause: &str) -> StoreError {
    let advice = format!("check that the login plugin {name} works");
    StoreError::advised(StoreFault::WrongSettings, advice, cause)
}

/// Explains why a request got no reply.
pub(crate) fn of_connection(error: &(dyn Error + 'static), host: &str) -> StoreError {
    if let Some(cause) = causes(error).find_map(without_secrets) {
        return StoreError::advised(StoreFault::Io, "check the login plugin", cause);
    }
    if let Some(error) = causes(error).find_map(|it| dial::explain_error(it.downcast_ref()?)) {
        return error;
    }
    let cause = causes(error).last().unwrap_or(error);
    let (fault, advice) = match cause.downcast_ref::<rustls::Error>() {
        Some(error) => (
            explain_tls_error(error, host).fault,
            "check the certificates in the kubeconfig",
        ),
        None => (StoreFault::Io, "check that the API server is running"),
    };
    let kind = cause.downcast_ref().map(io::Error::kind);
    let is_untrusted = matches!(
        cause.downcast_ref(),
        Some(rustls::Error::InvalidCertificate(_))
    );
    StoreError::advised(fault, advice, format!("{host}: {cause}"))
        .with_maybe_executed(kind != Some(io::ErrorKind::ConnectionRefused) && !is_untrusted)
}

/// Returns whether the server was already closing the connection, and so has ignored the request.
///
/// An API server sends GOAWAY when it stops, after it has refused a login, and to spread its load.
/// It still answers the requests that it has read. In a race, hyper also returns this error after
/// it has sent only the headers. That changes nothing either, because each of our writes has a
/// body.
pub(crate) fn is_ignored_after_goaway(error: &(dyn Error + 'static)) -> bool {
    causes(error)
        .filter_map(|cause| cause.downcast_ref::<h2::Error>())
        .any(|it| it.is_go_away() && it.is_remote() && it.reason() == Some(h2::Reason::NO_ERROR))
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    iter::successors(Some(error), |cause| {
        // An I/O error leaves the error inside it out of its sources.
        let inner = cause.downcast_ref().and_then(io::Error::get_ref);
        inner.map_or_else(|| (*cause).source(), |inner| Some(inner))
    })
}

/// Describes an error whose own text would quote the output of a login plugin, or the URL of a
/// proxy. Returns `None` for other errors.
fn without_secrets(error: &(dyn Error + 'static)) -> Option<String> {
    if let Some(kube_client::Error::ProxyProtocolUnsupported { .. }) = error.downcast_ref() {
        return Some("the URL of the proxy must begin with http, https or socks5".into());
    }
    match error.downcast_ref()? {
        AuthError::AuthExecRun { out, .. } => {
            let said = String::from_utf8_lossy(&out.stderr);
            Some(format!(
                "it has failed with {}: {}",
                out.status,
                said.trim()
            ))
        }
        AuthError::ParseTokenKey(_) | AuthError::AuthExec(_) => {
            Some("its output cannot be used".into())
        }
        _ => None,
    }
}

/// For an error of a read, or before the write itself.
pub(crate) fn not_executed(error: StoreError) -> StoreError {
    error.with_maybe_executed(false)
}
