//! The scripts for fair locks, translated from Lua. This module shares no logic with the client,
//! because tests compare the two.

use tenure_core::time::Tick;

use super::fence::NextFence;
use super::run::{ScriptResult, ScriptRun};
use super::shared::{Holders, is_lock};
use crate::server::Server;
use crate::server::keys::{KeyValue, ServerReply, number};

/// The arguments of `ACQUIRE_FAIR`, and the key of the fence counter.
struct AcquireArguments<'a> {
    token: &'a [u8],
    /// The length of the lease.
    ms: &'a [u8],
    /// The queue entry. Empty if the request does not wait.
    entry: &'a [u8],
    waited_us: &'a [u8],
    counter: &'a [u8],
    /// The number that the fence must exceed. Empty if the request needs no fence.
    floor: &'a [u8],
    max_waiters: Option<i64>,
    /// The maximum number of holders, or `*`. `None` if the request is exclusive.
    limit: Option<&'a [u8]>,
    /// The tokens of the earlier attempts of a shared request.
    earlier_tokens: &'a [Vec<u8>],
}

impl Server {
    /// `ACQUIRE_FAIR`
    pub(crate) fn acquire_fair(
        &mut self,
        now: Tick,
        keys: &[Vec<u8>],
        arguments: &[Vec<u8>],
    ) -> ServerReply {
        let ([key, _, _, counter], [token, ms, entry, waited_us, floor, optional @ ..]) =
            (keys, arguments)
        else {
            return ServerReply::Error(
                "ERR wrong number of keys or arguments for this script".to_owned(),
            );
        };

        let mut run = ScriptRun::begin(self, now, keys);
        run.read(key);
        let current = match run.server.keys.stored(key) {
            None => None,
            Some(KeyValue::Sorted(scores)) if is_lock(scores) => None,
            Some(KeyValue::Text(token)) => Some(token.clone()),
            Some(_) => return ServerReply::Int(0),
        };

        let max_waiters = optional.first().and_then(|max_waiters| number(max_waiters));
        let arguments = AcquireArguments {
            token,
            ms,
            entry,
            waited_us,
            counter,
            floor,
            max_waiters: max_waiters.filter(|max_waiters| *max_waiters > 0),
            limit: optional.get(1).map(Vec::as_slice),
            earlier_tokens: optional.get(2..).unwrap_or_default(),
        };
        let result = run.acquire_fair(current, arguments);

        // An injected fault waits for a script that writes.
        let wrote = run.wrote;
        let reply = result.unwrap_or_else(|reply| reply);
        if wrote {
            self.fail_if_injected(reply)
        } else {
            reply
        }
    }

    /// `HAND_OVER`
    pub(crate) fn hand_over(
        &mut self,
        now: Tick,
        keys: &[Vec<u8>],
        arguments: &[Vec<u8>],
    ) -> ServerReply {
        let ([key, _, _], [entry, next, waited_us, count, tokens @ ..]) = (keys, arguments) else {
            return ServerReply::Error(
                "ERR wrong number of keys or arguments for this script".to_owned(),
            );
        };
        let mut run = ScriptRun::begin(self, now, keys);
        run.read(key);
        let current = match run.server.keys.stored(key) {
            Some(KeyValue::Text(token)) => Some(token.clone()),
            _ => None,
        };
        let holder_token_count = number(count).and_then(|count| usize::try_from(count).ok());
        let result = run.hand_over(
            current,
            entry,
            (next, waited_us),
            (holder_token_count.unwrap_or(0), tokens),
        );
        let reply = result.unwrap_or_else(|reply| reply);
        self.fail_if_injected(reply)
    }
}

impl ScriptRun<'_> {
    fn acquire_fair(
        &mut self,
        mut current: Option<Vec<u8>>,
        arguments: AcquireArguments<'_>,
    ) -> ScriptResult<ServerReply> {
        let AcquireArguments {
            token,
            ms,
            entry,
            waited_us,
            counter,
            floor,
            max_waiters,
            limit,
            earlier_tokens,
        } = arguments;

        self.remove_expired_waiters()?;
        let mut holders = self.holders_without(earlier_tokens)?;
        let first = self.first()?;
        let ticket = self.ticket(entry, waited_us)?;

        // The lock may already belong to this request: another script has admitted it to a shared
        // lock, or has handed the lock over to it.
        let own = hand_over_token(entry);
        let was_admitted = holders.is_some() && {
            let members = self.server.keys.scores(&self.keys[0])?;
            members.contains_key(token) || own.is_some_and(|own| members.contains_key(own))
        };
        let was_handed_over = was_admitted || current.is_some() && current.as_deref() == own;

        // Otherwise the request needs room, and no waiter may be ahead of it.
        let is_first = match &first {
            None => true,
            Some((other, before)) => other == entry || (!entry.is_empty() && ticket < *before),
        };
        let has_room = current.is_none()
            && match (&holders, limit) {
                (None, _) => true,
                (Some(holders), Some(limit)) => holders.have_room(limit),
                (Some(_), None) => false,
            };

        // The fence comes first, because it can be refused. The holders of a shared lock have a
        // common fence, as long as it exceeds their floors.
        if was_handed_over || (has_room && is_first) {
            let mut fence = 1;
            let common = holders.take().and_then(|holders| holders.fence);
            if !floor.is_empty() {
                let is_above = |common: &u64| {
                    let floor = number(floor).and_then(|floor| u64::try_from(floor).ok());
                    floor.is_some_and(|floor| *common > floor)
                };
                let issued = match common.filter(is_above) {
                    Some(common) => common,
                    None => self.issue_fence(counter, floor)?,
                };
                fence = i64::try_from(issued).unwrap_or(i64::MAX);
            }

            let Some(limit) = limit else {
                self.set(token, ms)?;
                self.leave(entry)?;
                return Ok(ServerReply::Int(fence));
            };

            // A shared lock is a sorted set. The token of the request replaces the one from a
            // hand-over or an admission, and the next waiters may have room too.
            if current.is_some() {
                self.wrote = true;
                self.server.keys.remove(&self.keys[0]);
            }
            let ms = number(ms).and_then(|ms| u64::try_from(ms).ok());
            self.add(token, ms.unwrap_or_default(), limit)?;
            if was_admitted && let Some(own) = own {
                self.remove_member(own)?;
            }
            self.leave(entry)?;
            if !floor.is_empty() {
                self.mark_fence(common, u64::try_from(fence).unwrap_or_default())?;
            }
            self.admit()?;
            return Ok(ServerReply::Int(fence));
        }

        // The request does not get the lock. If the lock is free, the first waiter gets it.
        if current.is_none()
            && holders.is_none()
            && let Some((head, _)) = first
        {
            current = Some(self.hand_over_to(&head)?);
        }
        let full = !entry.is_empty() && self.is_full(entry, max_waiters)?;
        if !entry.is_empty() && !full {
            self.join(entry, ticket)?;
        }

        // The reply names a holder. For shared holders it has -1 in place of the TTL, because the
        // key's TTL does not say when the next of them leaves. If the queue is full, it names no
        // shared holder, has the TTL, and ends with 1.
        let key = &self.keys[0];
        self.read(key);
        let ttl = self.server.keys.pttl(key, self.now_us / 1_000);
        if holders.is_some() && !full {
            let first = match self.server.keys.members_with_sign(key, 1, b"1") {
                ServerReply::Array(with_score) => with_score.into_iter().take(1).collect(),
                _ => Vec::new(),
            };
            return Ok(ServerReply::Array(
                [first, vec![ServerReply::Int(-1)]].concat(),
            ));
        }
        let mut reply = vec![ServerReply::Bulk(current.unwrap_or_default()), ttl];
        reply.extend(full.then_some(ServerReply::Int(1)));
        Ok(ServerReply::Array(reply))
    }

    /// Removes the tokens of `earlier` attempts from a shared lock, and returns its remaining
    /// holders.
    fn holders_without(&mut self, earlier: &[Vec<u8>]) -> ScriptResult<Option<Holders>> {
        let mut has_removed = false;
        if let Some(KeyValue::Sorted(_)) = self.server.keys.stored(&self.keys[0]) {
            for token in earlier {
                has_removed |= self.remove_member(token)?;
            }
        }
        let holders = self.holders()?;
        if has_removed && holders.is_some() {
            self.expire_with_last_holder()?;
        } else if has_removed {
            // The limits and the fence end with the last holder.
            self.server.keys.remove(&self.keys[0]);
        }
        Ok(holders)
    }

    fn issue_fence(&mut self, counter: &[u8], floor: &[u8]) -> ScriptResult<u64> {
        self.read(counter);
        let NextFence {
            fence,
            counter_expires,
        } = self.server.next_fence(self.now_us, counter, floor)?;
        self.check_memory()?;
        let digits = fence.to_string().into_bytes();
        self.server
            .keys
            .put(counter, KeyValue::Text(digits), Some(counter_expires));
        Ok(fence)
    }

    fn hand_over(
        &mut self,
        current: Option<Vec<u8>>,
        entry: &[u8],
        (next, waited_us): (&[u8], &[u8]),
        (holder_token_count, tokens): (usize, &[Vec<u8>]),
    ) -> ScriptResult<ServerReply> {
        self.remove_expired_waiters()?;
        self.leave(entry)?;

        // Remove every token of the request from a shared lock, also that of an admission.
        let own = hand_over_token(entry);
        let is_shared = match self.server.keys.stored(&self.keys[0]) {
            Some(KeyValue::Sorted(scores)) => is_lock(scores),
            _ => false,
        };
        let mut was_held = false;
        if is_shared {
            if let Some(own) = own {
                self.remove_member(own)?;
            }
            for (at, token) in tokens.iter().enumerate() {
                was_held |= self.remove_member(token)? && at < holder_token_count;
            }
        }

        // The next waiter of the same process joins first, so that it can get the lock at once.
        if !next.is_empty() {
            let ticket = self.ticket(next, waited_us)?;
            self.join(next, ticket)?;
        }

        if is_shared && self.holders()?.is_some() {
            self.admit()?;
            return Ok(ServerReply::Int(i64::from(was_held)));
        }

        // No shared holder remains. Pass the lock on, unless it belongs to another request.
        let is_ours = |current: &Vec<u8>| tokens.contains(current) || Some(&**current) == own;
        if is_shared || current.as_ref().is_some_and(is_ours) {
            match self.first()? {
                Some((head, _)) => drop(self.hand_over_to(&head)?),
                None => {
                    self.server.keys.remove(&self.keys[0]);
                }
            }
        }

        was_held |= tokens
            .iter()
            .take(holder_token_count)
            .any(|token| Some(token) == current.as_ref());
        Ok(ServerReply::Int(i64::from(was_held)))
    }

    /// Removes the waiters whose waiter lease has expired.
    fn remove_expired_waiters(&mut self) -> ScriptResult<()> {
        let alive = &self.keys[2];
        self.read(alive);
        let ms = self.now_ms();
        let alive = self.server.keys.scores(alive)?;
        let dead = alive.iter().filter(|(_, until)| **until <= ms);
        let mut dead: Vec<_> = dead.map(|(entry, until)| (*until, entry.clone())).collect();
        dead.sort();
        dead.into_iter()
            .try_for_each(|(_, entry)| self.leave(&entry))
    }

    fn ticket(&mut self, entry: &[u8], waited_us: &[u8]) -> ScriptResult<i64> {
        let queue = &self.keys[1];
        self.read(queue);
        let previous = self.server.keys.scores(queue)?.get(entry).copied();
        let waited_us = std::str::from_utf8(waited_us)
            .ok()
            .and_then(|waited_us| waited_us.parse().ok());
        let ticket = self.now_us.saturating_sub(waited_us.unwrap_or(0));
        let ticket = i64::try_from(ticket).unwrap_or(i64::MAX);
        Ok(previous.map_or(ticket, |previous| previous.min(ticket)))
    }

    /// Returns whether the queue is full and does not already contain `entry`.
    fn is_full(&mut self, entry: &[u8], max_waiters: Option<i64>) -> ScriptResult<bool> {
        let queue = &self.keys[1];
        self.read(queue);
        let queue = self.server.keys.scores(queue)?;
        let waiting = i64::try_from(queue.len()).unwrap_or(i64::MAX);
        Ok(!queue.contains_key(entry)
            && max_waiters.is_some_and(|max_waiters| waiting >= max_waiters))
    }

    fn join(&mut self, entry: &[u8], ticket: i64) -> ScriptResult<()> {
        let queue = &self.keys[1];
        let alive = &self.keys[2];
        let until = self.now_ms() + i64::try_from(waiter_lease(entry)).unwrap_or(0);
        self.check_memory()?;
        self.server.keys.add(queue, entry, ticket)?;
        self.server.keys.add(alive, entry, until)?;
        self.read(alive);
        let last = self.server.keys.scores(alive)?.values().max().copied();
        for key in [queue, alive] {
            let last = u64::try_from(last.unwrap_or(until)).unwrap_or_default();
            self.server.keys.expire_at(key, last);
        }
        Ok(())
    }

    /// Hands the lock over to a waiter, and removes this waiter from the queue.
    fn hand_over_to(&mut self, entry: &[u8]) -> ScriptResult<Vec<u8>> {
        let token = hand_over_token(entry).unwrap_or_default().to_vec();
        self.leave(entry)?;
        let ms = waiter_lease(entry).to_string();
        self.set(&token, ms.as_bytes())?;
        Ok(token)
    }

    fn set(&mut self, token: &[u8], ms: &[u8]) -> ScriptResult<()> {
        self.server.check_local(&self.keys[0])?;
        self.check_memory()?;
        let set = [
            self.keys[0].clone(),
            token.to_vec(),
            b"PX".to_vec(),
            ms.to_vec(),
        ];
        let now_ms = self.now_us / 1_000;
        match self.server.keys.set(self.server.server_model, &set, now_ms) {
            ServerReply::Ok => Ok(()),
            other => Err(other),
        }
    }
}

/// Returns the token that is written when the lock is handed over to the waiter with this entry.
fn hand_over_token(entry: &[u8]) -> Option<&[u8]> {
    let blank = entry.iter().position(|byte| *byte == b' ')?;
    Some(&entry[blank + 1..])
}

fn waiter_lease(entry: &[u8]) -> u64 {
    let digits = entry.split(|byte| *byte == b' ').next().unwrap_or_default();
    std::str::from_utf8(digits)
        .ok()
        .and_then(|it| it.parse().ok())
        .unwrap_or(0)
}
