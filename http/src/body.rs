//! The body of a response, which keeps the lock until it ends.

use std::error::Error as StdError;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use pin_project_lite::pin_project;

use crate::guard::ResponseGuard;

/// The error of [`ResponseBody`].
pub(crate) type BoxError = Box<dyn StdError + Send + Sync>;

pin_project! {
    /// The body of a response from a service with a [`LockLayer`](crate::LockLayer).
    ///
    /// It forwards the body of the inner service, and releases the lock when that body has ended or is dropped. If the lock is lost
    /// before, it ends with an error, so that the client sees an incomplete response.
    #[derive(Debug)]
    pub struct ResponseBody<B> {
        // `None` for a refusal, and after the end.
        #[pin]
        body: Option<B>,
        refusal: Option<Bytes>,
        // Dropped after the body, which may own things that the lock protects.
        guard: Option<ResponseGuard>,
    }
}

impl<B> ResponseBody<B> {
    pub(crate) fn new(body: B, guard: Option<ResponseGuard>) -> ResponseBody<B> {
        ResponseBody {
            body: Some(body),
            refusal: None,
            guard,
        }
    }

    pub(crate) fn refusal(text: Bytes) -> ResponseBody<B> {
        ResponseBody {
            body: None,
            refusal: Some(text).filter(|text| !text.is_empty()),
            guard: None,
        }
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
        if let Some(text) = this.refusal.take() {
            return Poll::Ready(Some(Ok(Frame::data(text))));
        }
        let Some(mut body) = this.body.as_mut().as_pin_mut() else {
            return Poll::Ready(None);
        };
        let lost = this.guard.as_mut().map(|guard| guard.poll_lost(cx));
        let frame = match lost {
            Some(Poll::Ready(error)) => Some(Err(error.into())),
            _ => ready!(body.as_mut().poll_frame(cx)).map(|frame| frame.map_err(Into::into)),
        };
        // The server may not poll again once the body reports its end.
        if !matches!(frame, Some(Ok(_))) || body.is_end_stream() {
            this.body.set(None);
            *this.guard = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.refusal.is_none() && self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        match (&self.refusal, &self.body) {
            (Some(text), _) => SizeHint::with_exact(text.len() as u64),
            (None, Some(body)) => body.size_hint(),
            (None, None) => SizeHint::with_exact(0),
        }
    }
}
