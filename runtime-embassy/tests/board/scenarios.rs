//! The conformance scenarios that apply to this crate. The originals are written for the API of
//! `tenure-client`, which needs the standard library. A test has the name of its original, if there
//! is one, without the rule. Its comment names the other scenarios that it covers.
//!
//! | scenarios that do not apply | why |
//! |---|---|
//! | `sessions`, and what a store lacks | Redis has only leases, and all kinds of them |
//! | `once`, several locks in one request, health, events | these are layers of `tenure-client` |
//! | `operator`, and others that inspect or force | there are no queries; being forced is tested |
//! | closing, draining, handles, other threads | guards borrow the client, and are not `Send` |
//! | `renew_now`, `abandon`, who took a lost lock | a guard has none of these |

mod cancelling;
mod holding;
mod kinds;
mod loss;
mod network;
mod requests;
mod server;
