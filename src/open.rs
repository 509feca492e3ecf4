//! Opens the store that the settings name.

use tenure_client::runtime::{Driver, Runtime};
use tenure_client::{Config, Error, Locks};

/// Opens the store that `config` names, on any runtime. The caller must run the returned driver.
///
/// Nothing is sent before the driver is polled. Most programs use [`connect`](crate::connect),
/// which spawns the driver.
///
/// # Errors
/// Returns [`Error::Misconfigured`] if the feature of the store is off, if the prefix, the label,
/// the client name, a timeout or a default option is invalid, or if a file for TLS cannot be used.
pub fn connect_with<R: Runtime>(runtime: R, config: &Config) -> Result<(Locks, Driver), Error> {
    match config.store_kind() {
        #[cfg(feature = "sqlite")]
        "sqlite" => tenure_sqlite::open(runtime, config),
        #[cfg(feature = "postgres")]
        "postgres" => tenure_postgres::open(runtime, config),
        #[cfg(feature = "mysql")]
        "mysql" => tenure_mysql::open(runtime, config),
        #[cfg(feature = "sqlserver")]
        "sqlserver" => tenure_sqlserver::open(runtime, config),
        #[cfg(feature = "oracle")]
        "oracle" => tenure_oracle::open(runtime, config),
        #[cfg(feature = "etcd")]
        "etcd" => tenure_etcd::open(runtime, config),
        #[cfg(feature = "kubernetes-own-version")]
        "kubernetes" => tenure_kubernetes::open(runtime, config),
        // It opens the client's own stores, and refuses every other one.
        _ => tenure_client::runtime::connect_with(runtime, config),
    }
}
