//! Closes a client while its calls wait.

use std::pin::pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Wake, Waker};
use std::thread::{self, JoinHandle, ThreadId};
use std::time::Duration;

use tenure_client::Error;
use tenure_support::wait::LONG;
use tenure_support::{
    CommandLog, Failure, Server, ServerVersion, TestClient, assert_in_time, eventually, key_of,
    wait_until,
};

const HOUR: Duration = Duration::from_hours(1);

/// Holds up the thread that closes the client, until a call of `once` has ended.
struct SlowWaker {
    closing_thread: ThreadId,
    call: Mutex<Option<JoinHandle<Result<(), Error>>>>,
    /// Empty until the closing thread has called this waker.
    has_call_ended: OnceLock<bool>,
}

impl Wake for SlowWaker {
    fn wake(self: Arc<Self>) {
        if thread::current().id() != self.closing_thread {
            return;
        }
        let call = self.call.lock().unwrap();
        let has_ended = || call.as_ref().is_some_and(JoinHandle::is_finished);
        self.has_call_ended
            .get_or_init(|| eventually(LONG, has_ended));
    }
}

/// With replicas, `once` reads on the first connection and waits for its lock on the second one.
#[test]
fn once_ends_although_only_one_of_its_connections_has_closed() -> Result<(), Failure> {
    let server = Server::start(ServerVersion::selected()[0], &[])?;
    let _replica = server.start_replica()?;
    let holder = TestClient::connect(&server.url(), "holder")?;
    let _held = [holder.hold("job", HOUR)?, holder.hold("other", HOUR)?];
    let mut log = CommandLog::start(&server)?;
    let client = Arc::new(TestClient::connect(&server.url(), "waiter")?);

    let request = client.locks().lock("job").replicas(1, HOUR / 3_600);
    let caller = Arc::clone(&client);
    let call = thread::spawn(move || {
        let once = request.once(HOUR, async |_| Ok::<_, Error>(()));
        caller.wait_at_most(HOUR, once).unwrap().map(drop)
    });
    wait_until("`once` asks for its lock", || {
        Ok(!log.commands_with_key(&key_of("job"))?.is_empty())
    });

    let slow = Arc::new(SlowWaker {
        closing_thread: thread::current().id(),
        call: Mutex::new(Some(call)),
        has_call_ended: OnceLock::new(),
    });
    let waker = Waker::from(Arc::clone(&slow));
    // `close` wakes this call between the two connections.
    let mut other = pin!(
        client
            .locks()
            .once("other", HOUR, async |_| Ok::<_, Error>(()))
    );
    let polled = other.as_mut().poll(&mut Context::from_waker(&waker));
    assert!(polled.is_pending());
    drop(client.locks().close());

    // After a stall, a timer has used the waker first.
    assert_in_time!(slow.has_call_ended.get().is_some());
    assert_eq!(slow.has_call_ended.get(), Some(&true), "`once` spins");
    let call = slow.call.lock().unwrap().take().unwrap();
    assert_eq!(call.join().unwrap(), Err(Error::Closed));
    Ok(())
}
