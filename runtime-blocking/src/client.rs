//! What the handles of a client share, and how a thread waits for a reply.

use std::fmt;
use std::future::Future;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use tenure_client::runtime::{Driver, OwnerProcess};
use tenure_client::{Config, Error, Reason};

use crate::connection::Connection;
use crate::driver_thread::{self, DriverThread};
use crate::parker;
#[cfg(unix)]
use crate::reader::Reader;
use crate::runtime::BlockingRuntime;

/// One client, shared by its handles.
pub(crate) struct SharedClient {
    /// The process that created the client.
    owner: OwnerProcess,
    /// The driver's thread. Empty if another runtime drives the client.
    driver_thread: Weak<DriverThread>,
    #[cfg(unix)]
    reader: Option<Reader>,
}

impl SharedClient {
    /// Creates a client and starts its driver's thread.
    pub(crate) fn start(
        config: &Config,
        open: impl FnOnce(BlockingRuntime, &Config) -> Result<(tenure_client::Locks, Driver), Error>,
    ) -> Result<(tenure_client::Locks, Arc<SharedClient>), Error> {
        let (driver_thread, poller) =
            DriverThread::new().map_err(|error| missing("sockets to wait on", &error))?;
        let connection = Connection::new(&driver_thread);
        let (locks, driver) = open(BlockingRuntime(Arc::clone(&connection)), config)?;
        let client = SharedClient {
            owner: OwnerProcess::current(),
            driver_thread: Arc::downgrade(&driver_thread),
            #[cfg(unix)]
            reader: config
                .endpoint()
                .map(|_| Reader::new(driver.blocking_reader(), &connection)),
        };
        driver_thread::spawn(driver, Arc::clone(&driver_thread), connection, poller)
            .map_err(|error| missing("thread", &error))?;
        Ok((locks, Arc::new(client)))
    }

    /// Creates a client that another runtime drives.
    pub(crate) fn driven_elsewhere() -> Arc<SharedClient> {
        Arc::new(SharedClient {
            owner: OwnerProcess::current(),
            driver_thread: Weak::new(),
            #[cfg(unix)]
            reader: None,
        })
    }

    /// Checks whether this thread may wait. Every method that waits calls this first, before it
    /// locks a mutex.
    pub(crate) fn check_may_wait(&self) -> Result<(), Error> {
        if self.is_forked() {
            let process = self.owner.id();
            return Err(Error::Forked { process });
        }
        if driver_thread::on_driver_thread() {
            return Err(Error::Misconfigured(Reason::Input(
                "a callback on the driver's thread would wait for itself: let another thread do it"
                    .into(),
            )));
        }
        Ok(())
    }

    /// Returns whether this is a forked process, which must not use the client.
    pub(crate) fn is_forked(&self) -> bool {
        !self.owner.is_current()
    }

    /// Returns the driver's thread, if it runs in this process.
    pub(crate) fn driver_thread(&self) -> Weak<DriverThread> {
        if self.is_forked() {
            Weak::new()
        } else {
            Weak::clone(&self.driver_thread)
        }
    }

    /// Makes a worker thread execute all later commands for a file or a database, so that they do
    /// not block an executor.
    pub(crate) fn allow_async_callers(&self) {
        if let Some(driver_thread) = self.driver_thread().upgrade() {
            driver_thread
                .has_async_callers
                .store(true, Ordering::Relaxed);
        }
    }

    /// Makes a request and waits for the reply. If no other request is in flight, this thread reads
    /// the reply itself.
    ///
    /// In a forked process the first poll refuses the request. No mutex is locked that the driver's
    /// thread may have locked before the fork.
    pub(crate) fn wait_for<F: Future>(&self, future: F) -> F::Output {
        self.wait(future, false)
    }

    /// Like [`wait_for`](Self::wait_for), for several requests that follow each other.
    pub(crate) fn wait_for_steps<F: Future>(&self, future: F) -> F::Output {
        self.wait(future, true)
    }

    #[cfg_attr(not(unix), allow(unused_variables))]
    fn wait<F: Future>(&self, future: F, has_steps: bool) -> F::Output {
        #[cfg(unix)]
        if let Some(reader) = &self.reader
            && !self.is_forked()
        {
            return reader.wait_for(future, has_steps);
        }
        parker::wait(future)
    }
}

fn missing(what: &str, error: &std::io::Error) -> Error {
    let text = format!("the system gives no {what}: {error}");
    Error::Misconfigured(Reason::System(text.into()))
}

impl fmt::Debug for SharedClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedClient").finish_non_exhaustive()
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;
    use std::process;
    use std::thread::{self, JoinHandle};
    use std::time::Duration;

    use fork::{Fork, fork, waitpid};
    use tenure_client::runtime::connect_with;
    use tenure_support::wait_until;

    use super::*;

    /// Returns whether a waiting thread reads instead of the driver. Then no other thread can get
    /// the read permit.
    fn reads_by_itself(client: &SharedClient) -> bool {
        let reader = client.reader.as_ref().unwrap();
        client.wait_for(async { reader.blocking_reader.acquire_read_permit().is_none() })
    }

    fn reads_in_a_copy(client: &SharedClient) -> bool {
        match fork().unwrap() {
            Fork::Child => process::exit(i32::from(reads_by_itself(client))),
            Fork::Parent(child) => waitpid(child).unwrap() != 0,
        }
    }

    /// Connects to a server that sends only its greeting. Its thread ends with the connection.
    fn connect_to_silent_server() -> (tenure_client::Locks, Arc<SharedClient>, JoinHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("redis://{}/", listener.local_addr().unwrap());
        let serving = thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let _ = stream.read(&mut [0; 512]);
            stream.write_all(b"%1\r\n+proto\r\n:3\r\n").unwrap();
            let _ = stream.read(&mut [0; 512]);
        });
        let config = Config::from_url(&url).unwrap();
        let config = config.polling_only().no_server_checks();
        let config = config.connect_timeout(Duration::from_mins(1));
        let (locks, client) = SharedClient::start(&config, connect_with).unwrap();
        parker::wait(locks.ready()).unwrap();
        (locks, client, serving)
    }

    /// A thread may get the read permit for a request that the client answers without the server.
    /// It must then return the permit to other threads.
    #[test]
    fn rule_s17_thread_that_needs_no_reply_returns_its_read_permit() {
        let (locks, client, serving) = connect_to_silent_server();
        // A thread gets no permit while the driver has the client's mutex locked. So try often.
        for _ in 0..100 {
            client.wait_for(async {});
        }
        // No data arrives, so the driver does not revoke a permit that was kept.
        let reader = &client.reader.as_ref().unwrap().blocking_reader;
        wait_until("a free permit", || reader.acquire_read_permit().is_some());
        drop(locks);
        serving.join().unwrap();
    }

    #[test]
    fn rule_s18_forked_process_does_not_read_from_the_connection() {
        let (locks, client, serving) = connect_to_silent_server();
        while !reads_by_itself(&client) {}
        // If the driver has the client's mutex locked during the fork, no thread of the copy can
        // get the read permit. So try several times.
        assert!((0..20).any(|_| !reads_in_a_copy(&client)));
        drop(locks);
        serving.join().unwrap();
    }
}
