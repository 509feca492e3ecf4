//! Reads [`Config`] and [`LockOptions`] with serde.

use std::fmt;
use std::time::Duration;

use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use tenure_core::config::Wait;

use super::Config;
use crate::types::metric_name::intern;
use crate::types::options::LockOptions;

/// Defines the fields of a document. Each one calls the method of `$target` that has its name: with
/// its value, or if it is `true`.
macro_rules! fields {
    ($name:ident for $target:ty { $($extra:ident: $extra_type:ty,)* } values { $($value:ident: $type:ty,)* } flags { $($flag:ident,)* }) => {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct $name {
            $($extra: $extra_type,)*
            $($value: Option<$type>,)*
            $(#[serde(default)] $flag: bool,)*
        }

        impl $name {
            fn apply(self, mut target: $target) -> $target {
                $(if self.$flag { target = target.$flag(); })*
                $(if let Some(Value(value)) = self.$value { target = target.$value(value); })*
                target
            }
        }
    };
}

fields! {
    OptionFields for LockOptions { replicas: Option<u8>, replicas_within: Option<Value<Duration>>, }
    values {
        lease: Value<Duration>, wait: Value<Wait>, margin: Value<Duration>, renew_every: Value<Duration>, give_up_after: Value<Duration>,
        reply_timeout: Value<Duration>, time_limit: Value<Duration>, max_hold: Value<Duration>, min_hold: Value<Duration>,
        fence_above: Value<u64>, waiter_lease: Value<Duration>, max_waiters: Value<u32>, limit: Value<u32>,
        metric_name: Value<&'static str>,
    }
    flags { no_renew, rotate_token, fenced, fair, shared, on_disk, while_draining, at_most_once, }
}

fields! {
    ConfigFields for Config { url: String, }
    values {
        prefix: Value<String>, label: Value<String>, client_name: Value<String>, share_table: Value<String>,
        connect_timeout: Value<Duration>, reply_timeout: Value<Duration>, max_reconnect_delay: Value<Duration>,
        max_poll_interval: Value<Duration>, wait_after_restart: Value<Duration>, defaults_for_locks: Value<LockOptions>,
        keep_place_for: Value<Duration>, max_silence: Value<Duration>, check_every: Value<Duration>,
    }
    flags { plain_keys, polling_only, no_table_creation, no_server_checks, strict_server, }
}

/// Needs the feature `serde`. The fields are named after the methods, and all are optional:
/// `{"lease": "10s", "fair": true}`.
///
/// Durations are text with a unit, and `wait` can be `forever`. The two arguments of
/// [`replicas`](LockOptions::replicas) are `replicas` and `replicas_within`. Unknown fields, and
/// times that do not fit together, are errors.
impl<'de> Deserialize<'de> for LockOptions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<LockOptions, D::Error> {
        let fields = OptionFields::deserialize(deserializer)?;
        let options = match (fields.replicas, &fields.replicas_within) {
            (Some(count), Some(Value(within))) => LockOptions::new().replicas(count, *within),
            (None, None) => LockOptions::new(),
            _ => {
                return Err(Error::custom(
                    "set both `replicas` and `replicas_within`, or neither",
                ));
            }
        };
        let options = fields.apply(options);
        options.timing().build().map_err(Error::custom)?;
        Ok(options)
    }
}

/// Needs the feature `serde`. Reads a URL, or a map with a `url` and optional fields that are named
/// after the methods:
/// `{"url": "redis://db1/", "connect_timeout": "2s", "defaults_for_locks": {"lease": "10s"}}`.
///
/// A field takes precedence over the URL's parameter, but `false` turns nothing off. `share_table`
/// removes the prefix. Certificates are set in the URL. Unknown fields are errors.
impl<'de> Deserialize<'de> for Config {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Config, D::Error> {
        deserializer.deserialize_any(ConfigVisitor)
    }
}

struct ConfigVisitor;

impl<'de> Visitor<'de> for ConfigVisitor {
    type Value = Config;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a URL, or a map with a `url`")
    }

    fn visit_str<E: Error>(self, url: &str) -> Result<Config, E> {
        Config::from_url(url).map_err(Error::custom)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Config, A::Error> {
        let fields = ConfigFields::deserialize(MapAccessDeserializer::new(map))?;
        let config = self.visit_str(&fields.url)?;
        Ok(fields.apply(config))
    }
}

/// A `T` as it is written in a document.
struct Value<T>(T);

/// Implements `Deserialize` for the [`Value`] of each type. The closure converts what is written.
macro_rules! values {
    ($($type:ty = |$name:ident: $written:ty| $convert:expr;)*) => { $(
        impl<'de> Deserialize<'de> for Value<$type> {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let $name = <$written>::deserialize(deserializer)?;
                Ok(Value($convert))
            }
        }
    )* };
}

values! {
    u32 = |number: u32| number;
    u64 = |number: u64| number;
    String = |text: String| text;
    LockOptions = |options: LockOptions| options;
    &'static str = |text: String| intern(&text, usize::MAX).unwrap_or_default();
    Duration = |text: String| duration(&text)?;
    Wait = |text: String| if text == "forever" { Wait::Forever } else { duration(&text)?.into() };
}

fn duration<E: Error>(text: &str) -> Result<Duration, E> {
    tenure_duration::parse(text).map_err(E::custom)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn fields_set_what_the_methods_set() {
        let fields = json!({
            "lease": "1m 30s", "wait": "2s", "time_limit": "1h", "fair": true, "shared": false, "limit": 3, "metric_name": "order",
            "replicas": 1, "replicas_within": "2s", "on_disk": true,
        });
        let options = LockOptions::new()
            .lease(90 * SECOND)
            .wait(2 * SECOND)
            .time_limit(3600 * SECOND);
        let options = options
            .fair()
            .limit(3)
            .metric_name("order")
            .replicas(1, 2 * SECOND)
            .on_disk();
        let config = json!({"url": "redis://db1/?prefix=a:", "prefix": "b:", "reply_timeout": "1s", "defaults_for_locks": fields});
        let expected = Config::from_url("redis://db1/")
            .unwrap()
            .prefix("b:")
            .reply_timeout(SECOND);
        let read = from_value::<Config>(config).unwrap();
        assert_eq!(
            format!("{read:?}"),
            format!("{:?}", expected.defaults_for_locks(options))
        );
        assert_eq!(
            from_value::<LockOptions>(json!({"wait": "forever"})).unwrap(),
            LockOptions::new().wait(Wait::Forever)
        );
        assert!(
            from_value::<Config>(json!("redis://db1/"))
                .unwrap()
                .endpoint()
                .is_some()
        );
    }

    #[test]
    fn errors_name_the_cause_but_no_password() {
        let options = |fields| json!({"url": "memory:", "defaults_for_locks": fields});
        for (document, cause) in [
            (json!("redis://:secret@db1/?nothing=1"), "`nothing`"),
            (
                json!({"uri": "redis://:secret@db1/"}),
                "unknown field `uri`",
            ),
            (json!({}), "missing field `url`"),
            (options(json!({"lease": "30"})), "such as 250ms"),
            (options(json!({"lease": "1ms"})), "1ms"),
            (options(json!({"replicas": 1})), "replicas_within"),
        ] {
            let error = from_value::<Config>(document).unwrap_err().to_string();
            assert!(
                error.contains(cause) && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
