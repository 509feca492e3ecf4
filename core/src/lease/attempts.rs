//! Each attempt to acquire a lock writes a different token. This module tracks which of these
//! tokens may still be on the server.

/// A request fails if it would have to remember more unanswered attempts than this.
const MAX_UNANSWERED_ATTEMPTS: usize = 6;

/// How many unanswered attempts a request still remembers after it has found another holder.
const KEPT_AFTER_REFUSAL: u8 = 3;

/// The capacity of `AttemptsToCleanUp`. It has room for two attempts beyond
/// `MAX_UNANSWERED_ATTEMPTS`:
///
/// - the attempt that exceeds the limit and makes the request fail
/// - an attempt whose token the client finds in the key later
const CAPACITY: usize = MAX_UNANSWERED_ATTEMPTS + 2;

/// A short list of the attempts that may have left a token on the server.
///
/// The list starts with the attempts that may have written the holder's current token. The first
/// entry is the most recently confirmed attempt. It is followed by any renewals that tried to write
/// a new token but got no reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AttemptsToCleanUp {
    attempts: [u32; CAPACITY],
    len: u8,
    holder_token_count: u8,
    /// Whether the request may have a place in the queue of a fair lock.
    pub(super) may_be_in_queue: bool,
    /// Whether an earlier release command had an unknown outcome. That command may already have
    /// removed the tokens.
    pub(super) may_have_been_removed: bool,
}

impl AttemptsToCleanUp {
    /// Returns all attempts, starting with those in
    /// [`holder_token_attempts`](AttemptsToCleanUp::holder_token_attempts).
    pub fn as_slice(&self) -> &[u32] {
        &self.attempts[..usize::from(self.len)]
    }

    /// Returns the attempts that may have written the holder's current token. The request holds the
    /// lock as long as the key contains a token from one of these attempts.
    pub fn holder_token_attempts(&self) -> &[u32] {
        &self.attempts[..usize::from(self.holder_token_count)]
    }

    /// Returns whether the request has left nothing on the server: no token, and no place in the
    /// queue of a fair lock.
    pub fn is_empty(&self) -> bool {
        self.len == 0 && !self.may_be_in_queue
    }

    /// Returns whether the list has reached `MAX_UNANSWERED_ATTEMPTS` attempts.
    pub(super) fn is_full(&self) -> bool {
        usize::from(self.len) >= MAX_UNANSWERED_ATTEMPTS
    }

    /// Returns whether the list contains this attempt.
    pub(super) fn contains(&self, attempt: u32) -> bool {
        self.as_slice().contains(&attempt)
    }

    /// Makes room, so that the hiccups of a long wait do not add up. Call this when another holder
    /// or a newer attempt has the lock: none of these attempts has it then, and the oldest are the
    /// least likely to arrive late.
    pub(super) fn forget_oldest(&mut self) {
        while self.len > KEPT_AFTER_REFUSAL {
            self.remove(self.attempts[0]);
        }
    }

    pub(super) fn push(&mut self, attempt: u32) {
        let position = usize::from(self.len);
        if !self.contains(attempt) && position < self.attempts.len() {
            self.attempts[position] = attempt;
            self.len += 1;
        }
    }

    /// Adds `attempt` at the front of
    /// [`holder_token_attempts`](AttemptsToCleanUp::holder_token_attempts). `attempt` must be the
    /// latest attempt whose token the server has confirmed.
    pub(super) fn push_confirmed_attempt(&mut self, attempt: u32) {
        self.insert(0, attempt);
    }

    /// Adds an attempt whose token may be in the key instead of the holder's current token. The
    /// attempt becomes the last entry of
    /// [`holder_token_attempts`](AttemptsToCleanUp::holder_token_attempts).
    pub(super) fn push_holder_token_attempt(&mut self, attempt: u32) {
        self.insert(usize::from(self.holder_token_count), attempt);
    }

    /// Removes all attempts in [`holder_token_attempts`](AttemptsToCleanUp::holder_token_attempts).
    pub(super) fn remove_holder_token_attempts(&mut self) {
        self.attempts
            .rotate_left(usize::from(self.holder_token_count));
        self.len -= self.holder_token_count;
        self.holder_token_count = 0;
    }

    fn insert(&mut self, position: usize, attempt: u32) {
        self.remove(attempt);
        // If the list is full, inserting discards the last entry.
        let position = position.min(usize::from(self.holder_token_count));
        self.attempts[position..].rotate_right(1);
        self.attempts[position] = attempt;
        self.len = (self.len + 1).min(CAPACITY as u8);
        self.holder_token_count += 1;
    }

    pub(super) fn remove(&mut self, attempt: u32) {
        if let Some(position) = self.as_slice().iter().position(|listed| *listed == attempt) {
            self.attempts[position..].rotate_left(1);
            self.len -= 1;
            if position < usize::from(self.holder_token_count) {
                self.holder_token_count -= 1;
            }
        }
    }
}
