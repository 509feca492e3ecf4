//! Splits a query, or a string of libpq, .NET, JDBC or ODBC, into names and values.

use super::parameters;
use super::text::{decode_leniently, encode, refuse_invisible};

/// A parameter.
#[derive(Clone)]
pub(super) struct Pair {
    pub(super) name: String,
    /// Percent-encoded. `None` if there is no `=`.
    pub(super) value: Option<String>,
    /// The value as it was written, in which a separator may be a mistake. Empty if it was quoted.
    pub(super) bare_value: String,
}

/// How a value of a list is written.
#[derive(Clone, Copy, PartialEq)]
enum Quoting {
    /// In quotes or in braces.
    Quoted,
    Bare,
}

impl Pair {
    /// Creates a parameter of a list. Quotes show that every character of the value is meant.
    fn new(name: &str, value: &str, quoting: Quoting) -> Result<Pair, String> {
        let pair = Pair {
            name: name.trim().to_owned(),
            value: Some(encode(value.as_bytes())),
            bare_value: match quoting {
                Quoting::Quoted => String::new(),
                Quoting::Bare => value.to_owned(),
            },
        };
        if pair.is_password() {
            return Ok(pair);
        }
        refuse_invisible(value)?;
        if quoting == Quoting::Quoted {
            return Ok(pair);
        }
        // The name of a user can contain `#`.
        let has_comment = value.contains(" #") || pair.is("prefix") && value.contains('#');
        if has_comment {
            return Err(
                "the connection string contains `#`; remove the comment, or put the value in quotes"
                    .into(),
            );
        }
        if value.contains('?') {
            return Err(
                "the connection string contains `?`; separate its settings as the others are, or \
                 put the value in quotes"
                    .into(),
            );
        }
        Ok(pair)
    }

    fn is(&self, name: &str) -> bool {
        self.name.eq_ignore_ascii_case(name)
    }

    pub(super) fn has_at_sign(&self) -> bool {
        self.name.contains('@') || self.value.as_ref().is_some_and(|value| value.contains('@'))
    }

    pub(super) fn is_password(&self) -> bool {
        self.name.to_ascii_lowercase().ends_with("password")
            || self.is("pwd")
            || self.is("psw")
            || self.is("auth")
    }
}

/// Splits what follows the `?` of a URL. Refuses characters that are probably not meant as a part
/// of a value.
pub(super) fn of_query(query: &str) -> Result<Vec<Pair>, String> {
    let pair = |text: &str| {
        let (name, value) = text
            .split_once('=')
            .map_or((text, None), |(name, value)| (name, Some(value)));
        let pair = Pair {
            name: String::from_utf8_lossy(&decode_leniently(name)).into_owned(),
            value: value.map(str::to_owned),
            bare_value: value.unwrap_or_default().to_owned(),
        };
        // Released URLs have passwords with these characters.
        if pair.is_password() {
            return Ok(pair);
        }
        refuse_invisible(text)?;
        if text.contains('#') {
            return Err(
                "the URL contains `#`; remove a comment, or write `#` in a value as %23".into(),
            );
        }
        if text.contains('?') {
            return Err(
                "the URL contains a second `?`; write `&` between parameters, or `?` in a value as \
                 %3F"
                    .into(),
            );
        }
        if name.starts_with("amp;") {
            return Err("the URL contains `&amp;`; write `&` between parameters".into());
        }
        if pair.is("prefix") && text.contains(' ') {
            return Err("the prefix contains a space; remove it, or write it as %20".into());
        }
        let is_quoted = |it: &&str| it.starts_with(['"', '\'']) || it.ends_with(['"', '\'']);
        if let Some(prefix) = value.filter(is_quoted).filter(|_| pair.is("prefix")) {
            // After a wrong separator, the rest could be a password.
            let escaped = match prefix.contains([';', ',']) {
                true => "writing each quote as %22 or %27".to_owned(),
                false => format!("prefix={}", prefix.replace('"', "%22").replace('\'', "%27")),
            };
            return Err(format!(
                "the prefix is in quotes; removing them moves the locks, and {escaped} keeps their keys"
            ));
        }
        Ok(pair)
    };
    query
        .split('&')
        .filter(|text| !text.is_empty())
        .map(pair)
        .collect()
}

/// Returns whether a text has the form `host=a dbname=b`. A string of .NET has a `;` after its
/// first value.
pub(super) fn is_libpq(text: &str) -> bool {
    text.split_once('=').is_some_and(|(name, rest)| {
        let first_value = rest.split_whitespace().next().unwrap_or_default();
        let is_dotnet = first_value.contains(';') && !first_value.starts_with('\'');
        parameters::LIBPQ_FIRST_KEYS.contains(&name.trim_end()) && !is_dotnet
    })
}

/// Splits `host=a password='b c'`. A backslash escapes the next character.
pub(super) fn of_libpq(text: &str) -> Result<Vec<Pair>, String> {
    const SYNTAX: &str = "the connection string is not a list of name=value; write a value with \
        spaces as 'a b', and a quote in it as \\'";
    let mut pairs = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let (name, after) = rest.split_once('=').ok_or(SYNTAX)?;
        if name.trim_end().contains(char::is_whitespace) {
            return Err(SYNTAX.into());
        }
        let quoted = after.trim_start().strip_prefix('\'');
        let mut chars = quoted.unwrap_or(after.trim_start()).chars();
        let mut value = String::new();
        loop {
            match (chars.next(), quoted) {
                (None, Some(_)) => return Err(SYNTAX.into()),
                (None, None) | (Some('\''), Some(_)) => break,
                (Some(c), None) if c.is_whitespace() => break,
                (Some('\\'), _) => value.extend(chars.next()),
                (Some(c), _) => value.push(c),
            }
        }
        let quoting = match quoted {
            Some(_) => Quoting::Quoted,
            None => Quoting::Bare,
        };
        pairs.push(Pair::new(name, &value, quoting)?);
        rest = chars.as_str().trim_start();
    }
    Ok(pairs)
}

/// Splits `Host=a;Password="b;c"`, the form of ADO.NET. In quotes, a doubled quote stands for
/// itself.
pub(super) fn of_dotnet(text: &str) -> Result<Vec<Pair>, String> {
    const SYNTAX: &str = "the connection string is not a list of name=value; write a value with a \
        `;` in quotes, or `//` after the scheme of a URL";
    let is_separator = |c: char| c == ';' || c.is_whitespace();
    let mut pairs = Vec::new();
    let mut rest = text.trim_start_matches(is_separator);
    while !rest.is_empty() {
        let (name, after) = rest
            .split_once('=')
            .filter(|(name, _)| !name.contains(';'))
            .ok_or(SYNTAX)?;
        let after = after.trim_start();
        if let Some(quote) = after.chars().next().filter(|c| ['"', '\''].contains(c)) {
            let mut value = String::new();
            rest = after;
            while let Some(quoted) = rest.strip_prefix(quote) {
                let part;
                (part, rest) = quoted.split_once(quote).ok_or(SYNTAX)?;
                value.push_str(part);
                if rest.starts_with(quote) {
                    value.push(quote);
                }
            }
            if !rest.trim().is_empty() && !rest.trim_start().starts_with(';') {
                return Err(SYNTAX.into());
            }
            pairs.push(Pair::new(name, &value, Quoting::Quoted)?);
        } else {
            let value;
            (value, rest) = after.split_once(';').unwrap_or((after, ""));
            pairs.push(Pair::new(name, value.trim_end(), Quoting::Bare)?);
        }
        rest = rest.trim_start_matches(is_separator);
    }
    if pairs.is_empty() {
        return Err(SYNTAX.into());
    }
    Ok(pairs)
}

/// Splits `user=a;password={b;c}`, the form of ODBC and of JDBC for SQL Server. In braces, `}}`
/// stands for `}`.
pub(super) fn of_jdbc(text: &str) -> Result<Vec<Pair>, String> {
    const SYNTAX: &str = "the connection string is not a list of name=value; write a value with a \
        `;` in braces, and a `}` in it as `}}`";
    let is_separator = |c: char| c == ';' || c.is_whitespace();
    let mut pairs = Vec::new();
    let mut rest = text.trim_start_matches(is_separator);
    while !rest.is_empty() {
        let (name, after) = rest
            .split_once('=')
            .filter(|(name, _)| !name.contains(';'))
            .ok_or(SYNTAX)?;
        if let Some(inner) = after.trim_start().strip_prefix('{') {
            let end = inner.replace("}}", "..").find('}').ok_or(SYNTAX)?;
            let value = &inner[..end];
            rest = inner[end + 1..].trim_start();
            if !rest.is_empty() && !rest.starts_with(';') {
                return Err(SYNTAX.into());
            }
            pairs.push(Pair::new(name, &value.replace("}}", "}"), Quoting::Quoted)?);
        } else {
            let value;
            (value, rest) = after.split_once(';').unwrap_or((after, ""));
            pairs.push(Pair::new(name, value.trim(), Quoting::Bare)?);
        }
        rest = rest.trim_start_matches(is_separator);
    }
    Ok(pairs)
}

/// Splits a string of ADO.NET, or one of ODBC. Only the latter names a driver.
pub(super) fn of_dotnet_or_odbc(text: &str) -> Result<Vec<Pair>, String> {
    match of_jdbc(text) {
        Ok(pairs) if pairs.iter().any(|pair| pair.is("driver")) => Ok(pairs),
        _ => of_dotnet(text),
    }
}

/// Splits `host:6380,password=a,ssl=True`, the form of StackExchange.Redis, into its addresses and
/// its options.
pub(super) fn of_stack_exchange(text: &str) -> Result<(Vec<&str>, Vec<Pair>), String> {
    let mut addresses = Vec::new();
    let mut pairs = Vec::new();
    let mut follows_password = false;
    for item in text
        .split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
    {
        match item.split_once('=') {
            Some((name, value)) => pairs.push(Pair::new(name, value.trim_start(), Quoting::Bare)?),
            None => {
                follows_password |= pairs.iter().any(Pair::is_password);
                addresses.push(item);
            }
        }
    }
    if follows_password && addresses.len() > 1 {
        return Err(
            "a host follows the password; write all hosts first. A password with a comma needs the \
             form of a URL"
                .into(),
        );
    }
    Ok((addresses, pairs))
}
