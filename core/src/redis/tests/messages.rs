//! What an event loop prints, or returns with `?`.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::ToString as _;
use core::error::Error;

use crate::error::{ConnectionFault, Failure, ServerError};
use crate::lease::{Cause, Loss};
use crate::leases::ErrorReport;
use crate::redis::ConnectionEvent;
use crate::time::Tick;

#[test]
fn refused_login_is_shown_with_the_text_of_the_server() {
    let fault = ConnectionFault::Handshake(ServerError::NoAuth);
    let failure = Failure::Connection(fault);
    let text = Some("NOAUTH".into());
    let error: Box<dyn Error> = ErrorReport {
        failure,
        text: text.clone(),
    }
    .into();
    assert_eq!(error.to_string(), format!("{failure} (NOAUTH)"));

    let event = ConnectionEvent::ConnectFailed { fault, text };
    assert_eq!(event.to_string(), format!("{fault} (NOAUTH)"));
}

#[test]
fn loss_is_an_error_that_names_its_cause() {
    let loss = Loss {
        cause: Cause::Forced,
        stop_by: Tick::ZERO,
    };
    let error: Box<dyn Error> = loss.into();
    assert_eq!(
        error.to_string(),
        "the lock was lost: it was released by force"
    );
}
