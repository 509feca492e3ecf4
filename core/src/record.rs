//! The data that a store keeps for one lock, and how each command changes this data. This is the reference implementation for all stores.
//!
//! The simplest store loads a [`Record`], executes a command on it and saves it again, all in one transaction. Other stores implement the
//! same logic in scripts or database statements. Randomized tests check that these stores behave like this module.

use alloc::borrow::Cow;
use alloc::boxed::Box;
use alloc::vec;
use alloc::vec::Vec;
use core::mem;
use core::time::Duration;

use crate::config::Sharing;
use crate::fence::{self, FenceFault};
use crate::names::ALL_HOLDERS;
use crate::store::{
    Action, AfterRelease, Command, KeyHolder, KeyState, QueueOptions, Reply, Waiter,
};
use crate::time::micros;

/// The store remembers who released a lock by force. It keeps this information for the rest of the lease, but for at least one minute and
/// at most 30 days. These are the two limits, in microseconds.
const FORCE_RELEASE_MARKER_TTL_RANGE_US: (u64, u64) = (60_000_000, 2_592_000_000_000);

/// One command grants a shared lock to at most this many waiters.
const MAX_GRANTS_PER_COMMAND: usize = 100;

/// The bytes of a key or a token.
pub type Bytes = Box<[u8]>;

/// The data that a store keeps for one lock. All times are Unix time in microseconds, on the store's clock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// The holder, or all holders of a shared lock. An expired holder stays in this list until a command removes the entry. Until then,
    /// the holder can still renew its lease.
    pub holders: Vec<HolderEntry>,
    /// The fence that the holders of a shared lock have in common.
    pub shared_fence: Option<u64>,
    /// The waiters, in no particular order.
    pub queue: Vec<QueueEntry>,
    /// The last fence that was created.
    pub fence: Option<u64>,
    /// A marker that records who released the lock by force. The second value is the time at which the marker expires.
    pub force_release_marker: Option<(Bytes, u64)>,
}

/// A holder of the lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HolderEntry {
    /// The token of the holder.
    pub token: Bytes,
    /// The time at which the lease ends. `u64::MAX` if another program wrote the token without an expiry time.
    pub until: u64,
    /// How many clients may hold the lock at the same time. Each holder sets this limit in its own request.
    pub sharing: Sharing,
}

/// A waiter in the queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueEntry {
    /// The token that identifies the waiter. When the waiter's turn comes, the store adds this token to the lock's holders. The lock then
    /// stays taken until the waiter claims it.
    pub token: Bytes,
    /// The time at which the waiter joined the queue. The waiter with the earliest time gets the lock first.
    pub joined_at: u64,
    /// The time at which the waiter loses its place in the queue, unless it makes another attempt.
    pub until: u64,
    /// How long the waiter has to claim the lock once it is this waiter's turn. During this time, the store keeps the lock taken.
    pub lease: Duration,
    /// How many clients can hold the lock at the same time, as specified in this waiter's request.
    pub sharing: Sharing,
}

/// The information that a store returns when a lock is inspected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyInfo {
    /// The tokens of the current holders. Empty if the lock is free.
    pub tokens: Vec<Bytes>,
    /// The time until all tokens have expired. `None` if they do not expire, or if they are valid until the holder's session ends.
    pub remaining: Option<Duration>,
    /// The last fencing token that was issued for the key.
    pub fence: Option<u64>,
}

impl Record {
    /// Executes a command. `now` is Unix time in microseconds, on the store's clock.
    pub fn execute(&mut self, now: u64, command: &Command<'_>) -> Reply<'static> {
        let tokens = &command.tokens;
        match command.action {
            Action::Acquire {
                attempt,
                queue: None,
            } => match self.is_held(now) {
                true => Reply::Refused(self.state(now, None)),
                false => self.grant(now, command, attempt),
            },
            Action::Acquire {
                attempt,
                queue: Some(queue),
            } => self.acquire_fair(now, command, attempt, queue),
            Action::Swap {
                old_attempt: old,
                new_attempt: new,
            } => match self.holder_index(tokens.token(old).as_bytes()) {
                None => Reply::Refused(self.state_for_non_holder(now, command)),
                Some(at) if command.sharing.is_shared() => {
                    self.holders[at] = new_holder(now, command, new);
                    Reply::Granted { fence: None }
                }
                Some(_) => self.grant(now, command, new),
            },
            Action::Read { attempt } => {
                let own_token = tokens.token(attempt);
                Reply::Refused(match self.holder_index(own_token.as_bytes()) {
                    None => self.state_for_non_holder(now, command),
                    own_index => self.state(now, own_index),
                })
            }
            Action::Release {
                attempts,
                holder_token_count,
                after_release,
            } => self.release(now, command, (attempts, holder_token_count), after_release),
        }
    }

    /// Releases the lock by force, and records who released it. `released_by` is the label of the calling client.
    ///
    /// If `expected_token` is set, removes only the holder with that token. Otherwise removes all holders. Returns the token of the first
    /// removed holder, or `None` if nothing was removed.
    pub fn force_release(
        &mut self,
        now: u64,
        released_by: &str,
        expected_token: Option<&[u8]>,
    ) -> Option<Bytes> {
        if !self.is_held(now) {
            return None;
        }
        let is_selected = |holder: &HolderEntry| {
            expected_token.is_none_or(|expected_token| *holder.token == *expected_token)
        };
        let removes_all = self.is_shared() && expected_token.is_none();
        let latest_lease_end = self.holders.iter().map(|holder| holder.until).max();
        let holders = mem::take(&mut self.holders).into_iter();
        let (removed, kept): (Vec<HolderEntry>, Vec<HolderEntry>) = holders.partition(is_selected);
        self.holders = kept;
        let first = removed.first()?;
        let removed_token = if removes_all {
            ALL_HOLDERS
        } else {
            &first.token
        };
        let remaining = latest_lease_end.unwrap_or(now).saturating_sub(now);
        let marker = [released_by.as_bytes(), b".", removed_token].concat();
        self.force_release_marker = Some((
            marker.into(),
            now + remaining.clamp(
                FORCE_RELEASE_MARKER_TTL_RANGE_US.0,
                FORCE_RELEASE_MARKER_TTL_RANGE_US.1,
            ),
        ));
        Some(first.token.clone())
    }

    /// Returns whether the lock is held. A lock also counts as held while the store keeps it for the waiter whose turn has come.
    pub fn is_held(&self, now: u64) -> bool {
        self.current_holders(now).next().is_some()
    }

    /// Returns the holders whose leases have not ended.
    fn current_holders(&self, now: u64) -> impl Iterator<Item = &HolderEntry> + Clone {
        self.holders.iter().filter(move |holder| holder.until > now)
    }

    /// Returns the current holders, their remaining time and the last fence.
    pub fn inspect(&self, now: u64) -> KeyInfo {
        let holders = self.current_holders(now);
        let latest_end = holders.clone().map(|holder| holder.until).max();
        let expiry = latest_end.filter(|end| *end < u64::MAX);
        KeyInfo {
            tokens: holders.map(|holder| holder.token.clone()).collect(),
            // A store may have rounded the expiry time up to a whole millisecond. Round down, so that `remaining` never exceeds the lease
            // length.
            remaining: expiry.map(|end| Duration::from_millis((end - now) / 1_000)),
            fence: self.fence,
        }
    }

    /// Whether the record can be deleted.
    ///
    /// A new fencing token is never less than the current time in microseconds. The store keeps a record until its clock has passed the
    /// record's fencing token. So fencing tokens keep increasing even after the record is deleted.
    pub fn can_be_deleted(&self, now: u64) -> bool {
        !self.is_held(now)
            && self.queue.iter().all(|entry| entry.until <= now)
            && self.fence.is_none_or(|fence| fence < now)
            && self.force_release_marker_at(now).is_none()
    }

    fn grant(&mut self, now: u64, command: &Command<'_>, attempt: u32) -> Reply<'static> {
        let fence = match self.next_fence(now, command.fence) {
            Ok(fence) => fence,
            Err(fault) => return fault.into(),
        };
        self.holders = vec![new_holder(now, command, attempt)];
        Reply::Granted { fence }
    }

    /// Tries to acquire a fair lock. The request succeeds if its turn has come and the store is keeping the lock for it. It also succeeds
    /// if the lock has room for another holder and no waiter is ahead in the queue. Otherwise, a request that wants to wait joins the
    /// queue, unless the queue is full.
    fn acquire_fair(
        &mut self,
        now: u64,
        command: &Command<'_>,
        attempt: u32,
        queue: QueueOptions,
    ) -> Reply<'static> {
        let tokens = &command.tokens;
        self.queue.retain(|entry| entry.until > now);
        self.holders.retain(|holder| holder.until > now);
        if self.is_shared() {
            let is_earlier = |holder: &HolderEntry| {
                let mut earlier = command.unanswered_attempts.iter();
                earlier.any(|attempt| *holder.token == *tokens.token(*attempt).as_bytes())
            };
            self.holders.retain(|holder| !is_earlier(holder));
        }
        if !self.is_shared() {
            self.shared_fence = None;
        }
        let waiter_token = tokens.waiter_token();
        let waiter_token = waiter_token.as_bytes();
        let entry = queue
            .waiter
            .map(|waiter| self.queue_entry(now, waiter_token, &waiter));
        let reservation_index = self.holder_index(waiter_token).filter(|_| entry.is_some());
        let comes_first = self.first_waiter().is_none_or(|first| {
            let entry = entry.as_ref();
            entry.is_some_and(|entry| {
                first.token == entry.token || entry.joined_at < first.joined_at
            })
        });
        if reservation_index.is_some() || (comes_first && self.has_room(command.sharing)) {
            let reply = match command.sharing.is_shared() {
                true => self.grant_shared(now, command, attempt, reservation_index),
                false => self.grant(now, command, attempt),
            };
            if let Reply::Granted { .. } = reply {
                if entry.is_some() {
                    self.leave_queue(waiter_token);
                }
                if self.is_shared() {
                    self.grant_shared_lock_to_waiters(now);
                }
            }
            return reply;
        }
        if self.holders.is_empty() {
            self.hand_over_to_first_waiter(now);
        }
        let state = self.state(now, None);
        let is_queued = self.queue.iter().any(|entry| *entry.token == *waiter_token);
        let max_waiters = queue
            .max_waiters
            .map_or(usize::MAX, |max_waiters| max_waiters as usize);
        match entry {
            Some(_) if !is_queued && self.queue.len() >= max_waiters => {
                return Reply::QueueFull(state);
            }
            Some(entry) => self.join_queue(entry),
            None => {}
        }
        Reply::Refused(state)
    }

    /// Adds a holder to a shared lock. When a waiter's turn comes, the store adds a temporary entry to `holders` to keep a place free for
    /// that waiter. If the new holder has such an entry, `reservation_index` is its index, and this method removes it.
    fn grant_shared(
        &mut self,
        now: u64,
        command: &Command<'_>,
        attempt: u32,
        reservation_index: Option<usize>,
    ) -> Reply<'static> {
        // All holders share one fence. With different fences, the protected resource would accept only the holder with the highest one.
        let shared_fence = self
            .shared_fence
            .filter(|shared_fence| Some(*shared_fence) > command.fence);
        let fence = match command.fence {
            Some(_) if shared_fence.is_some() => shared_fence,
            floor => match self.next_fence(now, floor) {
                Ok(fence) => fence,
                Err(fault) => return fault.into(),
            },
        };
        reservation_index.map(|index| self.holders.remove(index));
        self.add_holder(new_holder(now, command, attempt));
        self.shared_fence = fence.or(self.shared_fence);
        Reply::Granted { fence }
    }

    fn release(
        &mut self,
        now: u64,
        command: &Command<'_>,
        (attempts, holder_token_count): (&[u32], usize),
        after_release: AfterRelease<'_>,
    ) -> Reply<'static> {
        let tokens = &command.tokens;
        let was_shared = self.is_shared() && self.is_held(now);
        let (mut had_own_token, mut was_held) = (false, false);
        let mut has_own_token = |holder: &HolderEntry| {
            let wrote_token = |attempt: &u32| *holder.token == *tokens.token(*attempt).as_bytes();
            let index = attempts.iter().position(wrote_token);
            had_own_token |= index.is_some();
            was_held |= index.is_some_and(|index| index < holder_token_count);
            index.is_some()
        };
        match after_release {
            AfterRelease::Delete if was_shared => {}
            AfterRelease::Delete => self.holders.retain(|holder| !has_own_token(holder)),
            AfterRelease::KeepLocked(left) => {
                let placeholder = tokens.placeholder();
                let is_placeholder = |holder: &HolderEntry| {
                    holder.until > now && *holder.token == *placeholder.as_bytes()
                };
                // The placeholder token keeps the lock taken until the minimum hold time ends. It already exists if the client is retrying
                // a release whose reply was lost.
                let had_placeholder = self.holders.iter().any(is_placeholder);
                self.holders.retain(|holder| !has_own_token(holder));
                if was_held {
                    self.holders.push(HolderEntry {
                        token: placeholder.as_bytes().into(),
                        until: now + micros(left),
                        sharing: Sharing::Exclusive,
                    });
                }
                was_held |= had_placeholder;
            }
            AfterRelease::HandOver {
                next_request: next, ..
            } => {
                self.queue.retain(|entry| entry.until > now);
                let waiter_token = tokens.waiter_token();
                self.leave_queue(waiter_token.as_bytes());
                self.holders.retain(|holder| !has_own_token(holder));
                // When a waiter's turn comes, the store saves it a place by adding the waiter's token to `holders`. If `holders` contains
                // the `waiter_token` of this request, remove that token too.
                let previous_holder_count = self.holders.len();
                let is_reserved = |holder: &HolderEntry| {
                    holder.until > now && *holder.token == *waiter_token.as_bytes()
                };
                self.holders.retain(|holder| !is_reserved(holder));
                had_own_token |= self.holders.len() < previous_holder_count;
                if let Some((next, waiter)) = next {
                    let entry = self.queue_entry(now, next.waiter_token().as_bytes(), &waiter);
                    self.join_queue(entry);
                }
                if was_shared {
                    self.holders.retain(|holder| holder.until > now);
                }
                match self.holders.is_empty() {
                    false if was_shared => self.grant_shared_lock_to_waiters(now),
                    true if was_shared || had_own_token => self.hand_over_to_first_waiter(now),
                    _ => {}
                }
            }
        }
        Reply::Released {
            was_held,
            force_release_marker: self.force_release_marker_at(now),
        }
    }

    /// Removes the first waiter from the queue and gives it the lock. Does nothing if nobody is waiting.
    fn hand_over_to_first_waiter(&mut self, now: u64) {
        let token = self.first_waiter().map(|waiter| waiter.token.clone());
        let Some(waiter) = token.and_then(|token| self.leave_queue(&token)) else {
            return;
        };
        self.holders = vec![HolderEntry {
            token: waiter.token,
            until: now + micros(waiter.lease),
            // No other client may get the lock before this waiter acquires it with its next attempt. So make the entry exclusive, even if
            // the waiter wants a shared lock.
            sharing: Sharing::Exclusive,
        }];
    }

    /// Turns the waiters at the front of the queue into holders of a shared lock, as long as the lock has room for more holders.
    fn grant_shared_lock_to_waiters(&mut self, now: u64) {
        for _ in 0..MAX_GRANTS_PER_COMMAND {
            let next_waiter = self
                .first_waiter()
                .filter(|waiter| waiter.sharing.is_shared() && self.has_room(waiter.sharing));
            let token = next_waiter.map(|waiter| waiter.token.clone());
            let Some(waiter) = token.and_then(|token| self.leave_queue(&token)) else {
                return;
            };
            self.add_holder(HolderEntry {
                token: waiter.token,
                until: now + micros(waiter.lease),
                sharing: waiter.sharing,
            });
        }
    }

    /// Adds a holder to a shared lock. Replaces any entry with the same token, so that a retried command does not add the holder twice.
    fn add_holder(&mut self, holder: HolderEntry) {
        self.holders.retain(|other| other.token != holder.token);
        self.holders.push(holder);
    }

    /// Whether one more client can hold the lock. The current holders and the new client each specify a maximum number of holders. The
    /// lowest maximum applies.
    fn has_room(&self, sharing: Sharing) -> bool {
        let limits = self
            .holders
            .iter()
            .map(|holder| holder.sharing.max_holders());
        self.holders.len() < limits.fold(sharing.max_holders(), u32::min) as usize
    }

    fn is_shared(&self) -> bool {
        let first = self.holders.first();
        first.is_some_and(|holder| holder.sharing.is_shared())
    }

    fn holder_index(&self, token: &[u8]) -> Option<usize> {
        self.holders
            .iter()
            .position(|holder| *holder.token == *token)
    }

    /// Returns the state of the lock, as reported to a request that is not one of the holders.
    fn state_for_non_holder(&self, now: u64, command: &Command<'_>) -> KeyState<'static> {
        match self.is_shared() && command.sharing.is_shared() {
            // Hide the other holders of a shared lock. If the client saw them, it would wrongly conclude that one of them had overwritten
            // the client's token.
            true => KeyState {
                force_release_marker: self.force_release_marker_at(now),
                ..KeyState::new(KeyHolder::Nobody)
            },
            false => self.state(now, None),
        }
    }

    /// Returns the state of the lock. If the calling request has an entry in `holders`, pass the index of that entry as `own_index`. The
    /// result then shows that entry as the holder, even if the entry has expired.
    fn state(&self, now: u64, own_index: Option<usize>) -> KeyState<'static> {
        let entry = match own_index {
            Some(own_index) => self.holders.get(own_index),
            None => self.current_holders(now).next(),
        };
        let holder = match entry {
            None => KeyHolder::Nobody,
            Some(entry) if entry.sharing.is_shared() && own_index.is_none() => {
                KeyHolder::SharedHolders
            }
            Some(entry) => KeyHolder::Token(Cow::Owned(entry.token.to_vec())),
        };
        // Report the remaining time only for an exclusive lock. A shared lock has several holders, and the lease of `entry` may not be the
        // first to end.
        let exclusive_holder = entry.filter(|entry| !entry.sharing.is_shared());
        let expiring_holder = exclusive_holder.filter(|entry| entry.until < u64::MAX);
        let remaining = expiring_holder.map(|entry| entry.until.saturating_sub(now));
        KeyState {
            remaining: remaining.map(Duration::from_micros),
            force_release_marker: self.force_release_marker_at(now),
            ..KeyState::new(holder)
        }
    }

    fn force_release_marker_at(&self, now: u64) -> Option<Cow<'static, [u8]>> {
        let marker = self
            .force_release_marker
            .as_ref()
            .filter(|(_, until)| *until > now);
        marker.map(|(marker, _)| Cow::Owned(marker.to_vec()))
    }

    fn next_fence(&mut self, now: u64, floor: Option<u64>) -> Result<Option<u64>, FenceFault> {
        let Some(floor) = floor else {
            return Ok(None);
        };
        self.fence = Some(fence::new_fence(now, self.fence, floor)?);
        Ok(self.fence)
    }

    /// Returns a new queue entry for a waiter. If the waiter is already queued, its `joined_at` never increases, so it keeps its place.
    fn queue_entry(&self, now: u64, token: &[u8], waiter: &Waiter) -> QueueEntry {
        let existing_entry = self.queue.iter().find(|entry| *entry.token == *token);
        let joined_at = now.saturating_sub(micros(waiter.waited));
        QueueEntry {
            token: token.into(),
            joined_at: existing_entry.map_or(joined_at, |existing_entry| {
                existing_entry.joined_at.min(joined_at)
            }),
            until: now + micros(waiter.lease),
            lease: waiter.lease,
            sharing: waiter.sharing,
        }
    }

    fn join_queue(&mut self, entry: QueueEntry) {
        self.leave_queue(&entry.token);
        self.queue.push(entry);
    }

    fn leave_queue(&mut self, token: &[u8]) -> Option<QueueEntry> {
        let index = self.queue.iter().position(|entry| *entry.token == *token);
        index.map(|index| self.queue.remove(index))
    }

    fn first_waiter(&self) -> Option<&QueueEntry> {
        self.queue.iter().min_by_key(|entry| entry.joined_at)
    }
}

fn new_holder(now: u64, command: &Command<'_>, attempt: u32) -> HolderEntry {
    HolderEntry {
        token: command.tokens.token(attempt).as_bytes().into(),
        until: now + micros(command.ttl),
        sharing: command.sharing,
    }
}
