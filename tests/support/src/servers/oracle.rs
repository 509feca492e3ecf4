//! Starts a stand-in for Oracle, or uses the real server that `TENURE_TEST_ORACLE` names.

use std::env;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::ops::Deref;
use std::path::Path;

use super::stand_in;
use crate::process::Process;
use crate::wait::LONG;
use crate::{eventually, free_address};

/// Holds a URL of the form `oracle://user:password@host:port/service`. The user needs the right to
/// execute `DBMS_LOCK`.
const VARIABLE: &str = "TENURE_TEST_ORACLE";

/// A server. The methods that cause faults or look inside panic on a real one.
///
/// [`Process::ask`] runs a command of the class `Control` in the stand-in's script.
pub struct Oracle {
    url: String,
    stand_in: Option<Process>,
}

impl Oracle {
    /// Returns the real server if the environment names one, and otherwise starts a stand-in. All
    /// tests share the real server, so each needs names of its own.
    pub fn start() -> Oracle {
        match env::var(VARIABLE) {
            Ok(url) if !url.is_empty() => Oracle {
                url,
                stand_in: None,
            },
            _ => Oracle::start_stand_in(),
        }
    }

    /// Starts a stand-in, even if the environment names a real server.
    pub fn start_stand_in() -> Oracle {
        Oracle::start_with(&[])
    }

    /// Starts a stand-in that speaks only TLS. Both files are in PEM format.
    pub fn start_stand_in_with_tls(certificate: &Path, key: &Path) -> Oracle {
        Oracle::start_with(&[certificate, key].map(|it| it.to_str().unwrap()))
    }

    fn start_with(tls_files: &[&str]) -> Oracle {
        let port = free_address().port().to_string();
        let process = stand_in::start("oracle.py", &[&[&*port], tls_files].concat());
        Oracle {
            url: format!("oracle://tenure:secret@127.0.0.1:{port}/FREEPDB1"),
            stand_in: Some(process),
        }
    }

    /// Returns whether the server is a stand-in.
    pub fn is_stand_in(&self) -> bool {
        self.stand_in.is_some()
    }

    /// Returns the URL. That of a stand-in has no parameters.
    pub fn url(&self) -> String {
        self.url.clone()
    }

    /// Returns the URL for a relay on this loopback port.
    pub fn url_at(&self, port: u16) -> String {
        let host = format!("@{}/", self.host_and_port());
        self.url.replace(&host, &format!("@127.0.0.1:{port}/"))
    }

    /// Returns the address to which a relay must forward.
    pub fn address(&self) -> SocketAddr {
        let mut addresses = self.host_and_port().to_socket_addrs().unwrap();
        addresses.next().unwrap()
    }

    /// Returns the port.
    pub fn port(&self) -> u16 {
        self.address().port()
    }

    fn host_and_port(&self) -> &str {
        let (_, rest) = self.url.split_once('@').expect("the URL has a user");
        rest.split_once('/').expect("the URL has a service").0
    }

    /// Ends all sessions and closes their connections.
    pub fn end_sessions(&self) {
        self.ask("end_sessions");
    }

    /// Returns the number of `sessions` or `waiters`, or of all `allocations`, `requests` or
    /// implicit `commits` so far.
    pub fn count(&self, what: &str) -> usize {
        self.ask(&format!("count {what}")).parse().unwrap()
    }

    /// Waits until a [`count`](Oracle::count) meets a condition.
    pub fn wait_for_count(&self, what: &str, condition: impl Fn(usize) -> bool) {
        let is_met = eventually(2 * LONG, || condition(self.count(what)));
        assert!(is_met, "{} {what}", self.count(what));
    }
}

impl Deref for Oracle {
    type Target = Process;

    fn deref(&self) -> &Process {
        self.stand_in.as_ref().expect("this needs a stand-in")
    }
}
