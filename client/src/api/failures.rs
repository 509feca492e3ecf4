//! Reports the errors of `lead` and `schedule`, whose futures often run in a task that nobody
//! awaits.

use std::fmt::Display;
use std::io::{Write as _, stderr};

use crate::api::locks::Request;
use crate::state::observer_events::LockChange;
use crate::types::error::Error;

/// Tells the observers of an error. If the client has none, writes one line to standard error, as
/// Rust does for a panic in a spawned task.
pub(crate) fn report_failure(request: &Request, error: &dyn Display) {
    // The alternate form includes the causes of an `anyhow::Error`.
    let text = format!("{error:#}");
    let metric_name = request.options.metric_name;
    match request.handle.ops() {
        Ok(ops) if ops.has_observers() => {
            ops.report_once(
                &request.name,
                metric_name,
                LockChange::WorkFailed(text.into()),
            );
        }
        _ => {
            let name = String::from_utf8_lossy(&request.name);
            let line = format!("tenure: the work under `{name}` has failed: {text}");
            let line = line.replace(char::is_control, " ") + "\n";
            // `eprintln!` would panic on a closed pipe.
            let _ = stderr().write_all(line.as_bytes());
        }
    }
}

/// Reports an error that ends a loop, unless the program has closed the client itself.
pub(crate) fn report_end(request: &Request, error: &Error) {
    if *error != Error::Closed {
        report_failure(request, error);
    }
}
