//! Lets a caller's thread read the reply to its own request.
//!
//! Waking the caller from the driver's thread costs a context switch. To avoid it, the caller can
//! read its reply from the socket itself. Reads never block and are protected by the client's
//! mutex, so they are safe on any thread. This module only decides which thread sleeps until the
//! socket has data.
//!
//! Normally, the driver waits on the socket. If no command is in flight, a caller can get a *read
//! permit*. The permit lets the caller wait on the socket for its next reply. As soon as a second
//! command is in flight, the client cancels the permit, and the driver resumes reading. Otherwise,
//! the first caller's thread would have to read the second reply too, and that thread might not be
//! running.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::types::debug::opaque_debug;

/// Lets threads other than the driver's thread read replies. Only runtime crates need this type.
///
/// A caller's thread uses a `BlockingReader` as follows:
///
/// - Before it sends a request, the thread calls
///   [`acquire_read_permit`](BlockingReader::acquire_read_permit). The returned permit allows the
///   thread to read the reply from the socket itself.
/// - The thread polls the future of the request once. Then it calls
///   [`may_keep_reading`](BlockingReader::may_keep_reading).
/// - If `may_keep_reading` returns `true`, the thread waits on the socket, calls
///   [`read_available_data`](BlockingReader::read_available_data) and polls the future again. The
///   thread repeats these three steps until `read_available_data` returns `false`.
/// - To stop waiting while the permit is still valid, the thread calls
///   [`return_read_permit`](BlockingReader::return_read_permit).
///
/// To use this type, a runtime must implement [`try_read`](crate::runtime::Stream::try_read) for
/// its streams. The driver's thread can call [`pause_reading`](BlockingReader::pause_reading)
/// before it sleeps. The result says whether that thread must watch the socket.
#[derive(Clone)]
pub struct BlockingReader {
    pub(crate) shared: Arc<dyn SharedReader>,
    /// Whether the client also uses a second connection, which only the driver reads.
    pub(crate) uses_second_connection: Arc<AtomicBool>,
}

/// Allows a caller's thread to wait on the socket in place of the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketReadPermit(u64);

impl BlockingReader {
    /// Returns a `SocketReadPermit`, which allows the calling thread to read the reply to its next
    /// command directly from the socket. Returns `None` if a command is already in flight, or if
    /// another thread has a permit.
    ///
    /// If the calling thread gets a `SocketReadPermit`, the client sends that thread's next command
    /// without waking the driver. This method never blocks.
    ///
    /// In a forked process, every request fails, but this method can still return a
    /// `SocketReadPermit`. A forked process must not read from the socket. Pass the
    /// `SocketReadPermit` only to [`return_read_permit`](BlockingReader::return_read_permit).
    pub fn acquire_read_permit(&self) -> Option<SocketReadPermit> {
        self.shared.acquire_read_permit()
    }

    /// Returns whether the calling thread should now wait on the socket for its reply, in place of
    /// the driver. Call this after polling the request's future for the first time. Returns `false`
    /// if the request sent no command, or if other commands are in flight. In both cases, the
    /// thread loses its permission to read from the socket (`permit`).
    pub fn may_keep_reading(&self, permit: SocketReadPermit) -> bool {
        self.shared.may_keep_reading(permit)
    }

    /// Reads and processes the data that has already arrived. This method does not wait for more
    /// data, and unlocks the client's mutex before calling any wakers. Returns `true` if the caller
    /// should keep waiting on the socket. Otherwise, the caller loses its permission to wait on the
    /// socket (`permit`).
    pub fn read_available_data(&self, permit: SocketReadPermit) -> bool {
        self.shared.read_available_data(permit)
    }

    /// Gives back `permit`, which lets the calling thread take over the socket from the driver and
    /// wait for a reply. Call this when the thread stops waiting.
    pub fn return_read_permit(&self, permit: SocketReadPermit) {
        self.shared.return_read_permit(permit);
    }

    /// Returns `true` if the driver's thread can sleep without watching the socket. Call this on
    /// the driver's thread before each sleep.
    ///
    /// If a reply is expected during such a sleep and no caller is reading the socket for it, the
    /// client wakes the driver. If no command is in flight, the driver must sleep only briefly and
    /// then check the socket again.
    pub fn pause_reading(&self) -> bool {
        !self.uses_second_connection.load(Ordering::Acquire) && self.shared.pause_reading()
    }
}

opaque_debug! { BlockingReader }

/// A type-erased view of the client's shared state.
pub(crate) trait SharedReader: Send + Sync {
    fn may_keep_reading(&self, permit: SocketReadPermit) -> bool;
    fn read_available_data(&self, permit: SocketReadPermit) -> bool;
    fn acquire_read_permit(&self) -> Option<SocketReadPermit>;
    fn return_read_permit(&self, permit: SocketReadPermit);
    fn pause_reading(&self) -> bool;
}

/// Decides which thread waits for data on the socket: the driver's or a caller's. The
/// `in_flight_count` argument of the methods is the number of commands that still await a reply, or
/// `None` if there is no connection.
#[derive(Debug, Default)]
pub(crate) struct SocketReaderSelector {
    /// Identifies the caller that is currently allowed to wait on the socket in place of the
    /// driver.
    permit: Option<SocketReadPermit>,
    /// A counter that gives each `SocketReadPermit` a unique number.
    last_permit_id: u64,
    /// Whether a permit was issued since the driver last called `pause_reading`.
    had_blocking_reader: bool,
    /// Whether the driver has stopped waiting on the socket.
    is_paused: bool,
}

impl SocketReaderSelector {
    pub(crate) fn acquire_read_permit(
        &mut self,
        in_flight_count: Option<usize>,
    ) -> Option<SocketReadPermit> {
        if self.permit.is_some() || in_flight_count != Some(0) {
            return None;
        }
        self.last_permit_id += 1;
        self.had_blocking_reader = true;
        self.permit = Some(SocketReadPermit(self.last_permit_id));
        self.permit
    }

    /// Returns whether a caller's thread should keep waiting on the socket in place of the driver.
    /// `permit` is the thread's permission to do so, and stays valid only if exactly one command is
    /// in flight. With several commands, the next reply may belong to another thread. With no
    /// command, there is no reply to wait for.
    pub(crate) fn may_keep_reading(
        &mut self,
        permit: SocketReadPermit,
        in_flight_count: Option<usize>,
    ) -> bool {
        if in_flight_count != Some(1) {
            self.return_read_permit(permit);
        }
        self.permit == Some(permit)
    }

    pub(crate) fn return_read_permit(&mut self, permit: SocketReadPermit) {
        self.permit.take_if(|current| *current == permit);
    }

    /// Revokes the `SocketReadPermit`, which lets a blocked thread read its own reply from the
    /// socket. Call this after the driver has read from the socket, because the driver may have
    /// read that reply already.
    pub(crate) fn invalidate_read_permit(&mut self) {
        self.permit = None;
    }

    /// Returns whether the driver can stop watching the socket, and stores the answer in
    /// `is_paused`. The driver pauses while a caller with a `SocketReadPermit` is watching the
    /// socket, and for a short time afterwards.
    ///
    /// `has_waiters_in_backoff` is `true` if a request is waiting for a lock that is taken. Such a
    /// request needs notifications from the server. In that case, the driver may stop reading the
    /// socket only while a caller's thread reads it instead.
    pub(crate) fn pause_reading(
        &mut self,
        in_flight_count: Option<usize>,
        has_waiters_in_backoff: bool,
    ) -> bool {
        let had_blocking_reader = std::mem::take(&mut self.had_blocking_reader);
        self.is_paused = match in_flight_count {
            Some(0) => self.permit.is_some() || (had_blocking_reader && !has_waiters_in_backoff),
            Some(1) => self.permit.is_some(),
            _ => false,
        };
        self.is_paused
    }

    /// If more than one command is in flight, revokes the caller's permission to wait on the
    /// socket, because the next reply could belong to another caller. The client calls this method
    /// whenever it may have sent a command.
    pub(crate) fn handle_command_sent(&mut self, in_flight_count: impl FnOnce() -> Option<usize>) {
        if self.permit.is_some() && in_flight_count().is_none_or(|count| count > 1) {
            self.permit = None;
        }
    }

    /// Returns whether the paused driver must resume reading.
    pub(crate) fn needs_driver(
        &self,
        in_flight_count: impl FnOnce() -> Option<usize>,
        has_waiters_in_backoff: bool,
    ) -> bool {
        // A caller with the permit reads the reply to one command. Without such a caller, the
        // driver must read every reply, and the notifications for waiters (rule S17).
        let needs_driver = |count| {
            if self.permit.is_some() {
                count > 1
            } else {
                count > 0 || has_waiters_in_backoff
            }
        };
        self.is_paused && in_flight_count().is_none_or(needs_driver)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acquire_read_permit(reader_selector: &mut SocketReaderSelector) -> SocketReadPermit {
        reader_selector
            .acquire_read_permit(Some(0))
            .expect("the read permit is available")
    }

    #[test]
    fn caller_gets_a_read_permit_only_if_no_request_is_in_flight() {
        let mut reader_selector = SocketReaderSelector::default();
        assert_eq!(reader_selector.acquire_read_permit(None), None);
        assert_eq!(reader_selector.acquire_read_permit(Some(1)), None);
        let first_permit = acquire_read_permit(&mut reader_selector);
        assert_eq!(reader_selector.acquire_read_permit(Some(0)), None);
        assert!(reader_selector.may_keep_reading(first_permit, Some(1)));
        assert!(!reader_selector.may_keep_reading(first_permit, Some(0)));
        let second_permit = acquire_read_permit(&mut reader_selector);
        reader_selector.return_read_permit(second_permit);
        acquire_read_permit(&mut reader_selector);
    }

    #[test]
    fn rule_s17_caller_reads_the_socket_only_while_exactly_one_request_is_in_flight() {
        for in_flight_count in [Some(2), Some(0), None] {
            let mut reader_selector = SocketReaderSelector::default();
            let permit = acquire_read_permit(&mut reader_selector);
            assert!(!reader_selector.may_keep_reading(permit, in_flight_count));
        }
    }

    #[test]
    fn rule_s17_driver_pauses_reading_only_while_one_request_is_in_flight() {
        let mut reader_selector = SocketReaderSelector::default();
        assert!(!reader_selector.pause_reading(Some(0), false));
        acquire_read_permit(&mut reader_selector);
        assert!(reader_selector.pause_reading(Some(1), false));
        assert!(!reader_selector.needs_driver(|| Some(0), false));
        assert!(!reader_selector.needs_driver(|| Some(1), false));
        assert!(reader_selector.needs_driver(|| Some(2), false));
        assert!(!reader_selector.pause_reading(Some(2), false));
        assert!(!reader_selector.needs_driver(|| Some(2), false));
    }

    #[test]
    fn driver_resumes_reading_after_a_disconnect() {
        let mut reader_selector = SocketReaderSelector::default();
        acquire_read_permit(&mut reader_selector);
        assert!(reader_selector.pause_reading(Some(1), false));
        assert!(reader_selector.needs_driver(|| None, false));
    }

    #[test]
    fn slow_caller_must_stop_reading_the_socket_when_a_second_request_is_sent() {
        let mut reader_selector = SocketReaderSelector::default();
        let slow_permit = acquire_read_permit(&mut reader_selector);
        assert!(reader_selector.pause_reading(Some(1), false));
        reader_selector.handle_command_sent(|| Some(1));
        reader_selector.handle_command_sent(|| Some(2));
        assert!(reader_selector.needs_driver(|| Some(2), false));
        // The driver has read the first caller's reply. It must keep reading, because the second
        // caller is still waiting for a reply.
        assert!(!reader_selector.pause_reading(Some(1), false));
        // Another caller gets a new permit to read from the socket. Then the slow caller gives back
        // its outdated permit. The new permit must stay valid.
        let next_permit = acquire_read_permit(&mut reader_selector);
        reader_selector.return_read_permit(slow_permit);
        assert!(!reader_selector.may_keep_reading(slow_permit, Some(1)));
        assert!(reader_selector.may_keep_reading(next_permit, Some(1)));
    }

    #[test]
    fn rule_s17_slow_caller_loses_its_read_permit_when_the_driver_reads_its_reply() {
        let mut reader_selector = SocketReaderSelector::default();
        let slow_permit = acquire_read_permit(&mut reader_selector);
        assert!(reader_selector.pause_reading(Some(1), false));
        // The caller is slow, so the driver reads the caller's reply. The driver then sends the
        // next command, possibly for another caller.
        reader_selector.invalidate_read_permit();
        reader_selector.handle_command_sent(|| Some(1));
        assert!(!reader_selector.pause_reading(Some(1), false));
        assert!(!reader_selector.may_keep_reading(slow_permit, Some(1)));
    }

    #[test]
    fn driver_resumes_reading_if_the_caller_stops_reading_before_the_reply() {
        let mut reader_selector = SocketReaderSelector::default();
        let permit = acquire_read_permit(&mut reader_selector);
        assert!(reader_selector.pause_reading(Some(1), false));
        reader_selector.return_read_permit(permit);
        assert!(reader_selector.needs_driver(|| Some(1), false));
        assert!(!reader_selector.pause_reading(Some(1), false));
    }

    #[test]
    fn rule_s17_driver_pauses_reading_only_briefly_between_requests() {
        let mut reader_selector = SocketReaderSelector::default();
        let permit = acquire_read_permit(&mut reader_selector);
        assert!(!reader_selector.may_keep_reading(permit, Some(0)));
        assert!(reader_selector.pause_reading(Some(0), false));
        assert!(!reader_selector.pause_reading(Some(0), false));
        assert!(!reader_selector.needs_driver(|| Some(7), false));
    }

    #[test]
    fn rule_s9_driver_keeps_reading_while_a_waiter_needs_notifications() {
        let mut reader_selector = SocketReaderSelector::default();
        let permit = acquire_read_permit(&mut reader_selector);
        // The driver can pause while a caller reads from the socket, because that caller also reads
        // the server's notifications.
        assert!(reader_selector.pause_reading(Some(1), true));
        assert!(!reader_selector.needs_driver(|| Some(1), true));
        // When the caller stops reading from the socket, the driver must resume reading. Otherwise
        // no thread would receive notifications.
        assert!(!reader_selector.may_keep_reading(permit, Some(0)));
        assert!(reader_selector.needs_driver(|| Some(0), true));
        assert!(!reader_selector.needs_driver(|| Some(0), false));
        assert!(!reader_selector.pause_reading(Some(0), true));
        // While a waiter needs notifications, the driver must read from the socket even in the
        // short gap between two requests.
        let permit = acquire_read_permit(&mut reader_selector);
        assert!(!reader_selector.may_keep_reading(permit, Some(0)));
        assert!(!reader_selector.pause_reading(Some(0), true));
    }
}
