//! Reads whether the server evicts keys, and whether it has.

use core::time::Duration;

use super::info::field;
use crate::decimal::parse;
use crate::queries::{EvictedKeys, Eviction};
use crate::resp::Arg;

/// For how long the client relies on an answer that the server evicts nothing. So a server that is
/// no cache gets no further commands along with most calls.
pub(super) const SAFE_FOR: Duration = Duration::from_secs(10);

pub(super) fn build_commands(mut on_command: impl FnMut(&[Arg<'_>])) {
    on_command(&["INFO".into(), "memory".into()]);
    on_command(&["INFO".into(), "stats".into()]);
}

/// Reads `INFO memory`. `None` if it hides settings that matter, as some managed services do.
pub(super) fn parse_policy(memory: &[u8]) -> Option<EvictedKeys> {
    let limit = field(memory, b"maxmemory").and_then(parse::<u64>);
    match (limit, field(memory, b"maxmemory_policy")) {
        (Some(0), _) | (_, Some(b"noeviction")) => Some(EvictedKeys::None),
        (_, Some(policy)) if policy.starts_with(b"volatile-") => Some(EvictedKeys::WithTtl),
        (Some(_), Some(_)) => Some(EvictedKeys::Any),
        _ => None,
    }
}

/// Completes the answer with `INFO stats`. Also returns whether it can be relied on for a while.
pub(super) fn conclude(policy: Option<EvictedKeys>, stats: &[u8]) -> (Eviction, bool) {
    let count = field(stats, b"evicted_keys").and_then(parse::<u64>);
    let has_begun = count > Some(0);
    // The counter stays after a change of the policy, so it decides only if that is hidden.
    let keys = policy.unwrap_or(match has_begun {
        true => EvictedKeys::Any,
        false => EvictedKeys::None,
    });
    let is_lasting = policy == Some(EvictedKeys::None) || policy.is_none() && count.is_none();
    let is_hidden = policy.is_none();
    (
        Eviction {
            keys,
            has_begun,
            is_hidden,
        },
        is_lasting,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use EvictedKeys::{Any, WithTtl};

    #[test]
    fn counter_decides_only_if_the_server_hides_its_policy() {
        let none = EvictedKeys::None;
        for (memory, stats, keys, has_begun, is_lasting) in [
            (
                "maxmemory:9\nmaxmemory_policy:volatile-ttl",
                "evicted_keys:0",
                WithTtl,
                false,
                false,
            ),
            (
                "maxmemory:9\nmaxmemory_policy:allkeys-lru",
                "evicted_keys:3",
                Any,
                true,
                false,
            ),
            (
                "maxmemory:9\nmaxmemory_policy:noeviction",
                "evicted_keys:3",
                none,
                true,
                true,
            ),
            (
                "maxmemory:0\nmaxmemory_policy:allkeys-lru",
                "evicted_keys:3",
                none,
                true,
                true,
            ),
            ("used_memory:5", "evicted_keys:3", Any, true, false),
            (
                "maxmemory_policy:volatile-lru",
                "evicted_keys:0",
                WithTtl,
                false,
                false,
            ),
            ("", "", none, false, true),
        ] {
            let answer = conclude(parse_policy(memory.as_bytes()), stats.as_bytes());
            assert_eq!(
                answer,
                (
                    Eviction {
                        keys,
                        has_begun,
                        is_hidden: !memory.contains("policy")
                    },
                    is_lasting
                ),
                "{memory}"
            );
        }
    }
}
