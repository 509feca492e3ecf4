//! Says where the settings keep their locks.

use std::path::Path;

use super::Config;
use crate::os::runtime::Endpoint;
use crate::url::tls_mode::TlsMode;
use crate::url::topology::Topology;
use crate::url::{DatabaseUrl, StoreLocation};

impl Config {
    /// Returns the address of the Redis or Valkey server, or `None` for any other store. With a
    /// cluster or sentinels, this is the first host of the URL.
    pub fn endpoint(&self) -> Option<&Endpoint> {
        match &self.location {
            StoreLocation::Server(endpoint, _) => Some(endpoint),
            _ => None,
        }
    }

    /// Returns the path of the file that stores the locks, or `None` if the locks are not in a
    /// file.
    pub fn file(&self) -> Option<&Path> {
        match &self.location {
            StoreLocation::File { path, .. } => Some(path),
            _ => None,
        }
    }

    /// Returns the URL of the database that stores the locks, or `None` if the locks are not in a
    /// database.
    pub fn database(&self) -> Option<&DatabaseUrl> {
        match &self.location {
            StoreLocation::Database(url) => Some(url),
            _ => None,
        }
    }

    /// Returns the name of the table that was set with [`share_table`](Config::share_table).
    pub fn table(&self) -> Option<&str> {
        match &self.location {
            StoreLocation::File { table, .. } => table.as_deref(),
            _ => None,
        }
    }

    /// Returns the kind of store, as observers see it: `redis` (also for Valkey), `postgres`,
    /// `mysql` (also for MariaDB), `sqlserver`, `oracle`, `etcd`, `kubernetes`, `sqlite`, `memory`,
    /// or the name that was given to [`for_store`](Config::for_store).
    pub fn store_kind(&self) -> &'static str {
        self.location.kind()
    }

    /// Returns how the connection is protected, as a value of the URL parameter `tls`:
    /// `verify-full`, `verify-chain`, `encrypt-only`, `prefer` or `off`.
    pub fn tls_mode(&self) -> &'static str {
        let mode = self
            .database()
            .map_or(TlsMode::Off, |url| TlsMode::of(&url.settings));
        #[cfg(feature = "_tls")]
        let mode = self.tls.as_ref().map_or(mode, |tls| tls.mode);
        mode.name()
    }

    /// Describes which locks these settings select: the server, the database, the schema, the
    /// prefix and the mode. Two clients exclude each other only if they agree on all of these. The
    /// text is meant for people, and contains no user and no password.
    pub fn describe(&self) -> String {
        let mut text = match &self.location {
            StoreLocation::Memory => "memory".to_owned(),
            StoreLocation::Server(..) => {
                let servers = describe_servers(self).unwrap_or_default();
                format!("{servers}, database {}", self.redis.connection.database)
            }
            StoreLocation::File { path, table } => {
                let path = std::path::absolute(path).unwrap_or_else(|_| path.clone());
                let table = table.as_ref().map(|table| format!(", table {table:?}"));
                format!("file {path:?}{}", table.unwrap_or_default())
            }
            StoreLocation::Database(url) => url.describe(),
        };
        text += &format!(", prefix {:?}", self.prefix);
        if self.plain_keys {
            text += ", plain keys";
        }
        if self.database().is_some_and(DatabaseUrl::has_session_locks) {
            text + ", mode session"
        } else {
            text + ", mode lease"
        }
    }
}

/// Describes the server, the cluster or the sentinels. `None` for other stores than Redis and
/// Valkey.
pub fn describe_servers(config: &Config) -> Option<String> {
    let StoreLocation::Server(endpoint, topology) = &config.location else {
        return None;
    };
    let hosts = Vec::from_iter(topology.hosts().iter().map(ToString::to_string)).join(",");
    let text = match topology {
        Topology::Server => endpoint.to_string(),
        Topology::OneNode { node, .. } => node.to_string(),
        Topology::Cluster(_) => format!("cluster {hosts}"),
        Topology::Sentinel { name, .. } => format!("primary {name} of the sentinels {hosts}"),
    };
    Some(text.escape_debug().to_string())
}
