//! Reports the errors of `lead` and `schedule`, whose futures often run in a task that nobody
//! awaits.

use std::fmt::Display;

use crate::api::locks::Request;
use crate::observers::standard_error::print_line;
use crate::state::observer_events::LockChange;
use crate::types::error::Error;

/// Tells the observers of an error. Prints it too, unless one of them logs.
pub(crate) fn report_failure(request: &Request, error: &dyn Display) {
    // The alternate form includes the causes of an `anyhow::Error`.
    let text = format!("{error:#}");
    let ops = request.handle.ops().ok();
    if !ops.is_some_and(|it| it.is_logged()) {
        let name = String::from_utf8_lossy(&request.name);
        print_line(&format!("the work under `{name}` has failed: {text}"));
    }
    if let Some(ops) = ops {
        let change = LockChange::WorkFailed(text.into());
        ops.report_once(&request.name, request.options.metric_name, change);
    }
}

/// Reports an error that ends a loop, unless the program has closed the client itself.
pub(crate) fn report_end(request: &Request, error: &Error) {
    if *error != Error::Closed {
        report_failure(request, error);
    }
}
