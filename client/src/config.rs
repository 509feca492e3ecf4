//! [`Config`]: the settings of a client.

// Rustdoc lists methods in the order of their modules.
mod from_url;

mod checks;
#[cfg(feature = "serde")]
mod deserialize;
mod keys;
pub(crate) mod location;
pub(crate) mod redis;
pub(crate) mod session_timing;
mod sessions;
pub(crate) mod step_driver;
pub(crate) mod timeouts;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tenure_core::connection::ConnectionConfig;
use tenure_core::names::Names;
use tenure_core::redis::RedisConfig;

use crate::credentials::provider::Provider;
use crate::credentials::refusals::Schedule;
use crate::credentials::succession::Succession;
use crate::credentials::value::Credentials;
#[cfg(feature = "_tls")]
use crate::net::tls::Tls;
use crate::observers::observer::Observer;
use crate::types::options::LockOptions;
use crate::url::StoreLocation;
use timeouts::Timeouts;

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
    /// The settings for a Redis or Valkey server. `redis_config` fills in their names and timeouts.
    pub(crate) redis: RedisConfig,
    pub(crate) timeouts: Timeouts,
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

impl Config {
    /// Returns the settings of a client whose locks are in the memory of this process.
    pub fn in_memory() -> Config {
        Config::new(StoreLocation::Memory)
    }

    /// Returns the settings of a client whose locks are in an SQLite file. The crate
    /// `tenure-sqlite` opens this file.
    ///
    /// ```
    /// use tenure::Config;
    ///
    /// let config = Config::in_file("/var/lib/jobs/locks.db").label("nightly");
    /// assert_eq!(config.file(), Config::from_url("sqlite:/var/lib/jobs/locks.db")?.file());
    /// # Ok::<(), tenure_client::Error>(())
    /// ```
    pub fn in_file(path: impl Into<PathBuf>) -> Config {
        Config::new(StoreLocation::File {
            path: path.into(),
            table: None,
        })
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
            timeouts: Timeouts::of(&redis),
            redis,
            provider: None,
            succession: None,
            login_retry: None,
            defaults: LockOptions::new(),
            observers: Vec::new(),
        }
    }

    /// Stops the client from creating or upgrading tables in a database, and from creating an
    /// SQLite file. By default, a client creates what is missing when it connects.
    ///
    /// Use this for a client that only inspects locks. While the tables or the file are missing,
    /// queries find no locks, and requests for a lock fail. An SQLite file that exists still gets
    /// the tables that it lacks.
    pub fn no_table_creation(mut self) -> Config {
        self.creates_tables = false;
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

    /// Returns what earlier clients have learnt, if this one replaces them.
    pub(crate) fn learnt<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        self.succession.as_ref().map_or_default(Succession::get)
    }

    /// Disables notifications from the server. Waiters then poll, and the client detects the loss
    /// of a lock only at its next renewal.
    ///
    /// Use this if a proxy between client and server drops notifications. If the server reports
    /// that it cannot send notifications, the client polls even without this setting. With session
    /// locks, this setting keeps waiters out of the server's queue.
    pub fn polling_only(mut self) -> Config {
        self.redis.notifications = false;
        self
    }

    /// Sets default options for every request. A second call changes the options that it sets. It
    /// ends `shared`, `limit` and `no_renew` unless it sets them again.
    pub fn defaults_for_locks(mut self, defaults: LockOptions) -> Config {
        self.defaults.change_defaults(defaults);
        self
    }

    /// Adds an observer, which receives the events of this client. You can add several observers.
    pub fn observe(mut self, observer: impl Observer + 'static) -> Config {
        self.observers.push(Arc::new(observer));
        self
    }

    /// Returns `false` after [`no_table_creation`](Config::no_table_creation).
    pub fn creates_tables(&self) -> bool {
        self.creates_tables
    }
}
