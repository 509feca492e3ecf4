//! A distributed lock on MySQL and MariaDB, for programs that already use such a database.
//!
//! There are three kinds of locks: leases in a table, [session locks](#session-locks) and [transaction locks](transaction). Use leases
//! unless you have a reason for another kind. The following sections describe leases, unless they say otherwise.
//!
//! ```no_run
//! use tenure_client::Config;
//! use tenure_tokio::TokioRuntime;
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), tenure_client::Error> {
//! let config = Config::from_url("mysql://jobs:secret@db.internal/shop")?;
//! let (locks, driver) = tenure_mysql::open(TokioRuntime::new(), &config)?;
//! tokio::spawn(driver);
//! let lock = locks.acquire("nightly-report").await?;
//! // ... work while lock.is_held() ...
//! lock.release().await?;
//! locks.close().await;
//! # Ok(()) }
//! ```
//!
//! The store is tested with MariaDB 10.11 and MySQL 9.7. Each client has one connection. To acquire, renew or release a lock takes one
//! round trip. One `update` renews all exclusive locks that are due at the same time, and another renews all holders of shared locks.
//!
//! With [`polling_only`](tenure_client::Config::polling_only), the client sends nothing between two renewals, and does not notice if the
//! connection ends. After a second without a statement, a release then takes two round trips: the first one tests the connection. The store
//! cannot simply repeat the release on a new connection, because a release that is executed twice reports a lost lock.
//!
//! # Tables
//!
//! The store creates the tables `tenure_locks`, `tenure_holders`, `tenure_queue` and `tenure_transactions` in the database of the URL if
//! they are missing. If the user of your program may not create tables, create them with [`CREATE_TABLES`], and grant `select`, `insert`,
//! `update` and `delete` on them.
//!
//! Each lock has one row, which is deleted a day after its last use. Each waiter and each holder of a shared lock has another row.
//!
//! # Time
//!
//! Leases end by the clock of the server. If this clock is set, locks may end earlier or later by the same amount. The client reports this
//! as [`Event::ClockStepped`](tenure_client::Event::ClockStepped).
//!
//! # Waiting
//!
//! These servers do not notify clients. While a request waits, its client reads the rows of all locks for which it waits 40 times a second,
//! in one statement. After a release, the next waiter acquires the lock within about 25 ms.
//!
//! While locks are held and no request waits, the client checks twice a second whether one was released by force.
//!
//! # Session locks
//!
//! With `mode=session` in the URL, the store uses the locks of `GET_LOCK`, which belong to one connection. [`lock_name`] returns their
//! names. They exclude the .NET library DistributedLock and all other programs that use `GET_LOCK` with the same names. They do not exclude
//! leases. They need no table and no privilege.
//!
//! When the connection ends, all its locks are lost, and [`lost`](tenure_client::Held::lost) is ready within 50 ms. Another client may
//! already have acquired them by then. If a process freezes, the server ends its connection when the longest lease is over.
//!
//! Session locks are valid on one server only. Replicas and other nodes of a Galera cluster do not know them. Connections through a proxy
//! such as ProxySQL are refused, because the locks would not exclude anybody there.
//!
//! Session locks have no fencing tokens, queues or minimum hold times. Their names have no prefix unless the URL sets one. MySQL ignores
//! the case of a name, MariaDB does not.
//!
//! # What a crash can forget
//!
//! With the default settings, a crash of the server loses no locks. With `innodb_flush_log_at_trx_commit=2`, a power failure can lose the
//! locks of the last second. With `0`, a crash of the server process can do so too.
//!
//! After a failover to an asynchronous replica, the newest locks may be missing there. Use [fencing
//! tokens](tenure_client::LockOptions::fenced) to protect data that two clients must not write at the same time.

#![forbid(unsafe_code)]

mod connection;
mod error;
mod fair;
mod session;
mod shared;
mod store;
mod table;
pub mod transaction;
mod watch;

use std::path::{Path, PathBuf};

use mysql_async::{Opts, OptsBuilder, UrlError};
use tenure_client::engine::{Engine, SessionLocks, open_with};
use tenure_client::runtime::{Driver, Runtime};
use tenure_client::{Config, DatabaseUrl, Error, Locks, Reason};
use url::{Url, form_urlencoded};

use session::MySqlSession;
pub use session::lock_name;
use store::MySql;
pub use table::CREATE_TABLES;

/// The size of the largest message, in bytes. Servers accept 16 MiB by default.
const MAX_MESSAGE: usize = 16 << 20;

/// Creates locks that are stored in the database that `config` names. The caller must run the returned driver.
///
/// The URL is `mysql://user:password@host:port/database`, or the same with `mariadb://`. It may have these parameters:
///
/// | parameter | meaning |
/// |---|---|
/// | `require_ssl=true` | connects over TLS; needs the feature `tls` |
/// | `ca=/path/to/ca.pem` | connects over TLS, and trusts only the certificate authorities in this file |
/// | `server_name=db.internal` | connects over TLS, and expects a certificate for this name instead of the host |
/// | `socket=/path/to/socket` | connects to this Unix socket |
///
/// The client connects when the driver is first polled. [`Locks::ready`] returns the result.
///
/// # Errors
/// [`Error::Misconfigured`] if the settings name no MySQL or MariaDB database, or if a prefix, label, timeout or default is invalid.
pub fn open<B: Runtime>(runtime: B, config: &Config) -> Result<(Locks, Driver), Error> {
    let has_session_locks = config
        .database()
        .is_some_and(DatabaseUrl::has_session_locks);
    match has_session_locks {
        true => open_with(
            runtime,
            config,
            SessionLocks::new(MySqlSession::new(address(config)?)),
        ),
        false => open_with(runtime, config, engine(config)?),
    }
}

/// Creates the store itself, for tests that compare stores.
///
/// # Errors
/// Same as [`open`].
#[doc(hidden)]
pub fn engine(config: &Config) -> Result<impl Engine + use<>, Error> {
    address(config).map(MySql::new)
}

/// Returns the database that the settings name.
fn address(config: &Config) -> Result<Opts, Error> {
    let misconfigured = |text: String| Error::Misconfigured(Reason::Input(text.into()));
    let url = config.database().filter(|url| url.kind() == "mysql");
    let Some(url) = url else {
        let text = "these settings name no MySQL or MariaDB database: use a URL such as mysql://host/database";
        return Err(misconfigured(text.to_owned()));
    };
    let server = server(url.as_str())
        .map_err(|error| misconfigured(format!("the URL of the database is wrong: {error}")))?;
    if server.ssl_opts().is_some() && !cfg!(feature = "tls") {
        let text = "build tenure-mysql with the feature `tls`, which this URL needs";
        return Err(misconfigured(text.to_owned()));
    }
    Ok(server)
}

/// Parses a URL. The database driver does not support `mariadb://`, `ca` and `server_name`, so this function handles them.
fn server(url: &str) -> Result<Opts, UrlError> {
    let mut url = Url::parse(url)?;
    if url.scheme() == "mariadb" {
        let _ = url.set_scheme("mysql");
    }
    let query = url.query().unwrap_or_default().to_owned();
    let is_ours = |parameter: &&str| {
        ["ca=", "server_name="]
            .iter()
            .any(|ours| parameter.starts_with(ours))
    };
    let parameters = query.split('&').filter(|parameter| !parameter.is_empty());
    let (ours, mut others): (Vec<&str>, Vec<&str>) = parameters.partition(is_ours);
    if !ours.is_empty() {
        others.push("require_ssl=true");
    }
    url.set_query(Some(&others.join("&")));
    let server = Opts::from_url(url.as_str())?;
    let mut tls = server.ssl_opts().cloned().unwrap_or_default();
    for (name, value) in form_urlencoded::parse(ours.join("&").as_bytes()) {
        let value = value.into_owned();
        tls = match &*name {
            "ca" if !Path::new(&value).is_file() => {
                return Err(UrlError::InvalidParamValue {
                    param: name.into(),
                    value,
                });
            }
            "ca" => tls
                .with_root_certs(vec![PathBuf::from(value).into()])
                .with_disable_built_in_roots(true),
            _ => tls.with_danger_tls_hostname_override(Some(value)),
        };
    }
    let tls = server.ssl_opts().map(|_| tls);
    // Set both limits, because the driver would otherwise query them. Without `prefer_socket(false)`, it would connect a second time if the
    // server has a Unix socket.
    let server = OptsBuilder::from_opts(server)
        .max_allowed_packet(Some(MAX_MESSAGE))
        .wait_timeout(Some(u32::MAX as usize))
        .prefer_socket(false)
        .ssl_opts(tls);
    Ok(server.into())
}
