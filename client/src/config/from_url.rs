//! Turns a parsed URL into settings.

use std::str::FromStr;

use tenure_core::internal::MAX_REPLICAS;

use super::Config;
use crate::credentials::refusals::Schedule;
#[cfg(feature = "_tls")]
use crate::net::tls::Tls;
use crate::types::error::Error;
#[cfg(feature = "_tls")]
use crate::url::tls_mode::TlsMode;
use crate::url::{Url, kinds, schemes};

impl Config {
    /// Reads the settings from a URL.
    ///
    /// | URL | store |
    /// |---|---|
    /// | `redis://[[user]:password@]host[:port][/database]` | a Redis server. Default port: 6379, default database: 0. Write an IPv6 address in brackets |
    /// | `rediss://..` | a Redis server, with TLS. Needs the feature `tls-aws-lc` or `tls` |
    /// | `redis+unix://[[user]:password@]/path/to/socket` | a Redis server on a Unix socket |
    /// | `redis+cluster://[user:password@]host[:port],host[:port]` | a cluster, through any of these nodes. `redis://` with one node works too |
    /// | `redis+sentinel://[user:password@]host[:port],host[:port]/name[/database]` | the primary that these sentinels know under `name`. Default port: 26379 |
    /// | `rediss+cluster://..`, `rediss+sentinel://..` | the same, with TLS |
    /// | `valkey://..`, `valkeys://..`, `valkey+unix://..`, `valkey+cluster://..` and so on | the same for Valkey |
    /// | `sqlite:path`, `sqlite:///path` | an SQLite file. Needs the crate `tenure-sqlite` |
    /// | `postgres://..`, `postgresql://..` | a PostgreSQL database. Needs the crate `tenure-postgres` |
    /// | `mysql://..`, `mariadb://..` | a MySQL or MariaDB database. Needs the crate `tenure-mysql` |
    /// | `sqlserver://..`, `mssql://..` | a SQL Server database. Needs the crate `tenure-sqlserver` |
    /// | `oracle://..` | an Oracle database. Needs the crate `tenure-oracle` |
    /// | `etcd://[user:password@]host[:port],host[:port]` | an etcd cluster. Default port: 2379. Needs the crate `tenure-etcd` |
    /// | `kubernetes://[namespace]`, `k8s://..` | the Leases of a namespace, by default that of the pod or the context. Needs the crate `tenure-kubernetes` |
    /// | `memory:` | the memory of this process, for tests |
    ///
    /// Connection strings work as providers and frameworks issue them: with `jdbc:` or
    /// `postgresql+psycopg://`, in quotes, in the form `host=.. dbname=..` of libpq, and in the
    /// forms of .NET after a scheme such as `postgres:`. White space around them does not count.
    /// For PostgreSQL, this function also reads variables such as `PGPASSWORD`. In the repository,
    /// `docs/urls.md` has the rules.
    ///
    /// Add parameters after a `?`, separated by `&`, each of them at most once:
    ///
    /// | parameter | example | meaning | stores |
    /// |---|---|---|---|
    /// | `prefix` | `billing:lock:` | [`prefix`](Config::prefix) | all |
    /// | `plain_keys` | `true` | [`plain_keys`](Config::plain_keys) | all |
    /// | `label` | `worker-7` | [`label`](Config::label) | all |
    /// | `reply_timeout` | `250ms`, `5s`, `1m` | [`reply_timeout`](Config::reply_timeout) | all |
    /// | `connect_timeout` | `250ms`, `5s`, `15` | [`connect_timeout`](Config::connect_timeout) | servers |
    /// | `max_reconnect_delay` | `250ms`, `5s`, `1m` | [`max_reconnect_delay`](Config::max_reconnect_delay) | servers |
    /// | `polling_only` | `true` | [`polling_only`](Config::polling_only) | servers |
    /// | `login_retry` | `quick`, `slow` | whether a refused login is repeated every 2 s, or rarely | servers, except Kubernetes |
    /// | `tls` | `verify-full`, `verify-chain`, `encrypt-only` | encrypts, and says what is checked | servers |
    /// | `ca` | `/etc/db/ca.pem` | the certificate authorities to trust, instead of those of the system | servers |
    /// | `cert`, `key` | `/etc/db/me.pem` | the client certificate and its key, if the server requires one | servers |
    /// | `server_name` | `db.internal` | the name in the server's certificate, if it differs from the host | servers |
    /// | `db` | `2` | the number of the database, for the URL of a Unix socket | Redis, Valkey |
    /// | `client_name` | `billing` | [`client_name`](Config::client_name) | Redis, Valkey |
    /// | `sentinel_username`, `sentinel_password` | `watcher` | the login of the sentinels. They never get that of the servers | Redis, Valkey |
    /// | `replicas` | `1` | at least so many [replicas](crate::LockOptions::replicas) confirm each lock. `0` trusts a primary whose sentinels are silent | Redis, Valkey |
    /// | `wait_after_restart` | `30s`, `10m` | [`wait_after_restart`](Config::wait_after_restart) | Redis, Valkey |
    /// | `mode` | `session` | locks belong to a database session, and their names have no prefix unless you set one | databases |
    /// | `keep_place_for` | `30s`, `60m` | [`keep_place_for`](Config::keep_place_for) | databases |
    /// | `check_every` | `2s` | [`check_every`](Config::check_every) | databases |
    /// | `max_silence` | `25s` | [`max_silence`](Config::max_silence) | SQL Server, Oracle |
    /// | `schema` | `jobs` | the schema of the tables | PostgreSQL |
    /// | `numeric_ids` | `true` | a session lock whose name is a number has that number as its id | PostgreSQL |
    /// | `kubeconfig`, `context` | `/etc/app/config`, `prod` | the file and the context that name the cluster and the login | Kubernetes |
    /// | `max_clock_difference` | `60s`, `off` | by how much the clocks of the API servers may differ | Kubernetes |
    /// | `table` | `__distributed_locks` | [`share_table`](Config::share_table) | files |
    ///
    /// Percent-encode special characters in the user, the password, the path and the values of
    /// parameters.
    ///
    /// # Errors
    /// Returns [`Error::Misconfigured`] if the URL is invalid or longer than 16 KiB, if a parameter
    /// is repeated or not allowed, or if the scheme needs a Cargo feature that is not enabled. The
    /// message says what is allowed, and never contains the password.
    pub fn from_url(url: &str) -> Result<Config, Error> {
        let url = Url::parse(url, &variable)?;
        Config::of(url).map_err(Error::invalid_input)
    }

    /// Returns the settings of a client for a store that another crate provides, to pass to
    /// [`open_with`](crate::engine::open_with).
    ///
    /// Observers see the store under the name `kind`. Tenure reads `prefix`, `plain_keys`, `label`
    /// and the timeouts from the parameters of the URL. [`database`](Config::database) returns the
    /// rest of the URL.
    ///
    /// ```
    /// use tenure::Config;
    ///
    /// let config = Config::for_store("consul", "consul://token@kv1/jobs?prefix=app:&dc=north")?;
    /// assert_eq!(config.store_kind(), "consul");
    /// assert_eq!(config.database().unwrap().as_str(), "consul://token@kv1/jobs?dc=north");
    /// assert_eq!(config.describe(), "consul://kv1/jobs, prefix \"app:\", mode lease");
    /// # Ok::<(), tenure_client::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`Error::Misconfigured`] if one of Tenure's parameters is invalid, or if `kind` is
    /// the name of a store of Tenure.
    pub fn for_store(kind: &'static str, url: &str) -> Result<Config, Error> {
        if schemes::is_known(kind) {
            return Err(Error::invalid_input(format!(
                "`{kind}` is the name of a store of Tenure; choose another name, or use \
                 Config::from_url"
            )));
        }
        Config::of(Url::parse_for(kind, url)?).map_err(Error::invalid_input)
    }

    pub(crate) fn of(Url { location, settings }: Url) -> Result<Config, String> {
        let mut config = Config::new(location);

        // Only Redis and Valkey have an endpoint. A database gets its login from its own URL.
        if config.endpoint().is_some() {
            let connection = &mut config.redis.connection;
            connection.user = settings.get("user").map(Into::into);
            connection.password = settings.get("password").map(Into::into);
            connection.database = settings
                .get("db")
                .and_then(|db| db.parse().ok())
                .unwrap_or(0);

            let login = &mut config.sentinel_login;
            login.user = settings.get("sentinel_username").map(Into::into);
            // An empty password without a user says that the sentinels need none.
            let password = settings.get("sentinel_password");
            let password = password.filter(|password| !password.is_empty() || login.user.is_some());
            login.password = password.map(Into::into);

            config.wait_after_restart = settings.duration("wait_after_restart")?;
            config.replicas = settings.number("replicas", MAX_REPLICAS)?;
            #[cfg(feature = "_tls")]
            if TlsMode::of(&settings) != TlsMode::Off {
                config.tls = Some(Tls::of(&settings));
            }
        }

        if let Some(table) = settings.get("table") {
            config = config.share_table(table);
        }

        // Some stores have other defaults for their keys. The URL overrides these afterwards.
        if matches!(config.database(), Some(url) if url.has_session_locks()) {
            // Other programs pass the name of a session lock to the database unchanged, without a
            // prefix or escaping. Do the same by default, so that a name refers to the same lock in
            // Tenure and in those programs.
            config.prefix.clear();
            config.plain_keys = true;
            config.keep_place_for = settings.duration("keep_place_for")?;
            config.max_silence = settings.duration("max_silence")?;
            config.check_every = settings.duration("check_every")?;
        }
        if config.store_kind() == kinds::KUBERNETES {
            // The name of a Lease cannot contain a colon, and other programs find a Lease by its
            // name.
            config.prefix.clear();
        }
        config.prefix = settings.get("prefix").map_or(config.prefix, Into::into);
        config.plain_keys = settings.flag("plain_keys")?.unwrap_or(config.plain_keys);

        if settings.flag("polling_only")? == Some(true) {
            config = config.polling_only();
        }
        config.login_retry = match settings.get("login_retry") {
            None => None,
            Some("quick") => Some(Schedule::Quick),
            Some("slow") => Some(Schedule::Slow),
            Some(_) => return Err("`login_retry` in the URL must be quick or slow".to_owned()),
        };
        if let Some(name) = settings.get("client_name") {
            config = config.client_name(name);
        }
        config.label = settings.get("label").map(Into::into);
        for (name, timeout) in config.timeouts.by_name() {
            *timeout = settings.duration(name)?.unwrap_or(*timeout);
        }
        Ok(config)
    }
}

impl FromStr for Config {
    type Err = Error;

    /// See [`Config::from_url`].
    fn from_str(url: &str) -> Result<Config, Error> {
        Config::from_url(url)
    }
}

/// Reads a variable of the environment. Without `HOME`, libpq asks the user database.
fn variable(name: &str) -> Option<String> {
    match name {
        "HOME" => std::env::home_dir()?.into_os_string().into_string().ok(),
        _ => std::env::var(name).ok(),
    }
}

#[cfg(all(test, feature = "_tls"))]
mod tests {
    use super::*;

    #[test]
    fn url_parameter_errors_explain_the_problem_without_showing_values() {
        for (text, expected_text) in [
            ("db=1&hunter2=2", "parameter 2"),
            ("hunter2", "allowed are prefix, label"),
            ("secret", "parameter 1 of"),
            ("hunter2hunter2hunter2hunter2hunter=1", "parameter 1 of"),
            ("DBS=1", "parameter `DBS`"),
            ("insecure=true", "is not known"),
            ("db=1&db=1", "`db` twice"),
            ("prefix=hunter2&prefix=hunter2", "`prefix` twice"),
            ("db=hunter2", "must be a number"),
            ("db", "`db` no value"),
            ("prefix=%zz", "%25"),
            ("prefix=%ff", "not UTF-8"),
            ("ca=", "`ca` no value"),
            ("cert=hunter2", "only one of cert and key"),
            ("key=hunter2", "only one of cert and key"),
            ("reply_timeout=5", "such as 250ms"),
            ("connect_timeout=hunter2", "such as 250ms"),
            ("connect_timeout=-5s", "negative"),
            ("connect_timeout=1,5s", "comma"),
            ("connect_timeout=99999999999s", "1,000 years"),
        ] {
            let error = Config::from_url(&format!("rediss://h?{text}")).unwrap_err();
            let (shown, debug) = (error.to_string(), format!("{error:?}"));
            assert!(shown.contains(expected_text), "{text}: {shown}");
            assert!(!shown.contains("hunter2") && !debug.contains("hunter2"));
            assert!(!error.is_retryable());
        }
    }
}
