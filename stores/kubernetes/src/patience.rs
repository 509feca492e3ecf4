//! Decides for how long a refusal counts as temporary. Performs no I/O, and reads no clock.

use std::time::Duration;

use tenure_client::StoreFault;
use tenure_client::engine::StoreError;
use tenure_core::time::Tick;

/// For how long a server that is not ready may refuse requests.
const TIME_TO_START: Duration = Duration::from_secs(30);
/// For how long a login that has worked may be refused. Its replacement can be on its way.
const TIME_FOR_LOGIN: Duration = Duration::from_secs(15);

/// The likely reason why a request has failed.
#[derive(Clone, Copy)]
pub(crate) enum Cause {
    /// The error itself is the reason.
    AsReported,
    /// The server is not ready. While it starts, it knows nobody's rights.
    NotReady,
    /// The client and the server do not accept each other, even with new credentials.
    LoginRefused,
    /// No new credentials could be fetched.
    NoCredentials,
}

/// What the earlier requests of a client say about the next refusal.
#[derive(Default)]
pub(crate) struct Patience {
    has_worked: bool,
    refused_since: Option<Tick>,
}

impl Patience {
    pub(crate) fn handle_success(&mut self) {
        (self.has_worked, self.refused_since) = (true, None);
    }

    /// Returns whether the last refusal had nothing to do with the request.
    pub(crate) fn is_shut_out(&self) -> bool {
        self.refused_since.is_some()
    }

    /// Returns the error to report.
    pub(crate) fn handle_error(
        &mut self,
        now: Tick,
        cause: Cause,
        error: StoreError,
    ) -> StoreError {
        let since = self.refused_since.take().unwrap_or(now);
        let (limit, advice) = match cause {
            _ if error.fault.is_temporary() => return error,
            Cause::NotReady => (TIME_TO_START, "wait until the API server is ready"),
            Cause::LoginRefused if self.has_worked => (TIME_FOR_LOGIN, "try again"),
            // Probably, a login plugin lacks the network.
            Cause::NoCredentials if self.has_worked => {
                return StoreError::new(StoreFault::Io, error.text);
            }
            _ => return error,
        };
        self.refused_since = Some(since);
        if now.saturating_since(since) >= limit {
            return error;
        }
        StoreError {
            fault: StoreFault::Busy,
            text: format!("{advice}, or {}", error.text),
            ..error
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(patience: &mut Patience, cause: Cause, seconds: [u64; 3]) -> [StoreFault; 3] {
        seconds.map(|at| {
            let error = StoreError::new(StoreFault::Denied, "");
            let now = Tick::ZERO + Duration::from_secs(at);
            patience.handle_error(now, cause, error).fault
        })
    }

    #[test]
    fn refusal_is_temporary_only_for_a_while_and_never_an_io_error() {
        use StoreFault::{Busy, Denied};
        let it = &mut Patience::default();
        assert_eq!(faults(it, Cause::LoginRefused, [0, 1, 2]), [Denied; 3]);
        assert_eq!(
            faults(it, Cause::NotReady, [10, 39, 40]),
            [Busy, Busy, Denied]
        );
        it.handle_success();
        assert_eq!(faults(it, Cause::AsReported, [41, 42, 43]), [Denied; 3]);
        assert_eq!(
            faults(it, Cause::LoginRefused, [50, 64, 65]),
            [Busy, Busy, Denied]
        );
    }
}
