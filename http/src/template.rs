//! Templates for lock names with values from the request.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::io::{Write as _, stderr};
use std::sync::{Arc, Once};

use http::HeaderName;
use http::request::Parts;
use percent_encoding::percent_decode_str;
use tenure_client::MAX_NAME_LENGTH;
use tenure_client::internal::Escaped;

use crate::router::{self, NoParameters};
use crate::spelling::{of_integer, of_uuid};

pub(crate) const NO_ROUTER: &str = "The lock layer sees no router: add the layer to a route of \
    axum 0.8, or enable the feature `axum-07` of tenure-http for axum 0.7.";

/// Computes a value from a request. `None` if the request has none.
pub(crate) type ValueFn = Arc<dyn Fn(&Parts) -> Option<String> + Send + Sync>;

/// A parsed template such as `order:{id}`.
#[derive(Clone)]
pub(crate) struct Template {
    segments: Vec<Segment>,
    pub(crate) escape_values: bool,
}

#[derive(Clone)]
enum Segment {
    Text(String),
    Placeholder(Placeholder),
}

#[derive(Clone)]
pub(crate) struct Placeholder {
    /// What stands between the braces.
    name: String,
    pub(crate) source: PlaceholderSource,
    /// Brings a value into the form that is used in names. Returns `None` if the value is
    /// malformed. Without it, the value may be an id with several spellings.
    pub(crate) normalize: Option<Normalize>,
}

/// Room for a short text and a UUID, so that building a name allocates once.
const USUAL_NAME_LENGTH: usize = 64;

type Normalize = fn(&str) -> Option<String>;

/// Reads a value as some kind of id, and returns its canonical spelling.
type Reading = fn(&str) -> Option<Cow<'_, str>>;

/// The names under which a request takes its lock.
pub(crate) struct Names {
    pub(crate) canonical: String,
    /// Empty unless an id in the request has another spelling. A name can occur twice.
    pub(crate) aliases: Vec<String>,
}

/// Where the value of a placeholder comes from.
#[derive(Clone)]
pub(crate) enum PlaceholderSource {
    /// `{id}`: the path parameter, or the query parameter if there is no such path parameter.
    PathOrQuery(String),
    Path(String),
    Query(String),
    Header(HeaderName),
    Function(ValueFn),
}

/// Why a placeholder has no value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ValueError {
    Missing,
    Repeated,
    Malformed,
    NoRouter,
}

/// Why a request has no name.
pub(crate) enum NameError {
    /// A value is missing or malformed. The text does not show it.
    Value(String),
    Length,
    NoRouter,
}

impl Template {
    /// Parses a template. The error says what is wrong with it.
    pub(crate) fn parse(template: &str) -> Result<Template, String> {
        const UNMATCHED: &str = "unmatched brace: write `{{` or `}}` for a brace in the name";
        let mut segments = Vec::new();
        let mut text = String::new();
        let mut rest = template;
        while let Some(at) = rest.find(['{', '}']) {
            let (before, brace) = rest.split_at(at);
            text.push_str(before);
            if brace.starts_with("{{") || brace.starts_with("}}") {
                text.push_str(&brace[..1]);
                rest = &brace[2..];
                continue;
            }
            let placeholder = brace
                .strip_prefix('{')
                .and_then(|rest| rest.split_once('}'));
            let (placeholder, after) = placeholder.ok_or(UNMATCHED)?;
            segments.push(Segment::Text(std::mem::take(&mut text)));
            let source = PlaceholderSource::parse(placeholder)?;
            segments.push(Segment::Placeholder(Placeholder::new(placeholder, source)));
            rest = after;
        }
        text.push_str(rest);
        segments.push(Segment::Text(text));
        Ok(Template {
            segments,
            escape_values: true,
        })
    }

    /// Creates a template for names that a function computes.
    pub(crate) fn function(name: ValueFn) -> Template {
        Template {
            segments: vec![Segment::Placeholder(Placeholder {
                normalize: Some(|name| Some(name.into())),
                ..Placeholder::new("name", PlaceholderSource::Function(name))
            })],
            escape_values: false,
        }
    }

    /// Returns the placeholders with this name.
    pub(crate) fn placeholders(&mut self, name: &str) -> impl Iterator<Item = &mut Placeholder> {
        self.segments
            .iter_mut()
            .filter_map(move |segment| match segment {
                Segment::Placeholder(placeholder) if placeholder.name == name => Some(placeholder),
                _ => None,
            })
    }

    /// Returns the names of the lock for this request.
    pub(crate) fn resolve(&self, parts: &mut Parts) -> Result<Names, NameError> {
        let mut values = Vec::new();
        for segment in &self.segments {
            if let Segment::Placeholder(placeholder) = segment {
                let value = placeholder.value(parts);
                values.push(value.map_err(|error| error.of(&placeholder.name))?);
            }
        }
        let as_sent = self.name(&values, |_| None).ok_or(NameError::Length)?;

        // 32 digits are both a UUID and an integer, and only the handler knows which.
        let readings: [Reading; 2] = [
            |value| of_uuid(value).or_else(|| of_integer(value)),
            |value| of_integer(value).or_else(|| of_uuid(value)),
        ];
        let mut names = Vec::new();
        for reading in readings {
            let is_respelled = |value: &String| reading(value).is_some_and(|it| it != *value);
            if values.iter().any(is_respelled) {
                names.extend(self.name(&values, reading));
            }
        }
        names.retain(|name| *name != as_sent);
        if names.is_empty() {
            return Ok(Names {
                canonical: as_sent,
                aliases: names,
            });
        }
        // Programs that know only the name as it was sent must still be excluded.
        names.push(as_sent);
        Ok(Names {
            canonical: names.remove(0),
            aliases: names,
        })
    }

    /// Returns `None` if the name is empty or too long.
    fn name(&self, values: &[String], reading: Reading) -> Option<String> {
        let mut values = values.iter();
        let mut name = String::with_capacity(USUAL_NAME_LENGTH);
        for segment in &self.segments {
            match segment {
                Segment::Text(text) => name.push_str(text),
                Segment::Placeholder(placeholder) => {
                    let value = values.next().expect("each placeholder has a value");
                    let read = reading(value).filter(|_| placeholder.normalize.is_none());
                    let value = read.as_deref().unwrap_or(value);
                    match self.escape_values {
                        true => _ = write!(name, "{}", Escaped(&value)),
                        false => name.push_str(value),
                    }
                }
            }
        }
        (1..=MAX_NAME_LENGTH).contains(&name.len()).then_some(name)
    }
}

impl Placeholder {
    fn new(name: &str, source: PlaceholderSource) -> Placeholder {
        Placeholder {
            name: name.into(),
            source,
            normalize: None,
        }
    }

    fn value(&self, parts: &mut Parts) -> Result<String, ValueError> {
        let value = self.source.value(parts)?;
        match self.normalize {
            _ if value.is_empty() => Err(ValueError::Missing),
            Some(normalize) => normalize(&value).ok_or(ValueError::Malformed),
            None => Ok(value),
        }
    }
}

impl PlaceholderSource {
    fn parse(placeholder: &str) -> Result<PlaceholderSource, String> {
        let (source, name) = match placeholder.split_once('.') {
            Some((source, name)) => (Some(source), name),
            // Routes spell a wildcard `{*rest}`; its parameter is `rest`.
            None => (None, placeholder.trim_prefix('*')),
        };
        if name.is_empty() {
            return Err(format!("`{{{placeholder}}}` names no value"));
        }
        match source {
            None => Ok(PlaceholderSource::PathOrQuery(name.into())),
            Some("query") => Ok(PlaceholderSource::Query(name.into())),
            Some("header") => match HeaderName::try_from(name) {
                Ok(name) => Ok(PlaceholderSource::Header(name)),
                Err(_) => Err(format!("`{name}` is not a valid header name")),
            },
            Some("path") if router::IS_SUPPORTED => Ok(PlaceholderSource::Path(name.into())),
            Some("path") => {
                Err("`{path.…}` needs the feature `axum` or `axum-07` of tenure-http".into())
            }
            Some(source) => Err(format!(
                "unknown source `{source}` in `{{{placeholder}}}`: use `path`, `query` or `header`"
            )),
        }
    }

    fn value(&self, parts: &mut Parts) -> Result<String, ValueError> {
        match self {
            PlaceholderSource::PathOrQuery(name) => match path_value(parts, name) {
                Err(ValueError::Missing) => query_value(parts, name),
                Err(ValueError::NoRouter) => {
                    warn_of_no_router(name);
                    query_value(parts, name)
                }
                value => value,
            },
            PlaceholderSource::Path(name) => path_value(parts, name),
            PlaceholderSource::Query(name) => query_value(parts, name),
            PlaceholderSource::Header(name) => {
                let values = parts.headers.get_all(name).iter();
                single(values.map(|value| String::from_utf8(value.as_bytes().into()).ok()))
            }
            PlaceholderSource::Function(function) => function(parts).ok_or(ValueError::Missing),
        }
    }
}

/// Returns the only value. In `values`, `None` is a malformed value.
fn single(mut values: impl Iterator<Item = Option<String>>) -> Result<String, ValueError> {
    let value = values.next().ok_or(ValueError::Missing)?;
    match values.next() {
        None => value.ok_or(ValueError::Malformed),
        Some(_) => Err(ValueError::Repeated),
    }
}

fn path_value(parts: &mut Parts, name: &str) -> Result<String, ValueError> {
    match router::path_values(parts, name) {
        Ok(values) => single(values.into_iter().map(Some)),
        Err(NoParameters::NoRouter) => Err(ValueError::NoRouter),
        Err(NoParameters::Malformed) => Err(ValueError::Malformed),
    }
}

/// Behind an unknown router, the caller chooses the lock with `?id=`, and the handler reads the
/// path. The layer has no log, so the warning goes to standard error, once for each process.
fn warn_of_no_router(name: &str) {
    static WARNING: Once = Once::new();
    WARNING.call_once(|| {
        let _ = writeln!(
            stderr(),
            "tenure: warning: `{{{name}}}` is read from the query, not from the path. {NO_ROUTER} \
             If you mean the query, write `{{query.{name}}}`."
        );
    });
}

fn query_value(parts: &Parts, name: &str) -> Result<String, ValueError> {
    let pairs = parts.uri.query().unwrap_or_default().split('&');
    let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    let values = pairs.filter(|(key, _)| decode(key).as_deref() == Some(name));
    single(values.map(|(_, value)| decode(value).map(String::from)))
}

/// Decodes a key or value of a query. Returns `None` if an escape is malformed or the result is not
/// UTF-8.
fn decode(text: &str) -> Option<Cow<'_, str>> {
    if !text.bytes().any(|byte| matches!(byte, b'%' | b'+')) {
        return Some(text.into());
    }
    let decoded = Vec::from_iter(percent_decode_str(&text.replace('+', " ")));
    // Each valid escape is two bytes longer than what it stands for.
    let is_valid = decoded.len() + 2 * text.matches('%').count() == text.len();
    let decoded = String::from_utf8(decoded).ok()?;
    is_valid.then(|| decoded.into())
}

impl ValueError {
    fn of(self, placeholder: &str) -> NameError {
        let what = match self {
            ValueError::Missing => "no value",
            ValueError::Repeated => "more than one value",
            ValueError::Malformed => "a malformed value",
            ValueError::NoRouter => return NameError::NoRouter,
        };
        NameError::Value(format!("The request has {what} for {{{placeholder}}}."))
    }
}
