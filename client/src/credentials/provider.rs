//! The user's function that returns credentials.

use std::future::{Future, poll_fn};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use futures_channel::oneshot;
use futures_util::future::BoxFuture;

use super::value::Credentials;
use crate::types::debug::opaque_debug;

/// Limits the threads that a hanging provider can tie up, because a thread cannot be cancelled.
const MAX_THREADS: usize = 16;
/// The message of a panic is left out, because it can contain the secret.
const PANICKED: &str = "the provider has panicked";

pub(crate) type Answer = Result<Credentials, Box<dyn std::error::Error + Send + Sync>>;

#[derive(Clone)]
pub(crate) struct Provider {
    provide: Arc<dyn Fn() -> BoxFuture<'static, Answer> + Send + Sync>,
    /// Whether each call runs on a thread of its own, and so cannot be cancelled.
    pub(super) has_own_threads: bool,
}

opaque_debug! { Provider }

impl Provider {
    pub(crate) fn new<F: Future<Output = Answer> + Send + 'static>(
        provide: impl Fn() -> F + Send + Sync + 'static,
    ) -> Provider {
        Provider {
            provide: Arc::new(move || Box::pin(provide())),
            has_own_threads: false,
        }
    }

    pub(crate) fn blocking(provide: impl Fn() -> Answer + Send + Sync + 'static) -> Provider {
        let provide = Arc::new(provide);
        let provider = Provider::new(move || {
            let has_room = Arc::strong_count(&provide) <= MAX_THREADS;
            let provide = Arc::clone(&provide);
            async move {
                if !has_room {
                    return Err("earlier calls of the provider have not returned".into());
                }
                let (sender, answer) = oneshot::channel();
                let thread = std::thread::Builder::new().name("tenure-login".into());
                thread.spawn(move || drop(sender.send(provide())))?;
                answer.await.map_err(|_| PANICKED)?
            }
        });
        Provider {
            has_own_threads: true,
            ..provider
        }
    }

    /// Calls the function. A panic becomes an error.
    pub(crate) async fn call(&self) -> Result<Credentials, String> {
        let mut call = pin!(async { (self.provide)().await.map_err(|error| error.to_string()) });
        poll_fn(|cx| {
            catch_unwind(AssertUnwindSafe(|| call.as_mut().poll(cx)))
                .unwrap_or_else(|_| Poll::Ready(Err(PANICKED.to_owned())))
        })
        .await
    }
}
