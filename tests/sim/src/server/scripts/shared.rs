//! The scripts for shared locks, translated from Lua. A shared lock is a sorted set of tokens, with
//! markers for its limits and its fence.
//!
//! The originals are in `core/src/commands/lua/`. A holder's score is its expiry time in ms.
//! A limit's score is the expiry time of its last lease, negated. The fence is the member `f`,
//! followed by its number.

use tenure_core::time::Tick;

use super::run::{ScriptResult, ScriptRun};
use crate::server::Server;
use crate::server::keys::{KeyValue, Keys, Scores, ServerReply, number};

/// The score of the fence marker. With this score, the marker stays as long as the lock has
/// holders.
const FENCE_SCORE: i64 = -(1 << 53);
/// The maximum number of waiters that one command admits.
const MAX_ADMITTED: usize = 100;

/// A token on the server, and the true time at which it expires.
pub type StoredToken = (Vec<u8>, Option<Tick>);

/// A summary of the holders of a shared lock.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Holders {
    count: u64,
    /// The lowest limit in force.
    max: Option<u64>,
    pub(crate) fence: Option<u64>,
}

impl Holders {
    /// Returns whether there is room for another holder with this limit.
    pub(crate) fn have_room(&self, limit: &[u8]) -> bool {
        let limits = [self.max, parse_unsigned(limit)];
        limits.iter().flatten().all(|max| self.count < *max)
    }
}

/// Returns whether a sorted set is a shared lock. Its last member is then a token, which starts
/// with `tn1:`. Other sets belong to other programs.
pub(crate) fn is_lock(scores: &Scores) -> bool {
    let last = scores
        .iter()
        .max_by_key(|(member, score)| (**score, *member));
    last.is_some_and(|(member, _)| member.starts_with(b"tn1:"))
}

/// Parses a non-negative number. Returns `None` for anything else, such as the limit `*`.
fn parse_unsigned(limit: &[u8]) -> Option<u64> {
    number(limit).and_then(|limit| u64::try_from(limit).ok())
}

impl ScriptRun<'_> {
    /// Removes expired holders and markers, and returns the remaining holders. Deletes the key if
    /// no holder is left.
    pub(crate) fn holders(&mut self) -> ScriptResult<Option<Holders>> {
        let key = &self.keys[0];
        match self.server.keys.stored(key) {
            Some(KeyValue::Sorted(scores)) if is_lock(scores) => {}
            _ => return Ok(None),
        }
        let ms = self.now_ms();
        let scores = self.server.keys.scores(key)?;
        let expired = scores.iter().filter(|(_, score)| score.abs() <= ms);
        for (member, _) in expired {
            self.remove_member(member)?;
        }
        let mut holders = Holders::default();
        for (member, score) in self.server.keys.scores(key)? {
            match member.strip_prefix(b"f") {
                _ if score > 0 => holders.count += 1,
                Some(fence) => holders.fence = parse_unsigned(fence),
                None => {
                    let limit = parse_unsigned(&member).unwrap_or(u64::MAX);
                    holders.max = Some(holders.max.map_or(limit, |max| max.min(limit)));
                }
            }
        }
        if holders.count == 0 {
            self.server.keys.remove(key);
            return Ok(None);
        }
        Ok(Some(holders))
    }

    /// Adds or renews a holder and the marker for its limit.
    pub(crate) fn add(&mut self, token: &[u8], ms: u64, limit: &[u8]) -> ScriptResult<()> {
        self.server.check_local(&self.keys[0])?;
        self.check_memory()?;
        let until = self.now_ms() + i64::try_from(ms).unwrap_or(i64::MAX / 2);
        let key = &self.keys[0];
        self.server.keys.add(key, token, until)?;
        if parse_unsigned(limit).is_some() {
            let before = self.server.keys.scores(key)?.get(limit).copied();
            let marker = before.map_or(-until, |before| before.min(-until));
            self.server.keys.add(key, limit, marker)?;
        }
        Ok(())
    }

    /// Sets the common fence of the holders.
    pub(crate) fn mark_fence(&mut self, old: Option<u64>, new: u64) -> ScriptResult<()> {
        if old == Some(new) {
            return Ok(());
        }
        if let Some(old) = old {
            self.remove_member(format!("f{old}").as_bytes())?;
        }
        let marker = format!("f{new}");
        self.server
            .keys
            .add(&self.keys[0], marker.as_bytes(), FENCE_SCORE)
    }

    /// Removes a token or a marker, and returns whether it existed.
    pub(crate) fn remove_member(&mut self, token: &[u8]) -> ScriptResult<bool> {
        self.wrote = true;
        let key = &self.keys[0];
        let existed = self.server.keys.scores(key)?.contains_key(token);
        self.server.keys.remove_member(key, token)?;
        Ok(existed)
    }

    /// Admits waiters from the front of the queue, as long as they can share the lock. The entry of
    /// a shared request is `lease token limit`, and all that follows `lease` becomes its member.
    pub(crate) fn admit(&mut self) -> ScriptResult<()> {
        for _ in 0..MAX_ADMITTED {
            let (Some((head, _)), Some(holders)) = (self.first()?, self.holders()?) else {
                break;
            };
            let mut parts = head.splitn(3, |byte| *byte == b' ');
            let (Some(ms), Some(_), Some(limit)) = (parts.next(), parts.next(), parts.next())
            else {
                break;
            };
            if !holders.have_room(limit) {
                break;
            }
            self.leave(&head)?;
            let ms = parse_unsigned(ms).unwrap_or_default();
            self.add(
                &head[head.iter().position(|byte| *byte == b' ').unwrap_or(0) + 1..],
                ms,
                limit,
            )?;
        }
        self.expire_with_last_holder()
    }

    pub(crate) fn expire_with_last_holder(&mut self) -> ScriptResult<()> {
        let key = &self.keys[0];
        let last = self.server.keys.scores(key)?.values().max().copied();
        let last = last.and_then(|last| u64::try_from(last).ok());
        self.server.keys.expire_at(key, last.unwrap_or_default());
        Ok(())
    }
}

impl Server {
    /// Returns the tokens of all holders of `key`.
    pub fn tokens(&mut self, now: Tick, key: &[u8]) -> Vec<StoredToken> {
        let now_ms = self.now_ms(now);
        self.keys.expire(now_ms);
        let ends = |ms: u64| self.clock.when(now, ms * 1_000);
        match self.keys.stored(key) {
            Some(KeyValue::Text(token)) => vec![(token.clone(), self.keys.expires(key).map(ends))],
            Some(KeyValue::Sorted(scores)) => {
                let holders = scores.iter().filter(|(_, score)| **score > 0);
                let ends = |score: i64| ends(score.unsigned_abs());
                holders
                    .map(|(token, score)| (token.clone(), Some(ends(*score))))
                    .collect()
            }
            Some(KeyValue::List(_) | KeyValue::Fenced { .. }) | None => Vec::new(),
        }
    }

    /// `RENEW_SHARED`
    pub(crate) fn renew_shared(
        &mut self,
        now: Tick,
        keys: &[Vec<u8>],
        arguments: &[Vec<u8>],
    ) -> ServerReply {
        let ([key], [old, ms, new, limit]) = (keys, arguments) else {
            return ServerReply::Error(
                "ERR wrong number of keys or arguments for this script".to_owned(),
            );
        };
        self.keys.track_read(key);
        match self.keys.stored(key) {
            None => return ServerReply::Null,
            Some(KeyValue::Text(token)) => return ServerReply::Bulk(token.clone()),
            Some(KeyValue::List(_) | KeyValue::Fenced { .. }) => return ServerReply::Int(0),
            Some(KeyValue::Sorted(scores))
                if !scores.contains_key(old) && !scores.contains_key(new) =>
            {
                return ServerReply::Null;
            }
            Some(KeyValue::Sorted(_)) => {}
        }
        let mut run = ScriptRun::begin(self, now, keys);
        // The first write of the script is a removal, so the script also works if the server is out
        // of memory.
        run.wrote = true;
        let ms = parse_unsigned(ms).unwrap_or_default();
        let renewed = (|| {
            run.add(new, ms, limit)?;
            if old != new {
                run.remove_member(old)?;
            }
            run.expire_with_last_holder()
        })();
        let reply = renewed.map_or_else(|reply| reply, |()| ServerReply::Int(1));
        self.fail_if_injected(reply)
    }
}

impl Keys {
    /// `ZRANK key member`
    pub(crate) fn rank(&mut self, key: &[u8], member: &[u8]) -> ServerReply {
        self.track_read(key);
        match self.in_order(key) {
            Err(error) => error,
            Ok(members) => match members.iter().position(|other| other == member) {
                Some(at) => ServerReply::Int(at as i64),
                None => ServerReply::Null,
            },
        }
    }

    /// `ZRANGEBYSCORE key (0 +inf LIMIT 0 count WITHSCORES`, or with `-inf (0` if `sign` is -1. The
    /// reply always has the flat form of RESP2.
    pub(crate) fn members_with_sign(&mut self, key: &[u8], sign: i64, count: &[u8]) -> ServerReply {
        self.track_read(key);
        let count = parse_unsigned(count).and_then(|count| usize::try_from(count).ok());
        let scores = match self.scores(key) {
            Ok(scores) => scores,
            Err(error) => return error,
        };
        let members = self.in_order(key).unwrap_or_default().into_iter();
        let holders = members.filter(|member| scores[member].signum() == sign);
        ServerReply::Array(
            holders
                .take(count.unwrap_or(usize::MAX))
                .flat_map(|member| [member.clone(), scores[&member].to_string().into_bytes()])
                .map(ServerReply::Bulk)
                .collect(),
        )
    }

    /// Returns the members of a sorted set in the order of their scores.
    fn in_order(&self, key: &[u8]) -> ScriptResult<Vec<Vec<u8>>> {
        let scores = self.scores(key)?.into_iter();
        let mut members: Vec<_> = scores.map(|(member, score)| (score, member)).collect();
        members.sort();
        Ok(members.into_iter().map(|(_, member)| member).collect())
    }
}
