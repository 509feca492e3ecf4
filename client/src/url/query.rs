//! Parses the parameters after the `?` of a URL.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use crate::compat;
use crate::error::Error;

pub(super) const SERVER_PARAMETERS: &str =
    "db, prefix, client_name, connect_timeout, reply_timeout, max_reconnect_delay";
pub(super) const TLS_PARAMETERS: &str = "ca, cert, key, server_name";
pub(super) const FILE_URL_PARAMETERS: &str = "prefix, label, reply_timeout, table";
const DATABASE_PARAMETERS: &str =
    "prefix, label, connect_timeout, reply_timeout, max_reconnect_delay, mode";

/// The parameters of a URL. The values are still percent-encoded.
#[derive(Clone, Debug, Default)]
pub(crate) struct UrlQuery<'a>(BTreeMap<&'a str, &'a str>);

impl<'a> UrlQuery<'a> {
    /// Parses the parameters. Fails if a parameter is unknown or occurs twice, so that typos are noticed. `allowed_lists[0]` lists the
    /// allowed names. For a server URL, `allowed_lists[1]` lists the names that are allowed only with TLS.
    ///
    /// If a password contains an unescaped `?`, the rest of the password looks like an unknown parameter. To keep the password secret, the
    /// error message normally gives only the position of an unknown parameter. It shows the parameter's name only if the parameter has the
    /// form `word=value` and `text` contains no `@`.
    pub(super) fn parse(text: &'a str, allowed_lists: &[&str]) -> Result<UrlQuery<'a>, String> {
        let mut query = UrlQuery::default();
        let pairs = text.split('&').filter(|pair| !pair.is_empty());
        for (position, pair) in (1..).zip(pairs) {
            let name = pair.split('=').next().unwrap_or_default();
            let value = pair.get(name.len() + 1..);
            let current_name = compat::url_parameter(name);
            if !allowed_lists
                .iter()
                .any(|list| is_listed(current_name, list))
            {
                let may_show_name =
                    is_short_plain_word(name) && value.is_some() && !text.contains('@');
                let shown_name = match may_show_name {
                    true => format!("`{name}`"),
                    false => position.to_string(),
                };
                let allowed_names = allowed_lists.join(", and with rediss:// or valkeys:// ");
                return Err(format!(
                    "query parameter {shown_name} of the URL is not known; allowed are {allowed_names}"
                ));
            }
            let Some(value) = value else {
                return Err(format!("the URL gives `{name}` no value; write {name}=.."));
            };
            query.add(current_name, value)?;
        }
        Ok(query)
    }

    /// Parses Tenure's parameters in the URL of a database. Returns them, along with a query string that contains all other parameters.
    pub(super) fn parse_for_database(text: &'a str) -> Result<(UrlQuery<'a>, String), String> {
        let (mut query, mut unknown) = (UrlQuery::default(), Vec::new());
        // Both Tenure and some database drivers have a `connect_timeout` parameter. A value with a unit (`5s`) is for Tenure. A plain
        // number (`5`) is for the driver.
        let is_seconds = |value: &str| value.bytes().all(|byte| byte.is_ascii_digit());
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            match pair.split_once('=') {
                Some(("connect_timeout", value)) if is_seconds(value) => unknown.push(pair),
                Some((name, value)) if is_listed(name, DATABASE_PARAMETERS) => {
                    query.add(name, value)?
                }
                _ => unknown.push(pair),
            }
        }
        Ok((query, unknown.join("&")))
    }

    fn add(&mut self, name: &'a str, value: &'a str) -> Result<(), String> {
        match self.0.insert(name, value) {
            Some(_) => Err(format!("the URL gives `{name}` twice")),
            None => Ok(()),
        }
    }

    /// Returns the value of a parameter, still percent-encoded.
    pub(crate) fn get(&self, name: &str) -> Option<&'a str> {
        self.0.get(name).copied()
    }

    pub(crate) fn text(&self, name: &str) -> Result<Option<String>, Error> {
        let text = self.get(name).map(|value| decode(value, name));
        text.transpose().map_err(Error::invalid_input)
    }

    pub(crate) fn duration(&self, name: &str) -> Result<Option<Duration>, Error> {
        let duration = self.get(name).map(|value| parse_duration(name, value));
        duration.transpose().map_err(Error::invalid_input)
    }

    /// Returns the value of the parameter `name` as a file path.
    #[cfg(feature = "tls")]
    pub(crate) fn path(&self, name: &str) -> Result<Option<std::path::PathBuf>, Error> {
        match self.text(name)? {
            Some(path) if path.is_empty() => Err(Error::invalid_input(format!(
                "the URL gives `{name}` no value; write the path of a file"
            ))),
            path => Ok(path.map(Into::into)),
        }
    }
}

/// Parses a duration such as `250ms`, `5s` or `1m`. `Config::redis_config` later checks that the duration is in the allowed range.
fn parse_duration(name: &str, value: &str) -> Result<Duration, String> {
    for (unit, ms) in [("ms", 1), ("s", 1_000), ("m", 60_000)] {
        if let Some(number) = value.strip_suffix(unit).and_then(parse_number::<u32>) {
            return Ok(Duration::from_millis(u64::from(number) * ms));
        }
    }
    Err(format!(
        "`{name}` in the URL must be a whole number with the unit ms, s or m, such as 250ms, 5s or 1m"
    ))
}

fn is_listed(name: &str, list: &str) -> bool {
    list.split(", ").any(|listed_name| listed_name == name)
}

/// Returns whether the text is a short, plain word, which is safe to show in an error message.
pub(super) fn is_short_plain_word(text: &str) -> bool {
    let is_plain = |b: u8| b.is_ascii_alphabetic() || b == b'_';
    !text.is_empty() && text.len() <= 32 && text.bytes().all(is_plain)
}

/// Parses a number that consists only of digits.
pub(super) fn parse_number<T: FromStr>(text: &str) -> Option<T> {
    text.parse().ok().filter(|_| !text.starts_with('+'))
}

/// Decodes percent-encoded text. `what` names this part of the URL in error messages.
pub(super) fn decode(text: &str, what: &str) -> Result<String, String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(mut byte) = rest.next() {
        if byte == b'%' {
            let mut digit = || rest.next().and_then(|b| char::from(b).to_digit(16));
            let (Some(high), Some(low)) = (digit(), digit()) else {
                return Err(format!(
                    "the {what} of the URL has a `%` that is not followed by two hexadecimal digits; write a plain `%` as %25"
                ));
            };
            byte = (high * 16 + low) as u8;
        }
        bytes.push(byte);
    }
    String::from_utf8(bytes).map_err(|_| format!("the {what} of the URL is not UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<UrlQuery<'_>, String> {
        UrlQuery::parse(text, &[SERVER_PARAMETERS, TLS_PARAMETERS])
    }

    fn parse_file_query(text: &str) -> Result<UrlQuery<'_>, String> {
        UrlQuery::parse(text, &[FILE_URL_PARAMETERS])
    }

    #[test]
    fn every_url_parameter_is_parsed() {
        let query = parse(
            "db=3&prefix=a%3Ab%26c%3D%2B+&client_name=web%2D1&connect_timeout=250ms&reply_timeout=5s&max_reconnect_delay=1m&\
             ca=/etc/a%20b.pem&cert=c.pem&key=k.pem&server_name=redis.internal",
        )
        .unwrap();
        let text = |name| query.text(name).unwrap().unwrap();
        assert_eq!(text("db"), "3");
        // A plus sign is not decoded to a space.
        assert_eq!(text("prefix"), "a:b&c=++");
        assert_eq!(text("client_name"), "web-1");
        assert_eq!(text("ca"), "/etc/a b.pem");
        assert_eq!(text("server_name"), "redis.internal");
        for (name, ms) in [
            ("connect_timeout", 250),
            ("reply_timeout", 5_000),
            ("max_reconnect_delay", 60_000),
        ] {
            let duration = Duration::from_millis(ms);
            assert_eq!(query.duration(name).unwrap(), Some(duration));
        }
        assert_eq!(parse("&db=1&").unwrap().get("db"), Some("1"));
    }

    #[test]
    fn file_urls_have_their_own_parameters() {
        let query = parse_file_query("prefix=a:&label=me&reply_timeout=1s&table=t").unwrap();
        assert!(parse_file_query("=t").is_err());
        let values = ["prefix", "label", "reply_timeout", "table"].map(|name| query.get(name));
        assert_eq!(values, ["a:", "me", "1s", "t"].map(Some));
        for (text, parse) in [("db=1", parse_file_query as fn(_) -> _), ("table=t", parse)] {
            let error: String = parse(text).unwrap_err();
            let (name, _) = text.split_once('=').unwrap();
            let expected_text = format!("parameter `{name}` of the URL is not known");
            assert!(error.contains(&expected_text), "{error}");
        }
    }
}
