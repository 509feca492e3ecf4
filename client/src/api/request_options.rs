//! The methods that set the options of a request. They are apart, so that rustdoc lists the verbs
//! first.

use std::time::Duration;

use tenure_core::config::Wait;

use crate::api::lock_set::RequestAll;
use crate::api::locks::Request;
#[cfg(doc)]
use crate::types::options::LockOptions;

impl Request {
    crate::request_options!(options);
}

impl RequestAll {
    crate::request_options!(options);
}
