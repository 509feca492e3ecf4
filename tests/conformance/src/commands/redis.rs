//! Wraps Redis and Valkey in an [`Engine`], to compare their scripts and commands with the
//! reference.
//!
//! An [`Exchange`] builds the commands, as in the real client. They are executed one at a time,
//! without a lease table.

use std::time::Duration;

use tenure_client::StoreFault;
use tenure_client::engine::{
    Action, AfterRelease, Bytes, Command, Engine, KeyHolder, KeyInfo, KeyState, Progress, Reply,
    StoreError,
};
use tenure_core::commands::{Capabilities, CommandForm, Exchange, FORCE_RELEASE};
use tenure_core::config::{LeaseConfig, Wait};
use tenure_core::connection::ServerInfo;
use tenure_core::fence::FenceFault;
use tenure_core::lease::OpKind;
use tenure_core::leases::{LeaseRequest, LeaseTable, Op, Options};
use tenure_core::names::{FENCE_SUFFIX, FORCE_RELEASE_SUFFIX, Names};
use tenure_core::time::Tick;
use tenure_support::{Client, Failure, Reply as RedisReply, Server};

use super::{Quirks, TestedStore, generator, names};

/// Subtracts `ARGV[1]` seconds from all times on the server.
///
/// Times are stored in TTLs, in fences, and in the scores of sorted sets. The markers of a shared
/// lock have negated times as scores.
const SHIFT_TIMES: &str = "local ms,us=ARGV[1]*1000,ARGV[1]*1000000
local function number(n) return string.format('%.0f',n) end
for _,k in ipairs(redis.call('KEYS','*')) do
  local ends=redis.call('PEXPIRETIME',k)-ms
  if redis.call('TYPE',k).ok=='zset' then
    local by=string.match(k,':queue$') and us or ms
    local all=redis.call('ZRANGE',k,0,-1,'WITHSCORES')
    redis.call('DEL',k)
    for i=1,#all,2 do local m,s=all[i],tonumber(all[i+1])
      if string.sub(m,1,1)=='f' then m='f'..number(string.sub(m,2)-us)
      elseif s<0 then s=s+by else s=s-by end
      redis.call('ZADD',k,number(s),m) end
  elseif string.match(k,':fence$') then
    redis.call('SET',k,number(redis.call('GET',k)-us)) end
  redis.call('PEXPIREAT',k,number(ends)) end";

struct Redis {
    client: Client,
    names: Names,
    capabilities: Capabilities,
    /// The template for the operation of each command.
    op: Op,
}

/// Returns the store for a server that no other test uses.
///
/// # Errors
/// The server cannot be reached.
pub fn tested_store(server: &Server, info: &ServerInfo) -> Result<TestedStore, Failure> {
    let names = names();
    let mut leases = LeaseTable::new(names.clone(), 1);
    let request = LeaseRequest {
        name: b"a",
        timing: LeaseConfig::new(Duration::from_secs(1)).build()?,
        wait: Wait::Now,
        options: Options::default(),
        secret: [0; 16],
        requested_at_ms: 0,
    };
    leases.acquire(Tick::ZERO, &request)?;
    let (mut flush_client, mut time_client) = (server.client()?, server.client()?);
    Ok(TestedStore {
        engine: Box::new(Redis {
            client: server.client()?,
            names,
            capabilities: Capabilities::of(info),
            op: leases.poll_op(Tick::ZERO).ok_or("the first attempt")?,
        }),
        clear: Box::new(move || Ok(flush_client.cmd(&["FLUSHALL"]).map(drop)?)),
        advance_time: Box::new(move |seconds| {
            match time_client.cmd(&["EVAL", SHIFT_TIMES, "0", &seconds.to_string()])? {
                RedisReply::Error(error) => Err(error.into()),
                _ => Ok(()),
            }
        }),
        quirks: Quirks {
            forgets_expired: true,
            keeps_limits: true,
            has_no_clock: false,
            releases_first: false,
        },
    })
}

impl Redis {
    fn send<A: AsRef<[u8]>>(&mut self, arguments: &[A]) -> Result<RedisReply, StoreError> {
        let answer = self.client.cmd(arguments);
        answer.map_err(|error| StoreError::new(StoreFault::Io, error.to_string()))
    }

    fn op(&self, command: &Command<'_>) -> Op {
        let (kind, fair) = match command.action {
            Action::Acquire { attempt, queue } => (OpKind::Acquire { attempt }, queue.is_some()),
            Action::Swap {
                old_attempt: old,
                new_attempt: new,
            } if old == new => (OpKind::Renew { attempt: new }, false),
            Action::Swap {
                old_attempt: old,
                new_attempt: attempt,
            } if command.fence.is_some() => (OpKind::ReplaceOldToken { attempt, old }, false),
            Action::Swap {
                old_attempt: old,
                new_attempt: attempt,
            } => (OpKind::RotateToken { attempt, old }, false),
            Action::Read { attempt } => (OpKind::Read { attempt }, false),
            Action::Release { after_release, .. } => (
                OpKind::Release,
                matches!(after_release, AfterRelease::HandOver { .. }),
            ),
        };
        let after_release = match command.action {
            Action::Release { after_release, .. } => Some(after_release),
            _ => None,
        };
        Op {
            kind,
            fair,
            shared: command.sharing.is_shared(),
            fenced: command.fence.is_some(),
            keep_locked: matches!(after_release, Some(AfterRelease::KeepLocked(_))),
            waits: false,
            ..self.op
        }
    }

    fn execute_one(&mut self, command: &Command<'_>) -> Result<Reply, StoreError> {
        let exchange = Exchange::new(&self.capabilities, self.op(command));
        let mut commands: Vec<Vec<Vec<u8>>> = Vec::new();
        exchange.commands(command, |arguments| {
            commands.push(arguments.iter().map(|argument| argument.to_vec()).collect());
        });
        let answers = commands.iter().map(|command| self.send(command));
        let answers = answers.collect::<Result<Vec<RedisReply>, StoreError>>()?;
        if let Action::Release {
            holder_token_count, ..
        } = command.action
        {
            let mut released = answers.iter().map(|answer| *answer == RedisReply::Int(1));
            let at = released.position(|released| released);
            return Ok(Reply::Released {
                // A script that gets all tokens reports directly whether one of them held the lock.
                was_held: at.is_some_and(|at| {
                    exchange.op.fair || exchange.op.keep_locked || at < holder_token_count
                }),
                force_release_marker: self.force_release_marker(command.key)?,
            });
        }
        let is_acquire = matches!(command.action, Action::Acquire { .. });
        Ok(match answers.last().unwrap_or(&RedisReply::Nil) {
            RedisReply::Simple(_) => Reply::Granted { fence: None },
            RedisReply::Nil if is_acquire => Reply::Granted { fence: None },
            RedisReply::Int(_) if let Action::Read { attempt } = command.action => {
                let own = command.tokens.token(attempt);
                self.refused(command, holder(own.as_bytes()))?
            }
            RedisReply::Int(fence @ 1..) => Reply::Granted {
                fence: command.fence.map(|_| fence.unsigned_abs()),
            },
            RedisReply::Int(-1) => FenceFault::FenceAboveTooHigh.into(),
            RedisReply::Int(-2) => FenceFault::CounterTooHigh.into(),
            RedisReply::Nil => self.refused(command, KeyHolder::Nobody)?,
            // The command looked for the token in a sorted set, but the lock is not shared.
            RedisReply::Error(_) if exchange.op.shared => {
                match self.send(&[&b"GET"[..], command.key])? {
                    RedisReply::Bulk(token) => self.refused(command, holder(&token))?,
                    _ => self.refused(command, KeyHolder::Nobody)?,
                }
            }
            RedisReply::Int(0) | RedisReply::Error(_) => {
                self.refused(command, KeyHolder::SharedHolders)?
            }
            // `SET .. IFEQ .. GET` returns the old token, which was replaced if it is the right
            // one.
            RedisReply::Bulk(token)
                if let Action::Swap {
                    old_attempt: old, ..
                } = command.action
                    && exchange.form == CommandForm::SetWithGet
                    && command.tokens.token(old).as_bytes() == token =>
            {
                Reply::Granted { fence: None }
            }
            RedisReply::Bulk(token) => self.refused(command, holder(token))?,
            RedisReply::Array(found) => {
                let holder = match &found[..] {
                    [_, RedisReply::Int(-1), ..] => KeyHolder::SharedHolders,
                    [RedisReply::Bulk(none), ..] if none.is_empty() => KeyHolder::SharedHolders,
                    [RedisReply::Bulk(token), ..] => holder(token),
                    _ => KeyHolder::Nobody,
                };
                let reply = self.refused(command, holder)?;
                match (found.len(), reply) {
                    (3, Reply::Refused(found)) => Reply::QueueFull(found),
                    (_, reply) => reply,
                }
            }
            answer => {
                let text = format!("unexpected reply: {answer:?}");
                return Err(StoreError::new(StoreFault::Unusable, text));
            }
        })
    }

    fn refused(&mut self, command: &Command<'_>, holder: KeyHolder) -> Result<Reply, StoreError> {
        let has_one_holder =
            matches!(holder, KeyHolder::Token(_)) && !self.is_shared(command.key)?;
        let remaining = match has_one_holder {
            true => self.remaining(command.key)?,
            false => None,
        };
        Ok(Reply::Refused(KeyState {
            remaining,
            force_release_marker: self.force_release_marker(command.key)?,
            ..KeyState::new(holder)
        }))
    }

    fn is_shared(&mut self, key: &[u8]) -> Result<bool, StoreError> {
        Ok(self.send(&[&b"TYPE"[..], key])?.text() == "zset")
    }

    fn remaining(&mut self, key: &[u8]) -> Result<Option<Duration>, StoreError> {
        Ok(match self.send(&[&b"PTTL"[..], key])? {
            RedisReply::Int(ms) => u64::try_from(ms).ok().map(Duration::from_millis),
            _ => None,
        })
    }

    fn force_release_marker(&mut self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let note = self.names.helper_key(key, FORCE_RELEASE_SUFFIX);
        Ok(match self.send(&[&b"GET"[..], &note])? {
            RedisReply::Bulk(note) => Some(without_limit(&note).to_vec().into()),
            _ => None,
        })
    }

    fn inspect_one(&mut self, key: &Bytes) -> Result<KeyInfo, StoreError> {
        let counter = self.names.helper_key(key, FENCE_SUFFIX);
        let counter = self.send(&[&b"GET"[..], &counter])?;
        let (tokens, remaining) = match self.send(&[&b"GET"[..], key])? {
            RedisReply::Bulk(token) => (vec![without_limit(&token).into()], self.remaining(key)?),
            RedisReply::Error(_) => self.holders(key)?,
            _ => Default::default(),
        };
        Ok(KeyInfo {
            tokens,
            remaining,
            fence: counter.text().parse().ok(),
        })
    }

    /// Returns the tokens of the holders of a shared lock, and the longest remaining lease.
    fn holders(&mut self, key: &[u8]) -> Result<(Vec<Bytes>, Option<Duration>), StoreError> {
        let now = "return redis.call('TIME')[1]*1000";
        let now = self.send(&["EVAL", now, "0"])?.text();
        let range = [
            &b"ZRANGEBYSCORE"[..],
            key,
            now.as_bytes(),
            b"+inf",
            b"WITHSCORES",
        ];
        let RedisReply::Array(holders) = self.send(&range)? else {
            return Ok(Default::default());
        };
        let tokens = holders.iter().step_by(2).map(RedisReply::text);
        let tokens = tokens.map(|token| without_limit(token.as_bytes()).into());
        let ms = |text: String| text.parse::<u64>().ok();
        let last = holders.last().and_then(|last| ms(last.text()));
        let left = last
            .zip(ms(now))
            .map(|(last, now)| last.saturating_sub(now));
        Ok((tokens.collect(), left.map(Duration::from_millis)))
    }
}

impl Engine for Redis {
    fn open(&mut self, _: Duration) -> Result<(), StoreError> {
        Ok(())
    }

    fn execute(
        &mut self,
        commands: &[Command<'_>],
        _: Duration,
    ) -> Vec<Result<Progress, StoreError>> {
        let replies = commands
            .iter()
            .map(|command| self.execute_one(command).map(Progress::Done));
        replies.collect()
    }

    fn inspect(&mut self, keys: &[Bytes], _: Duration) -> Result<Vec<KeyInfo>, StoreError> {
        keys.iter().map(|key| self.inspect_one(key)).collect()
    }

    fn list(&mut self, _: &[u8], _: Duration) -> Result<Vec<Bytes>, StoreError> {
        let mut taken = generator::keys();
        let mut found = Vec::new();
        for key in taken.drain(..) {
            if self.send(&[&b"EXISTS"[..], &key])? == RedisReply::Int(1) {
                found.push(key);
            }
        }
        Ok(found)
    }

    fn force_release(
        &mut self,
        key: &[u8],
        by: &str,
        expected_token: Option<&[u8]>,
        _: Duration,
    ) -> Result<Option<Bytes>, StoreError> {
        let note = self.names.helper_key(key, FORCE_RELEASE_SUFFIX);
        let mut arguments = vec![
            &b"EVAL"[..],
            FORCE_RELEASE.text.as_bytes(),
            b"2",
            key,
            &note,
        ];
        arguments.push(by.as_bytes());
        arguments.extend(expected_token);
        Ok(match self.send(&arguments)? {
            RedisReply::Bulk(token) => Some(token.into()),
            _ => None,
        })
    }
}

fn holder(token: &[u8]) -> KeyHolder {
    KeyHolder::Token(without_limit(token).into())
}

/// Removes the limit that follows the token when a shared lock is handed over to a waiter.
fn without_limit(token: &[u8]) -> &[u8] {
    token.split(|byte| *byte == b' ').next().unwrap_or_default()
}
