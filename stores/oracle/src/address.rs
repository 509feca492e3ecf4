//! Converts the settings of a URL to those of the driver.

use std::iter::zip;
use std::sync::Arc;

use tenure_client::internal::{SessionTiming, session_timing, tls_mode};
use tenure_client::{Config, DatabaseUrl, Error, Reason};

use crate::connection::AbandonedThreads;

/// One host of the database.
pub(crate) struct Address {
    pub(crate) driver_config: oracledb::Config,
    pub(crate) host: String,
    pub(crate) has_tls: bool,
    pub(crate) timing: SessionTiming,
    pub(crate) abandoned_threads: AbandonedThreads,
}

/// Returns the hosts that the settings name, in their order.
pub(crate) fn of(config: &Config) -> Result<Vec<Arc<Address>>, Error> {
    let invalid = |text: &str| Error::Misconfigured(Reason::Input(text.into()));
    let url = config.database().filter(|url| url.kind() == "oracle");
    let url = url.ok_or_else(|| {
        invalid("these settings name no Oracle database: use a URL such as oracle://user:password@host/service")
    })?;
    let (user, password) = (url.setting("user"), url.setting("password"));
    let login = user.zip(password);
    let Some((user, password)) = login.filter(|login| !login.0.is_empty() && !login.1.is_empty())
    else {
        return Err(invalid(
            "add a user and a password in UTF-8 to the URL: the driver for Oracle has no other way to log in",
        ));
    };
    let mut common = oracledb::Config::default().set_credentials(user, password);
    if let Some(folder) = url.setting("wallet") {
        let password = url.setting("wallet_password").unwrap_or_default();
        common = common
            .set_wallet_location(folder)
            .set_wallet_password(password);
    }
    let has_tls = tls_mode(url).uses_tls();
    let list = |name| url.setting(name).unwrap_or_default().split(',');
    let address = |(host, port)| {
        let descriptor = descriptor(url, has_tls, host, port);
        let driver_config = common.clone().set_connect_string(&descriptor);
        Ok(Arc::new(Address {
            driver_config: driver_config.map_err(|_| invalid("check the host of the URL"))?,
            host: String::from(host),
            has_tls,
            timing: session_timing(config),
            abandoned_threads: AbandonedThreads::default(),
        }))
    };
    zip(list("host"), list("port")).map(address).collect()
}

/// Returns the connect descriptor of one host. The URL parser has refused the characters that have a meaning there.
fn descriptor(url: &DatabaseUrl, has_tls: bool, host: &str, port: &str) -> String {
    let protocol = if has_tls { "tcps" } else { "tcp" };
    let keys = [
        ("SERVICE_NAME", "database"),
        ("SID", "sid"),
        ("INSTANCE_NAME", "instance"),
        ("SERVER", "server"),
    ];
    let entry = |(key, setting)| Some(format!("({key}={})", url.setting(setting)?));
    let data: String = keys.into_iter().filter_map(entry).collect();
    // By default, the driver sleeps for a second before it reports a failure.
    format!(
        "(DESCRIPTION=(RETRY_DELAY=0)(ADDRESS=(PROTOCOL={protocol})(HOST={host})(PORT={port}))(CONNECT_DATA={data}))"
    )
}
