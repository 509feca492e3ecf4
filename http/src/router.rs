//! What the router of axum has recorded in a request. Each version of axum has types of its own for
//! that.

use http::Uri;
use http::request::Parts;

/// Whether a version of axum is enabled.
pub(crate) const IS_SUPPORTED: bool = cfg!(any(feature = "axum", feature = "axum-07"));

/// Why a request has no path parameters.
#[cfg_attr(not(any(feature = "axum", feature = "axum-07")), allow(dead_code))]
pub(crate) enum NoParameters {
    /// The request has passed no router of an enabled version.
    NoRouter,
    Malformed,
}

/// Returns the values of the path parameters with this name. The router has already decoded them.
#[allow(unused_variables, reason = "without axum")]
pub(crate) fn path_values(parts: &mut Parts, name: &str) -> Result<Vec<String>, NoParameters> {
    #[allow(unused_macros, reason = "without axum")]
    macro_rules! ask {
        ($axum:ident) => {{
            use std::task::{Context, Poll, Waker};

            use $axum::extract::rejection::RawPathParamsRejection;
            use $axum::extract::{FromRequestParts, RawPathParams};

            // Only this extractor can read the parameters. It is async, but never waits.
            let extracting = std::pin::pin!(RawPathParams::from_request_parts(parts, &()));
            match extracting.poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(Ok(parameters)) => {
                    let values = parameters.iter().filter(|(key, _)| *key == name);
                    return Ok(values.map(|(_, value)| value.into()).collect());
                }
                Poll::Ready(Err(RawPathParamsRejection::InvalidUtf8InPathParam(_))) => {
                    return Err(NoParameters::Malformed);
                }
                _ => {}
            }
        }};
    }
    #[cfg(feature = "axum")]
    ask!(axum);
    #[cfg(feature = "axum-07")]
    ask!(axum_07);
    Err(NoParameters::NoRouter)
}

/// Returns the URI with the start of its path, which a nested router removes.
pub(crate) fn whole_uri(parts: &Parts) -> &Uri {
    #[cfg(feature = "axum")]
    if let Some(axum::extract::OriginalUri(uri)) = parts.extensions.get() {
        return uri;
    }
    #[cfg(feature = "axum-07")]
    if let Some(axum_07::extract::OriginalUri(uri)) = parts.extensions.get() {
        return uri;
    }
    &parts.uri
}
