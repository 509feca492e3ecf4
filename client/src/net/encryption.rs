//! Adds TLS to the connections of a host of the step driver, if its settings ask for that.

use std::io;
use std::pin::Pin;
#[cfg(feature = "_tls")]
use std::sync::Arc;

#[cfg(feature = "_tls")]
use super::tls::Connector;
use crate::os::runtime::{Endpoint, Stream};
use crate::types::error::TlsError;

/// A [`Stream`] whose type is hidden.
pub trait AnyStream: Stream {
    /// See [`Stream::abort`].
    fn abort_boxed(self: Box<Self>);
}

impl<S: Stream> AnyStream for S {
    fn abort_boxed(self: Box<S>) {
        (*self).abort();
    }
}

/// An attempt to connect.
pub type Opening = Pin<Box<dyn Future<Output = io::Result<Box<dyn AnyStream>>> + Send>>;

/// How connections are encrypted.
#[derive(Debug)]
pub struct Encryption(#[cfg(feature = "_tls")] pub(crate) Option<Arc<Connector>>);

impl Encryption {
    /// Waits for `dial`, and makes the handshake.
    #[cfg_attr(not(feature = "_tls"), expect(unused_variables))]
    pub fn open<S: Stream>(
        &self,
        endpoint: &Endpoint,
        dial: impl Future<Output = io::Result<S>> + Send + 'static,
    ) -> Opening {
        #[cfg(feature = "_tls")]
        if let Some(connector) = &self.0 {
            return boxed(Arc::clone(connector).connect(endpoint.clone(), dial));
        }
        boxed(dial)
    }
}

/// Returns whether connecting fails again until a certificate or a setting changes.
pub fn is_tls_refusal(error: &io::Error) -> bool {
    matches!(TlsError::inside(error), Some(TlsError::Permanent { .. }))
}

fn boxed<S: Stream>(dial: impl Future<Output = io::Result<S>> + Send + 'static) -> Opening {
    Box::pin(async { Ok(Box::new(dial.await?) as Box<dyn AnyStream>) })
}
