//! Passes a body from a task to the server, so that the task can continue without its client.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_channel::mpsc;
use futures_util::Stream;
use http_body::{Body, Frame, SizeHint};

/// The error of [`ResponseBody`].
pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A frame, an error, or the end of a body.
type Next = Option<Result<Frame<Bytes>, BoxError>>;

/// Creates a relay for a body of this size, if that is known. It buffers one frame.
pub(crate) fn relay(size: Option<u64>) -> (Sender, Receiver) {
    let (sender, frames) = mpsc::channel(0);
    (Sender(sender), Receiver { frames, size })
}

pub(crate) struct Sender(mpsc::Sender<Next>);

impl Sender {
    /// Reads a body to its end, even without a receiver. Returns that end instead of sending it:
    /// the last frame, an error or `None`. The caller records the outcome and then calls `finish`,
    /// so that the client sees no complete response before that.
    pub(crate) async fn forward<B>(&mut self, body: B) -> Next
    where
        B: Body<Data = Bytes, Error: Into<BoxError>>,
    {
        let mut body = pin!(body);
        loop {
            let next: Next = poll_fn(|cx| body.as_mut().poll_frame(cx).map_err(Into::into)).await;
            if !matches!(&next, Some(Ok(frame)) if frame.is_data()) || body.is_end_stream() {
                return next;
            }
            self.send(next).await;
        }
    }

    pub(crate) async fn finish(mut self, end: Next) {
        self.send(end).await;
        self.send(None).await;
    }

    async fn send(&mut self, next: Next) {
        let ready = poll_fn(|cx| self.0.poll_ready(cx)).await;
        if ready.and_then(|()| self.0.start_send(next)).is_err() {
            // Without a receiver, a body that is always ready would block the thread.
            yield_now().await;
        }
    }
}

pub(crate) async fn yield_now() {
    let mut has_yielded = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[derive(Debug)]
pub(crate) struct Receiver {
    frames: mpsc::Receiver<Next>,
    /// How many bytes are left.
    size: Option<u64>,
}

impl Receiver {
    pub(crate) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Next> {
        let next = ready!(Pin::new(&mut self.frames).poll_next(cx));
        let next = next.unwrap_or_else(|| Some(Err("the task of the body was dropped".into())));
        if let (Some(Ok(frame)), Some(size)) = (&next, &mut self.size) {
            *size = size.saturating_sub(frame.data_ref().map_or(0, Bytes::len) as u64);
        }
        Poll::Ready(next)
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        self.size.map_or_default(SizeHint::with_exact)
    }
}
