//! Reads the body of a refused request. Otherwise, the server closes the connection while a proxy
//! still sends, and the proxy reports an error instead of the refusal.

use std::any::Any;
use std::pin::pin;
use std::time::Duration;

use http::Version;
use http::header::EXPECT;
use http::request::Parts;
use http_body::Body;
use http_body_util::BodyExt;

use crate::relay::yield_now;
use crate::spawn::Spawner;

/// A proxy needs only enough time to notice the response.
const MAX_TIME: Duration = Duration::from_secs(1);

/// Discards a body in the background, so that the refusal is not late.
pub(crate) fn discard(head: &Parts, body: impl Body + Send + 'static) {
    // HTTP/2 ends only the stream. A client that expects `100 Continue` has sent nothing.
    if body.is_end_stream() || head.version > Version::HTTP_11 || head.headers.contains_key(EXPECT)
    {
        return;
    }
    Spawner::current().spawn_for(MAX_TIME, async move {
        let mut body = pin!(body);
        while body.frame().await.is_some_and(|frame| frame.is_ok()) {
            // A body that is always ready would hide the end of the time.
            yield_now().await;
        }
    });
}

/// Discards a body of hyper or axum. With a bound on `B`, no service for `Request<()>` would compile.
pub(crate) fn discard_known<B: 'static>(head: &Parts, body: B) {
    fn discard_as<B: Body + Send + 'static>(head: &Parts, body: &mut dyn Any) {
        if let Some(body) = body.downcast_mut::<Option<B>>().and_then(Option::take) {
            discard(head, body);
        }
    }

    let body = &mut Some(body);
    discard_as::<hyper::body::Incoming>(head, body);
    #[cfg(feature = "axum")]
    discard_as::<axum::body::Body>(head, body);
    #[cfg(feature = "axum-07")]
    discard_as::<axum_07::body::Body>(head, body);
}
