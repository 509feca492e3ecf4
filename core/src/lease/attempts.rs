//! The attempts of a request whose tokens may still be on the server.

/// The maximum number of unanswered attempts of a request. A request that exceeds this limit fails.
const MAX_UNANSWERED: usize = 6;

/// The capacity of `AttemptsOnServer`. One of the two extra entries is for the attempt that exceeds `MAX_UNANSWERED`. The other is for an
/// attempt whose token was seen on the server.
const CAPACITY: usize = MAX_UNANSWERED + 2;

/// A short list of the attempts whose tokens may be on the server. The *attempts of the held lock* come first. These are the last confirmed
/// attempt, followed by the token rotations that got no reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AttemptsOnServer {
    attempts: [u32; CAPACITY],
    len: u8,
    held_lock_attempt_count: u8,
    /// Whether the request may have a place in the queue of a fair lock.
    pub(super) may_be_in_queue: bool,
    /// Whether a clean-up may already have removed the tokens, although the server has not confirmed the removal.
    pub(super) may_be_cleared: bool,
}

impl AttemptsOnServer {
    /// Returns all attempts, first those of the held lock.
    pub fn as_slice(&self) -> &[u32] {
        &self.attempts[..usize::from(self.len)]
    }

    /// Returns the attempts of the held lock. While the key has the token of one of them, the lock is held.
    pub fn of_held_lock(&self) -> &[u32] {
        &self.attempts[..usize::from(self.held_lock_attempt_count)]
    }

    /// Returns whether the request has left nothing on the server: no token, and no place in the queue of a fair lock.
    pub fn is_empty(&self) -> bool {
        self.len == 0 && !self.may_be_in_queue
    }

    /// Returns whether the limit of attempts without a reply has been reached.
    pub(super) fn is_full(&self) -> bool {
        usize::from(self.len) >= MAX_UNANSWERED
    }

    /// Returns whether the list contains this attempt.
    pub(super) fn contains(&self, attempt: u32) -> bool {
        self.as_slice().contains(&attempt)
    }

    pub(super) fn push(&mut self, attempt: u32) {
        let position = usize::from(self.len);
        if !self.contains(attempt) && position < self.attempts.len() {
            self.attempts[position] = attempt;
            self.len += 1;
        }
    }

    /// Adds the last confirmed attempt of the held lock.
    pub(super) fn push_confirmed(&mut self, attempt: u32) {
        self.insert(0, attempt);
    }

    /// Adds an unanswered renewal of the held lock.
    pub(super) fn push_unanswered_renewal(&mut self, attempt: u32) {
        self.insert(usize::from(self.held_lock_attempt_count), attempt);
    }

    /// Removes all attempts in [`of_held_lock`](AttemptsOnServer::of_held_lock).
    pub(super) fn remove_attempts_of_held_lock(&mut self) {
        self.attempts
            .rotate_left(usize::from(self.held_lock_attempt_count));
        self.len -= self.held_lock_attempt_count;
        self.held_lock_attempt_count = 0;
    }

    fn insert(&mut self, position: usize, attempt: u32) {
        self.remove(attempt);
        // If the list is full, its last attempt is dropped.
        let position = position.min(usize::from(self.held_lock_attempt_count));
        self.attempts[position..].rotate_right(1);
        self.attempts[position] = attempt;
        self.len = (self.len + 1).min(CAPACITY as u8);
        self.held_lock_attempt_count += 1;
    }

    pub(super) fn remove(&mut self, attempt: u32) {
        if let Some(position) = self.as_slice().iter().position(|listed| *listed == attempt) {
            self.attempts[position..].rotate_left(1);
            self.len -= 1;
            self.held_lock_attempt_count -=
                u8::from(position < usize::from(self.held_lock_attempt_count));
        }
    }
}
