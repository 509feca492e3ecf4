//! The body that the layers pass on. It can keep a lock until it ends.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::{BodyExt, Limited};
use pin_project_lite::pin_project;

use crate::guard::ResponseGuard;
use crate::relay::{BoxError, Receiver};

/// The body of a request behind an [`IdempotencyLayer`](crate::IdempotencyLayer), which may have
/// read it into memory.
pub type RequestBody<B> = ResponseBody<B>;

pin_project! {
    /// The body of a response from a service with a [`LockLayer`](crate::LockLayer) or an
    /// [`IdempotencyLayer`](crate::IdempotencyLayer).
    ///
    /// It forwards the body of the inner service, and releases the lock when that body has ended or
    /// is dropped. If the lock is lost before, it ends with an error, so that the client sees an
    /// incomplete response.
    #[derive(Debug)]
    pub struct ResponseBody<B> {
        // `None` for a body in memory, and after the end.
        #[pin]
        body: Option<B>,
        // The data of a body in memory, and the trailers or the error that follow it.
        data: Option<Bytes>,
        end: Option<Box<Result<Frame<Bytes>, BoxError>>>,
        // The frames of a body that a task reads.
        relay: Option<Receiver>,
        // Dropped after the body, which may own things that the lock protects.
        guard: Option<ResponseGuard>,
    }
}

impl<B> ResponseBody<B> {
    pub(crate) fn new(body: B, guard: Option<ResponseGuard>) -> ResponseBody<B> {
        ResponseBody {
            body: Some(body),
            data: None,
            end: None,
            relay: None,
            guard,
        }
    }

    pub(crate) fn full(data: Bytes) -> ResponseBody<B> {
        ResponseBody {
            body: None,
            data: Some(data).filter(|data| !data.is_empty()),
            end: None,
            relay: None,
            guard: None,
        }
    }

    pub(crate) fn relayed(relay: Receiver) -> ResponseBody<B> {
        let mut body = ResponseBody::full(Bytes::new());
        body.relay = Some(relay);
        body
    }

    pub(crate) fn failed(error: BoxError) -> ResponseBody<B> {
        let mut body = ResponseBody::full(Bytes::new());
        body.end = Some(Box::new(Err(error)));
        body
    }

    /// Reads a body of at most `limit` bytes into memory. Returns its data, and a body that repeats
    /// it.
    pub(crate) async fn read(
        body: impl Body<Data = Bytes, Error: Into<BoxError>>,
        limit: usize,
    ) -> Result<(Bytes, ResponseBody<B>), BoxError> {
        let collected = Limited::new(body, limit).collect().await?;
        let trailers = collected.trailers().cloned();
        let data = collected.to_bytes();
        let mut body = ResponseBody::full(data.clone());
        body.end = trailers.map(|trailers| Box::new(Ok(Frame::trailers(trailers))));
        Ok((data, body))
    }
}

impl<B> Body for ResponseBody<B>
where
    B: Body<Data = Bytes, Error: Into<BoxError>>,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let mut this = self.project();
        if let Some(data) = this.data.take() {
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        if let Some(relay) = this.relay {
            let frame = ready!(relay.poll_frame(cx));
            if !matches!(frame, Some(Ok(_))) {
                *this.relay = None;
            }
            return Poll::Ready(frame);
        }
        let Some(mut body) = this.body.as_mut().as_pin_mut() else {
            return Poll::Ready(this.end.take().map(|end| *end));
        };
        let mut poll = |cx: &mut Context<'_>| body.as_mut().poll_frame(cx).map_err(Into::into);
        let frame = match this.guard {
            Some(guard) => ready!(guard.poll_work(&mut [], cx, poll))
                .unwrap_or_else(|error| Some(Err(error.into()))),
            None => ready!(poll(cx)),
        };
        // The server may not poll again once the body reports its end.
        if !matches!(frame, Some(Ok(_))) || body.is_end_stream() {
            this.body.set(None);
            *this.guard = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.data.is_none()
            && self.end.is_none()
            && self.relay.is_none()
            && self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        match (&self.data, &self.body) {
            (Some(data), _) => SizeHint::with_exact(data.len() as u64),
            (None, Some(body)) => body.size_hint(),
            // A server does not poll an empty body, and would miss the error.
            (None, None) if self.end.is_some() => SizeHint::default(),
            (None, None) => {
                (self.relay.as_ref()).map_or(SizeHint::with_exact(0), Receiver::size_hint)
            }
        }
    }
}
