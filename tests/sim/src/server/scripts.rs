//! `EVAL` and `EVALSHA`. A simulated server has no Lua, so it recognizes the library's scripts and
//! runs a Rust translation of each.
//!
//! The translations of `RELEASE`, `RENEW`, `REPLACE_TOKEN` and `FORCE_RELEASE` are here. The others
//! are in the modules `fence`, `fair`, `shared`, `min_hold` and `results`. `run` has what `fair`
//! and `shared` have in common.

mod fair;
mod fence;
mod fenced_write;
mod min_hold;
mod results;
mod run;
pub(crate) mod shared;

use tenure_core::commands;
use tenure_core::internal::EXTEND_FENCE_COUNTER;
use tenure_core::time::Tick;

use super::Server;
use super::keys::{FAULT_AFTER_WRITE, KeyValue, NOT_A_NUMBER, ServerReply, number};

impl Server {
    pub(crate) fn evalsha(
        &mut self,
        sha: &[u8],
        count: &[u8],
        rest: &[Vec<u8>],
        now: Tick,
    ) -> ServerReply {
        let mut known = self.scripts.iter().copied();
        let script = known.find(|script| script.sha.as_bytes().eq_ignore_ascii_case(sha));
        match (keys_and_arguments(count, rest), script) {
            (Err(error), _) if sha.len() == 40 => error,
            (Ok((keys, arguments)), Some(script)) => self.script(script, keys, arguments, now),
            _ => ServerReply::Error("NOSCRIPT No matching script. Please use EVAL.".to_owned()),
        }
    }

    pub(crate) fn eval(
        &mut self,
        text: &[u8],
        count: &[u8],
        rest: &[Vec<u8>],
        now: Tick,
    ) -> ServerReply {
        let (keys, arguments) = match keys_and_arguments(count, rest) {
            Ok(parts) => parts,
            Err(error) => return error,
        };

        // This script has no hash, so it is not cached.
        if text == EXTEND_FENCE_COUNTER.as_bytes()
            && let [counter] = keys
        {
            return self.extend_fence_counter(now, counter);
        }

        if text == fenced_write::script().as_bytes()
            && let ([lock, counter, data], [fence, value, position @ ..]) = (keys, arguments)
        {
            return self
                .keys
                .fenced_write([lock, counter, data], fence, value, position.first())
                .unwrap_or_else(|error| error);
        }

        let known = [
            &commands::RENEW,
            &commands::REPLACE_TOKEN,
            &commands::RELEASE,
            &commands::RELEASE_WITH_MIN_HOLD,
            &commands::FORCE_RELEASE,
            &commands::ACQUIRE_FENCED,
            &commands::ACQUIRE_FAIR,
            &commands::HAND_OVER,
            &commands::RENEW_SHARED,
            &commands::CHANGE_RESULT,
        ];
        let script = known
            .into_iter()
            .find(|script| script.text.as_bytes() == text);
        let Some(script) = script else {
            return ServerReply::Error(
                "ERR the simulated server knows only the scripts of this library".to_owned(),
            );
        };

        // `EVAL` also loads the script for later `EVALSHA` commands.
        if !self.scripts.iter().any(|known| known.sha == script.sha) {
            self.scripts.push(script);
        }
        self.script(script, keys, arguments, now)
    }

    /// Runs the Rust translation of one of the library's scripts.
    fn script(
        &mut self,
        script: &commands::Script,
        keys: &[Vec<u8>],
        arguments: &[Vec<u8>],
        now: Tick,
    ) -> ServerReply {
        let now_ms = self.now_ms(now);
        let nil =
            || ServerReply::Error("ERR Lua redis lib command arguments must be strings".to_owned());
        let Some(key) = keys.first() else {
            return nil();
        };

        if script.sha == commands::FORCE_RELEASE.sha {
            let reply = self.force_release(key, keys.get(1), arguments, now_ms);
            return self.fail_if_injected(reply);
        }
        if script.sha == commands::CHANGE_RESULT.sha {
            return self.change_result(now_ms, keys, arguments);
        }
        if script.sha == commands::ACQUIRE_FENCED.sha {
            self.note_lease(Some(key), arguments.get(1));
            return self.acquire_fenced(now, keys, arguments);
        }
        if script.sha == commands::ACQUIRE_FAIR.sha {
            self.note_lease(Some(key), arguments.get(1));
            return self.acquire_fair(now, keys, arguments);
        }
        if script.sha == commands::HAND_OVER.sha {
            return self.hand_over(now, keys, arguments);
        }
        if script.sha == commands::RENEW_SHARED.sha {
            return self.renew_shared(now, keys, arguments);
        }
        if script.sha == commands::RELEASE_WITH_MIN_HOLD.sha {
            return self.keep_locked(now, key, arguments);
        }

        // `RELEASE`, `RENEW` and `REPLACE_TOKEN` write only if the key has the expected token.
        let clears = script.sha == commands::RELEASE.sha;
        // The remaining scripts begin with a `GET`, which is tracked like any other read.
        self.keys.track_read(key);
        let Ok(present) = self.keys.text(key) else {
            return ServerReply::Int(0);
        };
        match (present, arguments.first()) {
            (Some(value), Some(expected)) if value == expected => {}
            _ if clears => return ServerReply::Int(0),
            (None, _) => return ServerReply::Null,
            (Some(value), _) => return ServerReply::Bulk(value.clone()),
        }

        let reply = if clears {
            self.keys.delete(&keys[..1])
        } else if script.sha == commands::RENEW.sha {
            match arguments.get(1) {
                Some(ms) => self.keys.expire_in(key, ms, now_ms),
                None => nil(),
            }
        } else if let [_, ms, value, ..] = arguments {
            let set = [key.clone(), value.clone(), b"PX".to_vec(), ms.clone()];
            match self.keys.set(self.server_model, &set, now_ms) {
                ServerReply::Ok => ServerReply::Int(1),
                other => other,
            }
        } else {
            nil()
        };
        self.fail_if_injected(reply)
    }

    pub(crate) fn fail_if_injected(&mut self, reply: ServerReply) -> ServerReply {
        if std::mem::take(&mut self.script_fails) {
            return ServerReply::Error(FAULT_AFTER_WRITE.to_owned());
        }
        reply
    }

    /// `FORCE_RELEASE`: releases a lock by force. If the key had a token of Tenure, writes the
    /// label of the operator to the helper key.
    fn force_release(
        &mut self,
        key: &[u8],
        helper: Option<&Vec<u8>>,
        arguments: &[Vec<u8>],
        now_ms: u64,
    ) -> ServerReply {
        self.keys.track_read(key);

        // Find the token to remove. For a shared lock without an expected token, the first holder
        // stands for all.
        let expected_token = arguments.get(1);
        let mut removes_all_holders = false;
        let value = match self.keys.stored(key) {
            None => return ServerReply::Int(0),
            Some(KeyValue::Text(value)) => Some(value.clone()),
            Some(KeyValue::List(_) | KeyValue::Fenced { .. }) => None,
            Some(KeyValue::Sorted(_)) => {
                removes_all_holders = expected_token.is_none();
                let first = match self.keys.members_with_sign(key, 1, b"1") {
                    ServerReply::Array(first) => first.into_iter().next(),
                    _ => None,
                };
                match (expected_token, first) {
                    (Some(expected_token), _)
                        if self.keys.rank(key, expected_token) == ServerReply::Null =>
                    {
                        return ServerReply::Int(0);
                    }
                    (Some(expected_token), _) => Some(expected_token.clone()),
                    (None, Some(ServerReply::Bulk(first))) => Some(first),
                    (None, _) => Some(Vec::new()),
                }
            }
        };
        if expected_token.is_some() && expected_token != value.as_ref() {
            return ServerReply::Int(0);
        }

        // Read the TTL while the key exists. The key of a shared lock stays if holders remain.
        let ServerReply::Int(ttl) = self.keys.pttl(key, now_ms) else {
            return ServerReply::Int(0);
        };
        if let (Some(expected_token), Some(KeyValue::Sorted(_))) =
            (expected_token, self.keys.stored(key))
        {
            let _ = self.keys.remove_member(key, expected_token);
        }
        match self.keys.members_with_sign(key, 1, b"1") {
            ServerReply::Array(left) if !removes_all_holders && !left.is_empty() => {
                // The key now expires with the last of the remaining holders.
                let scores = self.keys.scores(key).unwrap_or_default();
                let last = scores.into_values().max().unwrap_or_default();
                self.keys.expire_at(key, last.unsigned_abs());
            }
            _ => drop(self.keys.delete(&[key.to_vec()])),
        }

        // If the key was no lock, the reply is 2 for another type and 1 for a string.
        let Some(value) = value else {
            return ServerReply::Int(2);
        };
        if !value.starts_with(b"tn1:") || value.len() > 256 {
            return ServerReply::Int(1);
        }

        // The note lasts for the rest of the lease, but at least a minute and at most 30 days.
        let Some(by) = arguments.first() else {
            return ServerReply::Error("ERR attempt to concatenate a nil value".to_owned());
        };
        if let Some(helper) = helper {
            let removed = if removes_all_holders {
                b"*"
            } else {
                &value[..]
            };
            let note = [by, &b"."[..], removed].concat();
            let ms = ttl.clamp(60_000, 2_592_000_000).to_string().into_bytes();
            let set = [helper.clone(), note, b"PX".to_vec(), ms];
            self.keys.set(self.server_model, &set, now_ms);
        }
        ServerReply::Bulk(value)
    }
}

type Words<'a> = &'a [Vec<u8>];

/// Splits `rest` into `count` keys and the remaining arguments.
fn keys_and_arguments<'a>(
    count: &[u8],
    rest: &'a [Vec<u8>],
) -> Result<(Words<'a>, Words<'a>), ServerReply> {
    let Some(count) = number(count) else {
        return Err(ServerReply::Error(NOT_A_NUMBER.to_owned()));
    };
    usize::try_from(count)
        .ok()
        .and_then(|count| rest.split_at_checked(count))
        .ok_or_else(|| ServerReply::Error("ERR Number of keys is out of range".to_owned()))
}
