//! [`Config`]: the settings of a client.

#[cfg(feature = "serde")]
mod deserialize;
pub(crate) mod session_timing;

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use tenure_core::connection::ConnectionConfig;
use tenure_core::driver::{Driver, Host};
use tenure_core::internal::MAX_REPLICAS;
use tenure_core::names::{Names, escape, shorten_label};
use tenure_core::redis::{NodeAddress, RedisClient, RedisConfig, Routing};

use crate::config::session_timing::SessionTiming;
use crate::credentials::provider::Provider;
use crate::credentials::refusals::Schedule;
use crate::credentials::succession::Succession;
use crate::credentials::value::Credentials;
#[cfg(feature = "_tls")]
use crate::net::tls::Tls;
use crate::observers::observer::Observer;
use crate::os::runtime::Endpoint;
use crate::types::error::Error;
use crate::types::options::LockOptions;
use crate::url::settings::MAX_TIMEOUT;
use crate::url::tls_mode::TlsMode;
use crate::url::topology::Topology;
use crate::url::{DatabaseUrl, StoreLocation, Url, kinds, schemes};

/// The settings of a client: where the server is, and the defaults for all locks.
///
/// ```
/// use std::time::Duration;
/// # use tenure_client as tenure;
/// use tenure::{Config, LockOptions};
///
/// let config = Config::from_url("redis://app:p%40ss@db.example:6380/2")?
///     .prefix("billing:lock:")
///     .label("worker 7")
///     .connect_timeout(Duration::from_secs(2))
///     .defaults_for_locks(LockOptions::new().lease(Duration::from_secs(10)));
/// // The password is never shown.
/// assert!(!format!("{config:?}").contains("p@ss"));
/// # Ok::<(), tenure::Error>(())
/// ```
#[derive(Clone, Debug)]
#[must_use = "settings do nothing without a client"]
pub struct Config {
    pub(crate) location: StoreLocation,
    #[cfg(feature = "_tls")]
    pub(crate) tls: Option<Tls>,
    prefix: String,
    plain_keys: bool,
    creates_tables: bool,
    wait_after_restart: Option<Duration>,
    pub(crate) replicas: Option<u8>,
    keep_place_for: Option<Duration>,
    max_silence: Option<Duration>,
    check_every: Option<Duration>,
    label: Option<String>,
    /// The settings for a Redis or Valkey server. Other stores use some of these settings too, such as the timeouts. The field
    /// `redis.names` is filled in only when a client is created, from `prefix` and `label`.
    pub(crate) redis: RedisConfig,
    /// Only its user and password count.
    sentinel_login: ConnectionConfig,
    pub(crate) provider: Option<Provider>,
    pub(crate) succession: Option<Succession>,
    pub(crate) login_retry: Option<Schedule>,
    pub(crate) defaults: LockOptions,
    pub(crate) observers: Vec<Arc<dyn Observer>>,
}

/// The default prefix of every key.
const DEFAULT_PREFIX: &str = "lock:";
/// SQL Server ends the session of an unreachable client after about 35 s. The holders must know of
/// the loss before that.
const DEFAULT_MAX_SILENCE: Duration = Duration::from_secs(15);
/// The longest value of the settings for sessions. It keeps their deadlines from overflowing.
const MAX_SESSION_TIME: Duration = Duration::from_secs(24 * 3_600);

impl Config {
    /// Reads the settings from a URL.
    ///
    /// | URL | store |
    /// |---|---|
    /// | `redis://[user[:password]@]host[:port][/database]` | a Redis server. Default port: 6379, default database: 0. Write an IPv6 address in brackets |
    /// | `rediss://..` | a Redis server, with TLS. Needs the feature `tls-aws-lc` or `tls` |
    /// | `redis+unix://[user[:password]@]/path/to/socket` | a Redis server on a Unix socket |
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
    /// Connection strings work as providers and frameworks issue them: with `jdbc:` or `postgresql+psycopg://`, in quotes, in the form
    /// `host=.. dbname=..` of libpq, and in the forms of .NET after a scheme such as `postgres:`. White space around them does not
    /// count. For PostgreSQL, this function also reads variables such as `PGPASSWORD`. In the repository, `docs/urls.md` has the rules.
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
    /// | `replicas` | `1` | at least so many [replicas](LockOptions::replicas) confirm each lock. `0` trusts a primary whose sentinels are silent | Redis, Valkey |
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
    /// Percent-encode special characters in the user, the password, the path and the values of parameters.
    ///
    /// # Errors
    /// Returns [`Error::Misconfigured`] if the URL is invalid or longer than 16 KiB, if a parameter is repeated or not allowed, or if the
    /// scheme needs a Cargo feature that is not enabled. The message says what is allowed, and never contains the password.
    pub fn from_url(url: &str) -> Result<Config, Error> {
        let url = Url::parse(url, &|name| std::env::var(name).ok())?;
        Config::of(url).map_err(Error::invalid_input)
    }

    /// Returns the settings of a client for a store that another crate provides, to pass to [`open_with`](crate::engine::open_with).
    ///
    /// Observers see the store under the name `kind`. Tenure reads `prefix`, `plain_keys`, `label` and the timeouts from the parameters of
    /// the URL. [`database`](Config::database) returns the rest of the URL.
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
    /// Returns [`Error::Misconfigured`] if one of Tenure's parameters is invalid, or if `kind` is the name of a store of Tenure.
    pub fn for_store(kind: &'static str, url: &str) -> Result<Config, Error> {
        if schemes::is_known(kind) {
            return Err(Error::invalid_input(format!(
                "`{kind}` is the name of a store of Tenure; choose another name, or use Config::from_url"
            )));
        }
        Config::of(Url::parse_for(kind, url)?).map_err(Error::invalid_input)
    }

    fn of(Url { location, settings }: Url) -> Result<Config, String> {
        let mut config = Config::new(location);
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
        if matches!(config.database(), Some(url) if url.has_session_locks()) {
            // Other programs pass the name of a session lock to the database unchanged, without a prefix or escaping. Do the same by
            // default, so that a name refers to the same lock in Tenure and in those programs.
            config.prefix.clear();
            config.plain_keys = true;
            config.keep_place_for = settings.duration("keep_place_for")?;
            config.max_silence = settings.duration("max_silence")?;
            config.check_every = settings.duration("check_every")?;
        }
        if config.store_kind() == kinds::KUBERNETES {
            // The name of a Lease cannot contain a colon, and other programs find a Lease by its name.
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
        for (name, timeout) in timeouts(&mut config.redis) {
            *timeout = settings.duration(name)?.unwrap_or(*timeout);
        }
        Ok(config)
    }

    /// Returns the settings of a client whose locks are in the memory of this process.
    pub fn in_memory() -> Config {
        Config::new(StoreLocation::Memory)
    }

    /// Returns the settings of a client whose locks are in an SQLite file. The crate `tenure-sqlite` opens this file.
    ///
    /// ```
    /// use tenure::Config;
    ///
    /// let config = Config::in_file("/var/lib/jobs/locks.db").label("nightly");
    /// assert_eq!(config.file(), Config::from_url("sqlite:/var/lib/jobs/locks.db")?.file());
    /// # Ok::<(), tenure_client::Error>(())
    /// ```
    pub fn in_file(path: impl Into<PathBuf>) -> Config {
        let (path, table) = (path.into(), None);
        Config::new(StoreLocation::File { path, table })
    }

    fn new(location: StoreLocation) -> Config {
        let names = Names::new("", "").expect("without prefix and label nothing can be wrong");
        let mut redis = RedisConfig::new(names);
        redis.connection.client_name = Some("tenure".into());
        redis.check_server_settings = true;
        Config {
            location,
            #[cfg(feature = "_tls")]
            tls: None,
            prefix: DEFAULT_PREFIX.to_owned(),
            plain_keys: false,
            creates_tables: true,
            wait_after_restart: None,
            replicas: None,
            keep_place_for: None,
            max_silence: None,
            check_every: None,
            label: None,
            sentinel_login: redis.connection.clone(),
            redis,
            provider: None,
            succession: None,
            login_retry: None,
            defaults: LockOptions::new(),
            observers: Vec::new(),
        }
    }

    /// Sets the prefix of every key: at most 256 bytes, without braces. Default: `lock:`, and none on Kubernetes.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Config {
        self.prefix = prefix.into();
        self
    }

    /// Stores the locks in a table of the .NET library DistributedLock, so that this client and a .NET program can use the same locks.
    ///
    /// `table` is the name of the .NET program's table, such as `__distributed_locks`. This setting applies only to locks in a file. Like
    /// DistributedLock, Tenure writes lock names unchanged and without a prefix. Tenure adds tables of its own for queues, fences and
    /// forced releases, and changes nothing else in the file.
    ///
    /// DistributedLock stores times in whole seconds. So if a holder dies, the lock can stay taken for up to one second after the lease
    /// has ended.
    ///
    /// ```
    /// use tenure::Config;
    ///
    /// let config = Config::in_file("app.db").share_table("__distributed_locks");
    /// assert_eq!(config.table(), Config::from_url("sqlite:app.db?table=__distributed_locks")?.table());
    /// # Ok::<(), tenure_client::Error>(())
    /// ```
    pub fn share_table(mut self, table: impl Into<String>) -> Config {
        if let StoreLocation::File { table: current, .. } = &mut self.location {
            *current = Some(table.into());
            self.prefix.clear();
            self.plain_keys = true;
        }
        self
    }

    /// Uses lock names in keys without escaping them, so that other lock libraries can use the same keys.
    pub fn plain_keys(mut self) -> Config {
        self.plain_keys = true;
        self
    }

    /// Stops the client from creating or upgrading tables in a database, and from creating an SQLite file. By default, a client creates
    /// what is missing when it connects.
    ///
    /// Use this for a client that only inspects locks. While the tables or the file are missing, queries find no locks, and requests for
    /// a lock fail. An SQLite file that exists still gets the tables that it lacks.
    pub fn no_table_creation(mut self) -> Config {
        self.creates_tables = false;
        self
    }

    /// Sets the label of this client. The label says who holds a lock. Other clients show the label in the results of queries and in error
    /// messages. The escaped label must have at most 128 bytes. Default: host name and process ID.
    pub fn label(mut self, label: impl Into<String>) -> Config {
        self.label = Some(label.into());
        self
    }

    /// Takes the login from `provider` instead of the URL, so that it can change while the client
    /// runs. Sentinels keep the login of the URL.
    ///
    /// The client calls `provider` for each new connection, and before the last credentials
    /// [end](Credentials::valid_for). On Redis and Valkey, open connections get new credentials
    /// too. If a call is slow, fails or panics, the client goes on with the last credentials. A
    /// call is cancelled after the [connect timeout](Config::connect_timeout), and the next one
    /// gets twice the time, up to a minute.
    ///
    /// The future runs in the client's background task, so it must not block: see
    /// [`blocking_credentials`](Config::blocking_credentials). Its errors appear in messages.
    ///
    /// ```
    /// # use {std::time::Duration, tenure_client::{Config, Credentials}};
    /// # async fn fetch_token() -> std::io::Result<String> { Ok(String::new()) }
    /// let config = Config::from_url("redis://db1")?.credentials(|| async {
    ///     let token = Credentials::token(fetch_token().await?);
    ///     Ok(token.user("app").valid_for(Duration::from_secs(900)))
    /// });
    /// # Ok::<(), tenure_client::Error>(())
    /// ```
    pub fn credentials<P, F>(mut self, provider: P) -> Config
    where
        P: Fn() -> F + Send + Sync + 'static,
        F: Future<Output = Result<Credentials, Box<dyn std::error::Error + Send + Sync>>>,
        F: Send + 'static,
    {
        self.provider = Some(Provider::new(provider));
        self
    }

    /// Like [`credentials`](Config::credentials), for a function that may block. Each call runs on
    /// a thread of its own, and gets at least a minute.
    ///
    /// ```
    /// # use tenure_client::{Config, Credentials};
    /// let config = Config::from_url("redis://db1")?.blocking_credentials(|| {
    ///     Ok(Credentials::password(std::fs::read_to_string("/run/secrets/redis")?.trim_end()))
    /// });
    /// # Ok::<(), tenure_client::Error>(())
    /// ```
    pub fn blocking_credentials<P>(mut self, provider: P) -> Config
    where
        P: Fn() -> Result<Credentials, Box<dyn std::error::Error + Send + Sync>>,
        P: Send + Sync + 'static,
    {
        self.provider = Some(Provider::blocking(provider));
        self
    }

    /// Sets the name that the Redis command `CLIENT LIST` shows for the connections of this client. Default: `tenure`.
    pub fn client_name(mut self, name: impl Into<String>) -> Config {
        self.redis.connection.client_name = Some(name.into().into());
        self
    }

    /// Sets the timeout for connecting, including the handshake. Default: 5 s.
    ///
    /// While the client holds locks, it may use a shorter timeout, so that it can try to connect again before the locks expire.
    pub fn connect_timeout(mut self, timeout: Duration) -> Config {
        self.redis.connect_timeout = timeout;
        self
    }

    /// Sets the timeout for each reply. Default: 5 s.
    ///
    /// [`LockOptions::reply_timeout`] can set a shorter timeout for renewals.
    pub fn reply_timeout(mut self, timeout: Duration) -> Config {
        self.redis.reply_timeout = timeout;
        self
    }

    /// Sets the maximum delay between two attempts to connect. Default: 1 s.
    ///
    /// While the client holds locks, it may try to reconnect sooner, so that it can renew the locks before they expire.
    pub fn max_reconnect_delay(mut self, delay: Duration) -> Config {
        self.redis.max_reconnect_delay = delay;
        self
    }

    /// Acquires no lock on a Redis or Valkey server until it has run for longer than `longest_lease`. Default: no such wait.
    ///
    /// A server that restarts can forget locks whose holders still rely on them. With this setting, their leases end before anybody else
    /// gets these locks. All clients must set it, to the longest lease that any of them uses. Renewals go on. In the meantime, `acquire`
    /// waits, and `try_acquire` fails with [`Error::Unavailable`]. It does not help after a failover, a flush or an eviction.
    pub fn wait_after_restart(mut self, longest_lease: Duration) -> Config {
        self.wait_after_restart = Some(longest_lease);
        self
    }

    /// Tells a new client how to find its servers, and when to use them.
    pub(crate) fn with_topology(&self, mut redis: RedisClient) -> RedisClient {
        if let Some(longest_lease) = self.wait_after_restart {
            redis = redis.with_wait_after_restart(longest_lease);
        }
        let StoreLocation::Server(Endpoint::Tcp { host, port }, topology) = &self.location else {
            return redis;
        };
        let first = NodeAddress::new(host, *port);
        redis.with_routing(match topology {
            Topology::Server => Routing::server_or_cluster(first),
            Topology::OneNode { node, .. } => Routing::one_node(node.clone()),
            Topology::Cluster(seeds) => Routing::cluster(seeds.clone()),
            Topology::Sentinel { sentinels, name } => {
                let login = ConnectionConfig {
                    client_name: self.redis.connection.client_name.clone(),
                    ..self.sentinel_login.clone()
                };
                let routing = Routing::sentinel(sentinels.clone(), name, login);
                match self.replicas {
                    Some(0) => routing.trusting_the_primary(),
                    _ => routing,
                }
            }
        })
    }

    /// Returns what earlier clients have learnt, if this one replaces them.
    pub(crate) fn learnt<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        self.succession
            .as_ref()
            .map(Succession::get)
            .unwrap_or_default()
    }

    /// Returns the settings of a client that asks one node about itself. For the command `tenure`.
    #[doc(hidden)]
    pub fn for_node(&self, host: &str, port: u16) -> Config {
        let mut config = self.clone();
        if let StoreLocation::Server(_, topology) = &mut config.location {
            let (node, seeds) = (NodeAddress::new(host, port), topology.hosts().to_vec());
            *topology = Topology::OneNode { node, seeds };
        }
        config
    }

    /// Disables notifications from the server. Waiters then poll, and the client detects the loss of a lock only at its next renewal.
    ///
    /// Use this if a proxy between client and server drops notifications. If the server reports that it cannot send notifications, the
    /// client polls even without this setting. With session locks, this setting keeps waiters out of the server's queue.
    pub fn polling_only(mut self) -> Config {
        self.redis.notifications = false;
        self
    }

    /// Sets how long a request for a session lock keeps its place in the server's queue. It then
    /// joins the end of the queue. Default: 15 s, and at most 500 ms on PostgreSQL.
    ///
    /// Raise this if programs that block keep the queue full for longer. A waiter notices a silent
    /// connection only after this time and the reply timeout. On PostgreSQL, a longer wait holds
    /// back `vacuum`, and can make the holder's `create index concurrently` fail with a deadlock.
    ///
    /// The time counts as at least 1 ms and at most a day. It has no effect on leases.
    pub fn keep_place_for(mut self, time: Duration) -> Config {
        self.keep_place_for = Some(time);
        self
    }

    /// Sets how long SQL Server or Oracle may leave a statement unanswered. The client then gives
    /// up the session and reports its locks as lost, whatever their lease is. Default: 15 s.
    ///
    /// Keep this below the time after which the server ends the session of an unreachable client.
    /// Otherwise another client can get a lock before its holder knows of the loss.
    ///
    /// The time counts as at least 1 ms and at most a day. It has no effect on other stores.
    pub fn max_silence(mut self, time: Duration) -> Config {
        self.max_silence = Some(time);
        self
    }

    /// Sets how often a client with session locks asks whether its session is alive. Default: 50 ms
    /// on MySQL, MariaDB and SQL Server, 100 ms on Oracle, and 500 ms on PostgreSQL.
    ///
    /// A longer time saves statements. But another client can then have a lock for that long before
    /// its holder knows of the loss. Renewals check the session too.
    ///
    /// The time counts as at least 25 ms and at most a day. It has no effect on leases.
    pub fn check_every(mut self, interval: Duration) -> Config {
        self.check_every = Some(interval);
        self
    }

    pub(crate) fn session_timing(&self) -> SessionTiming {
        let clamp = |time: Duration| time.clamp(MIN_TIMEOUT, MAX_SESSION_TIME);
        SessionTiming {
            connect_timeout: self.redis.connect_timeout,
            max_silence: self.max_silence.map_or(DEFAULT_MAX_SILENCE, clamp),
            reply_timeout: self.redis.reply_timeout,
            keep_place_for: self.keep_place_for.map(clamp),
            check_every: self.check_every.map(clamp),
        }
    }

    /// Sets how long a request waits for a notification before it tries again to acquire the lock. These retries are needed because
    /// notifications can get lost. Default: 10 s.
    ///
    /// [`Duration::MAX`] disables polling. A waiting request still tries again when the holder's lease ends.
    pub fn max_poll_interval(mut self, interval: Duration) -> Config {
        self.redis.max_poll_interval = interval;
        self
    }

    /// Enables TLS with these settings, even if the URL has the scheme `redis://` or `valkey://`.
    ///
    /// The schemes `rediss://` and `valkeys://` enable TLS without this method, and take the settings from the parameters of the URL.
    ///
    /// This method is only for Redis and Valkey. For a database, put the TLS settings in the URL. If you call this method for a database,
    /// creating the client fails.
    ///
    /// ```
    /// # use tenure_client as tenure;
    /// use tenure::{Config, Tls};
    ///
    /// let config = Config::from_url("valkeys://db.example")?.tls(Tls::new().ca("/etc/valkey/ca.pem"));
    /// # Ok::<(), tenure::Error>(())
    /// ```
    #[cfg(feature = "_tls")]
    pub fn tls(mut self, tls: Tls) -> Config {
        self.tls = Some(tls);
        self
    }

    /// Disables the check for server settings that can cause the loss of locks. The client then sends no `INFO` command and reports no
    /// [`Event::Risk`](crate::Event::Risk).
    ///
    /// Use this if the client has no permission for `INFO`, to avoid permission errors in the server's log. If you also set
    /// [`strict_server`](Config::strict_server), the client still sends `INFO` to check the eviction policy.
    pub fn no_server_checks(mut self) -> Config {
        self.redis.check_server_settings = false;
        self
    }

    /// Makes the client refuse servers that may evict locks, or whose eviction policy cannot be read.
    ///
    /// If the client refuses the server, every request fails with [`Error::Misconfigured`]. The error message says what to change. Without
    /// `strict_server`, the client accepts such a server, and reports a dangerous eviction policy as [`Event::Risk`](crate::Event::Risk).
    ///
    /// The client reads the eviction policy with `INFO memory` each time it connects, before it requests a lock. If eviction is enabled
    /// later, the client refuses the server at the next reconnect. The client can then no longer renew its locks, and loses them.
    ///
    /// ```
    /// # use tenure_client as tenure;
    /// let config = tenure::Config::from_url("redis://db.example")?.strict_server();
    /// # Ok::<(), tenure::Error>(())
    /// ```
    pub fn strict_server(mut self) -> Config {
        self.redis.refuse_server_that_may_evict_keys = true;
        self
    }

    /// Sets the default options of every request.
    pub fn defaults_for_locks(mut self, defaults: LockOptions) -> Config {
        self.defaults = defaults;
        self
    }

    /// Adds an observer, which receives the events of this client. You can add several observers.
    pub fn observe(mut self, observer: impl Observer + 'static) -> Config {
        self.observers.push(Arc::new(observer));
        self
    }

    /// Returns the address of the Redis or Valkey server, or `None` for any other store. With a cluster or sentinels, this is the first
    /// host of the URL.
    pub fn endpoint(&self) -> Option<&Endpoint> {
        match &self.location {
            StoreLocation::Server(endpoint, _) => Some(endpoint),
            _ => None,
        }
    }

    /// Creates a driver with these settings, for a program that has its own event loop.
    ///
    /// `host` has to connect to the [`endpoint`](Config::endpoint). Observers and the defaults for
    /// locks do not apply: each step returns its event, and each request names its lease.
    ///
    /// # Errors
    /// Fails if a setting is not valid, or if the URL names another store, a cluster or sentinels.
    /// TLS is refused too, because the driver cannot make `host` encrypt the password.
    pub fn step_driver<H: Host>(&self, host: H) -> Result<Driver<H>, Error> {
        if !matches!(self.location, StoreLocation::Server(_, Topology::Server)) {
            return Err(Error::invalid_input(
                "the step driver needs the URL of a single Redis or Valkey server",
            ));
        }
        #[cfg(feature = "_tls")]
        if self.tls.is_some() {
            return Err(Error::invalid_input(
                "the step driver has no TLS; encrypt in its Host, and begin the URL with redis://",
            ));
        }
        if self.replicas > Some(0) {
            return Err(Error::invalid_input(
                "the step driver takes `replicas` from each request; remove it from the URL",
            ));
        }
        if self.provider.is_some() {
            return Err(Error::invalid_input(
                "the step driver calls no provider of credentials; use its set_credentials",
            ));
        }
        let driver = Driver::new(host, self.redis_config()?);
        Ok(match self.wait_after_restart {
            Some(longest_lease) => driver.with_wait_after_restart(longest_lease),
            None => driver,
        })
    }

    /// Returns the hosts of a cluster or the sentinels, as the URL names them.
    #[cfg(feature = "_tls")]
    pub(crate) fn hosts(&self) -> &[NodeAddress] {
        match &self.location {
            StoreLocation::Server(_, topology) => topology.hosts(),
            _ => &[],
        }
    }

    /// Returns the path of the file that stores the locks, or `None` if the locks are not in a file.
    pub fn file(&self) -> Option<&Path> {
        match &self.location {
            StoreLocation::File { path, .. } => Some(path),
            _ => None,
        }
    }

    /// Returns the URL of the database that stores the locks, or `None` if the locks are not in a database.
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

    /// Returns the kind of store, as observers see it: `redis` (also for Valkey), `postgres`, `mysql` (also for MariaDB), `sqlserver`,
    /// `oracle`, `etcd`, `kubernetes`, `sqlite`, `memory`, or the name that was given to [`for_store`](Config::for_store).
    pub fn store_kind(&self) -> &'static str {
        self.location.kind()
    }

    /// Returns how the connection is protected, as a value of the URL parameter `tls`: `verify-full`, `verify-chain`, `encrypt-only`,
    /// `prefer` or `off`.
    pub fn tls_mode(&self) -> &'static str {
        let mode = self
            .database()
            .map_or(TlsMode::Off, |url| TlsMode::of(&url.settings));
        #[cfg(feature = "_tls")]
        let mode = self.tls.as_ref().map_or(mode, |tls| tls.mode);
        mode.name()
    }

    /// Describes which locks these settings select: the server, the database, the schema, the prefix and the mode. Two clients exclude each
    /// other only if they agree on all of these. The text is meant for people, and contains no user and no password.
    pub fn describe(&self) -> String {
        let mut text = match &self.location {
            StoreLocation::Memory => "memory".to_owned(),
            StoreLocation::Server(..) => {
                let servers = self.describe_servers().unwrap_or_default();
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
        match self.database().is_some_and(DatabaseUrl::has_session_locks) {
            true => text + ", mode session",
            false => text + ", mode lease",
        }
    }

    /// Describes the server, the cluster or the sentinels. `None` for other stores than Redis and Valkey. For the command `tenure`.
    #[doc(hidden)]
    pub fn describe_servers(&self) -> Option<String> {
        let StoreLocation::Server(endpoint, topology) = &self.location else {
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

    /// Returns whether the URL names sentinels. For the command `tenure`.
    #[doc(hidden)]
    pub fn has_sentinels(&self) -> bool {
        matches!(
            self.location,
            StoreLocation::Server(_, Topology::Sentinel { .. })
        )
    }

    /// Returns `false` after [`no_table_creation`](Config::no_table_creation). For the stores of this project.
    #[doc(hidden)]
    pub fn creates_tables(&self) -> bool {
        self.creates_tables
    }

    /// Returns the key under which the store knows a lock. For the stores of this project.
    #[doc(hidden)]
    pub fn key(&self, name: &[u8]) -> Result<Vec<u8>, Error> {
        let mut key = Vec::new();
        self.names()?.write_key(name, &mut key)?;
        Ok(key)
    }

    /// Returns these settings, with `label` if they have no label.
    pub(crate) fn or_label(&self, label: Option<String>) -> Config {
        let mut config = self.clone();
        config.label = config.label.take().or(label);
        config
    }

    pub(crate) fn names(&self) -> Result<Names, Error> {
        let label = self.label.clone().unwrap_or_else(host_label);
        let names = Names::new(&self.prefix, &label)?;
        Ok(match self.plain_keys {
            true => names.plain_keys(),
            false => names,
        })
    }

    pub(crate) fn redis_config(&self) -> Result<RedisConfig, Error> {
        if self.wait_after_restart.is_some() && self.endpoint().is_none() {
            return Err(Error::invalid_input(
                "wait_after_restart is only for Redis and Valkey; remove it",
            ));
        }
        let mut redis = self.redis.clone();
        let name = redis.connection.client_name.as_deref().unwrap_or_default();
        if name.is_empty() || name.len() > 128 || !name.bytes().all(|b| b.is_ascii_graphic()) {
            return Err(Error::invalid_input(format!(
                "the client name `{}` ({} bytes) is not valid; use 1 to 128 printable ASCII characters without spaces",
                escape(name.as_bytes(), 32),
                name.len()
            )));
        }
        redis.names = self.names()?;
        for (setting, timeout) in timeouts(&mut redis) {
            if !(MIN_TIMEOUT..=MAX_TIMEOUT).contains(timeout) {
                return Err(Error::invalid_input(format!(
                    "a {setting} of {timeout:?} is out of range; use {MIN_TIMEOUT:?} to {MAX_TIMEOUT:?}"
                )));
            }
        }
        Ok(redis)
    }
}

fn timeouts(redis: &mut RedisConfig) -> [(&'static str, &mut Duration); 3] {
    [
        ("connect_timeout", &mut redis.connect_timeout),
        ("reply_timeout", &mut redis.reply_timeout),
        ("max_reconnect_delay", &mut redis.max_reconnect_delay),
    ]
}

/// The shortest value that a timeout can have.
const MIN_TIMEOUT: Duration = Duration::from_millis(1);

/// Returns `host:pid`, shortened to the maximum length of a label.
pub(crate) fn host_label() -> String {
    let host = host_name();
    let mut host = shorten_label(if host.is_empty() { "unknown" } else { &host });
    loop {
        let label = format!("{host}:{}", crate::os::process::process_id());
        // If the label is too long, shorten the host name. The process ID must stay complete.
        if shorten_label(&label) == label || host.pop().is_none() {
            return label;
        }
    }
}

#[cfg(all(unix, feature = "system"))]
fn host_name() -> String {
    let system = rustix::system::uname();
    system.nodename().to_string_lossy().into_owned()
}

#[cfg(not(all(unix, feature = "system")))]
fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname")
        .map(|host| host.trim().to_owned())
        .or_else(|_| std::env::var("HOSTNAME"))
        .or_else(|_| std::env::var("COMPUTERNAME"))
        .unwrap_or_default()
}

impl FromStr for Config {
    type Err = Error;

    /// See [`Config::from_url`].
    fn from_str(url: &str) -> Result<Config, Error> {
        Config::from_url(url)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_keeps_the_default_connection_limits() {
        let config = Config::from_url("redis://h?client_name=x").unwrap();
        let redis = config.redis_config().unwrap();
        let names = Names::new("", "").unwrap();
        assert_eq!(
            redis.connection.limits,
            RedisConfig::new(names).connection.limits
        );
    }

    #[test]
    fn wait_after_restart_can_be_long_and_is_only_for_redis() {
        let config = Config::from_url("redis://h?wait_after_restart=10m").unwrap();
        assert_eq!(config.wait_after_restart, Some(Duration::from_secs(600)));
        assert!(config.redis_config().is_ok());
        let config = Config::in_memory().wait_after_restart(Duration::from_secs(1));
        let error = config.redis_config().unwrap_err().to_string();
        assert!(error.contains("only for Redis"), "{error}");
    }

    #[cfg(feature = "_tls")]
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
            ("reply_timeout=5", "ms, s or m"),
            ("connect_timeout=hunter2", "ms, s or m"),
            ("connect_timeout=-5s", "ms, s or m"),
            ("connect_timeout=1.5s", "ms, s or m"),
            ("connect_timeout=5h", "ms, s or m"),
            ("connect_timeout=99999999999s", "ms, s or m"),
        ] {
            let error = Config::from_url(&format!("rediss://h?{text}")).unwrap_err();
            let (shown, debug) = (error.to_string(), format!("{error:?}"));
            assert!(shown.contains(expected_text), "{text}: {shown}");
            assert!(!shown.contains("hunter2") && !debug.contains("hunter2"));
            assert!(!error.is_retryable());
        }
    }
}
