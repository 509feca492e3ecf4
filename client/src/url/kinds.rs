//! The names of the stores, as [`Config::store_kind`](crate::Config::store_kind) returns them.

pub(crate) const REDIS: &str = "redis";
pub(crate) const POSTGRES: &str = "postgres";
pub(crate) const MYSQL: &str = "mysql";
pub(crate) const SQLSERVER: &str = "sqlserver";
pub(crate) const ORACLE: &str = "oracle";
pub(crate) const ETCD: &str = "etcd";
pub(crate) const KUBERNETES: &str = "kubernetes";
pub(crate) const SQLITE: &str = "sqlite";
pub(crate) const MEMORY: &str = "memory";
