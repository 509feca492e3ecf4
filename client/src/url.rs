//! The parser for URLs and other connection strings. Its error messages never contain a part of a
//! password.
//!
//! The functions of the parser return the error message as a `String`. [`Url::parse`] converts the
//! message to an [`Error`].

mod database;
mod etcd;
mod file;
mod hints;
pub(crate) mod kinds;
mod kubernetes;
mod libpq;
mod mysql;
mod oracle;
mod pairs;
mod parameters;
mod postgres;
mod redis;
pub(crate) mod schemes;
pub(crate) mod settings;
mod sqlserver;
#[cfg(test)]
mod tests;
mod text;
pub(crate) mod tls_mode;
pub(crate) mod topology;

use std::path::PathBuf;

use crate::os::runtime::Endpoint;
use crate::types::error::Error;
pub use database::DatabaseUrl;
use settings::Settings;
use topology::Topology;

/// Returns the value of an environment variable.
pub(crate) type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// What a connection string says.
#[derive(Clone, Debug)]
pub(crate) struct Url {
    pub(crate) location: StoreLocation,
    pub(crate) settings: Settings,
}

/// The place where the locks are stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StoreLocation {
    Memory,
    /// Redis or Valkey. The endpoint is the first one of the URL.
    Server(Endpoint, Topology),
    File {
        path: PathBuf,
        /// The name of another lock library's table, if this client shares its locks with that
        /// library.
        table: Option<String>,
    },
    /// A database, or a store that another crate provides.
    Database(DatabaseUrl),
}

/// A connection string whose scheme is known.
struct Input<'a> {
    /// In lower case.
    scheme: &'a str,
    /// What follows the colon.
    rest: &'a str,
    environment: Environment<'a>,
}

impl Url {
    pub(crate) fn parse(text: &str, environment: Environment<'_>) -> Result<Url, Error> {
        let parse = |text: &str| {
            let (scheme, rest) = if pairs::is_libpq(text) {
                ("postgres", text)
            } else {
                schemes::split(text)
            };
            let scheme = scheme.to_ascii_lowercase();
            let (store, scheme) = schemes::find(&scheme).ok_or_else(|| hints::explain(text))?;
            (store.parse)(&Input {
                scheme,
                rest,
                environment,
            })
        };
        text::unwrap(text)
            .and_then(parse)
            .map_err(Error::invalid_input)
    }

    /// Parses the URL of a store that another crate provides.
    pub(crate) fn parse_for(kind: &'static str, text: &str) -> Result<Url, Error> {
        let url = text::unwrap(text).and_then(|text| database::parse_other(kind, text));
        url.map_err(Error::invalid_input)
    }
}

impl StoreLocation {
    /// Returns the name of the store's row in [`schemes`].
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            StoreLocation::Memory => kinds::MEMORY,
            StoreLocation::Server(..) => kinds::REDIS,
            StoreLocation::File { .. } => kinds::SQLITE,
            StoreLocation::Database(url) => url.kind(),
        }
    }
}
